//! Refreshes the recorded host paths of a node before an operation that must preserve them (CONTROL C17).

use std::time::Duration;

use ashlar_control::ids::NodeId;
use ashlar_proto::control::v1::ReportHostPathsRequest;
use ashlar_proto::control::v1::replica_service_client::ReplicaServiceClient;
use tonic::Status;

use crate::context::Api;

/// Time for a node to commit its paths. With the wait of a switchover, it stays below the CLI's timeout.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// The outcome of [`refresh_host_paths`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refresh {
    Committed,
    /// The node is down or has failed to respond, so its last report applies.
    NoResponse,
}

/// Makes `node` commit the paths of hosts that have connected since its last report. A node that does not respond
/// is not an error, because it must not block the operation that takes it out of service.
pub(crate) async fn refresh_host_paths(api: &Api, node: NodeId) -> Result<Refresh, Status> {
    let address =
        api.plane.read_local(move |state| if state.is_down(node) { None } else { state.address(node) });
    let channel = address.await?.and_then(|address| api.plane.channel(&address));
    let report = async {
        if node == api.agent.local().node {
            api.agent.report_host_paths().await.map_err(|error| error.to_string())?;
        } else {
            let Some(channel) = channel else { return Ok(Refresh::NoResponse) };
            let request = api.plane.peer_request(ReportHostPathsRequest {});
            let response = ReplicaServiceClient::new(channel).report_host_paths(request).await;
            response.map_err(|status| status.message().to_owned())?;
        }
        Ok(Refresh::Committed)
    };
    let error = match tokio::time::timeout(REPORT_TIMEOUT, report).await {
        Ok(Ok(refresh)) => return Ok(refresh),
        Ok(Err(error)) => error,
        Err(_) => "timed out".to_owned(),
    };
    tracing::warn!(%node, error, "failed to refresh host paths; using the node's last report");
    Ok(Refresh::NoResponse)
}
