//! Refreshes the recorded host paths of a node before an operation that must preserve them (CONTROL C17).

use std::time::Duration;

use ashlar_control::ids::NodeId;
use ashlar_proto::control::v1::ReportHostPathsRequest;
use ashlar_proto::control::v1::replica_service_client::ReplicaServiceClient;
use tonic::Status;

use crate::context::Api;

/// Time for a node to commit its paths. With the wait of a switchover, it stays below the CLI's timeout.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

impl Api {
    /// Makes `node` commit the paths of hosts that have connected since its last report. A node that does not respond
    /// must not block the operation that takes it out of service, so its last report then applies. Returns
    /// false in that case.
    pub(crate) async fn refresh_host_paths(&self, node: NodeId) -> Result<bool, Status> {
        let address =
            self.plane.read_local(move |state| state.address(node).filter(|_| !state.is_down(node)));
        let channel = address.await?.and_then(|address| self.plane.channel(&address));
        let report = async {
            if node == self.agent.local().node {
                return self
                    .agent
                    .report_host_paths()
                    .await
                    .map(|()| true)
                    .map_err(|error| error.to_string());
            }
            let Some(mut client) = channel.map(ReplicaServiceClient::new) else { return Ok(false) };
            let response = client.report_host_paths(self.plane.peer_request(ReportHostPathsRequest {})).await;
            response.map(|_| true).map_err(|status| status.message().to_owned())
        };
        let result = tokio::time::timeout(REPORT_TIMEOUT, report).await;
        Ok(result.unwrap_or_else(|_| Err("timed out".to_owned())).unwrap_or_else(|error| {
            tracing::warn!(%node, error, "failed to refresh host paths; using the node's last report");
            false
        }))
    }
}
