//! `ashlar status`: the state of the cluster on one screen.
//!
//! Each section comes from its own request. One that fails is shown as unknown, with the reason, and does not hide the
//! others: the command is needed most when parts of the cluster do not respond.

mod render;
mod summary;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::time::Duration;

use ashlar_client::api::ApiArgs;
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::output::{self, Format};
use ashlar_client::requests::{all_volumes, fetch_available_bytes, fetch_nodes, fetch_projects};
use ashlar_proto::credential::Channel;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::cluster_service_client::ClusterServiceClient;
use ashlar_proto::v1::trash_service_client::TrashServiceClient;
use ashlar_proto::v1::{
    Cluster, GetClusterRequest, GetHealthRequest, GetIoStatisticsResponse, Health, ListTrashRequest, Node,
    Operation, Project, TrashedVolume, Volume,
};
use serde_json::json;
use tonic::{Code, Status};

use self::summary::Summary;
use crate::operation::all_operations;
use crate::this_host;
use crate::top::fetch_statistics;
use crate::watch::ListArgs;

const ACTION: &str = "getting the status";

/// Allowance for connecting, in addition to the timeouts of the requests.
const CONNECT_ALLOWANCE: Duration = Duration::from_secs(2);

/// The response for one section, or why there is none.
type Fetched<T> = Result<T, Status>;

/// The responses of a node that is in a cluster.
struct Responses {
    health: Fetched<Health>,
    cluster: Fetched<Cluster>,
    nodes: Fetched<Vec<Node>>,
    /// The total size of the volumes that still fit.
    available_bytes: Fetched<u64>,
    volumes: Fetched<Vec<Volume>>,
    statistics: Fetched<GetIoStatisticsResponse>,
    operations: Fetched<Vec<Operation>>,
    trash: Fetched<Vec<TrashedVolume>>,
    /// The project to which the credential is limited, if that is known.
    own_project: Option<Project>,
}

/// Runs `ashlar status`. It succeeds whatever the health is, unless that is unknown.
pub(crate) fn run(args: &ListArgs, format: Format) -> Outcome {
    let is_health_known = Cell::new(true);
    args.watch.show(|| {
        if this_host::is_host(&args.node)? {
            return this_host::status(format);
        }
        let Some(responses) = fetch(&args.node)? else { return render_unjoined(format) };
        is_health_known.set(responses.health.is_ok());
        let summary = Summary::new(responses);
        match format {
            Format::Table => Ok(render::screen(&summary)),
            Format::Structured => output::document(&summary.to_json()?),
        }
    })?;
    if !is_health_known.get() {
        return Err(Failure::new(Exit::Unavailable, ACTION, "the node did not report the cluster's health")
            .hint("check its log, or run the command on another node"));
    }
    Ok(())
}

fn render_unjoined(format: Format) -> Outcome<String> {
    const NEXT_STEPS: [&str; 3] = [
        "to create a cluster, run `ashlar cluster init --address IP` with this server's address",
        "to join one, run `ashlar cluster token` on one of its nodes, and here the command that it prints",
        "to only use volumes here, run `ashlar volume attach VOLUME --api FILE` with a host's credential",
    ];
    match format {
        Format::Table => Ok(format!("This node is not in a cluster yet.\n  {}\n", NEXT_STEPS.join("\n  "))),
        Format::Structured => output::document(&json!({ "in_cluster": false, "next_steps": NEXT_STEPS })),
    }
}

/// Returns `None` if the node is not in a cluster. `--timeout` applies to each request.
fn fetch(node: &ApiArgs) -> Outcome<Option<Responses>> {
    let timeout = node.timeout;
    // No section needs more than two requests in a row.
    let total = timeout.saturating_mul(2).saturating_add(CONNECT_ALLOWANCE);
    node.endpoint.call(total, ACTION, async |channel| {
        let responses = fetch_sections(channel, timeout).await;
        match &responses.health {
            Err(status) if Reason::from_status(status) == Some(Reason::NotInCluster) => Ok(None),
            Err(status) if matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated) => {
                Err(status.clone())
            }
            _ => Ok(Some(responses)),
        }
    })
}

async fn within<T>(timeout: Duration, request: impl Future<Output = Fetched<T>>) -> Fetched<T> {
    let timed_out = |_| Err(Status::deadline_exceeded(format!("no response within {timeout:?}")));
    tokio::time::timeout(timeout, request).await.unwrap_or_else(timed_out)
}

async fn fetch_sections(channel: Channel, timeout: Duration) -> Responses {
    let health = within(timeout, async {
        let response = ClusterServiceClient::new(channel.clone()).get_health(GetHealthRequest {}).await?;
        Ok(response.into_inner().health.unwrap_or_default())
    });
    let control_plane = async {
        let cluster = within(timeout, async {
            let response =
                ClusterServiceClient::new(channel.clone()).get_cluster(GetClusterRequest {}).await?;
            Ok(response.into_inner().cluster.unwrap_or_default())
        });
        let cluster = cluster.await;
        // Only the leader lists nodes and operations, and the requests would wait for an election.
        if matches!(cluster, Ok(Cluster { leader_id: 0, .. })) {
            let error = Status::unavailable("the control plane has no quorum");
            return (cluster, Err(error.clone()), Err(error.clone()), Err(error));
        }
        let (nodes, operations, available_bytes) = tokio::join!(
            within(timeout, fetch_nodes(channel.clone())),
            within(timeout, all_operations(channel.clone())),
            within(timeout, fetch_available_bytes(channel.clone()))
        );
        (cluster, nodes.map(|response| response.nodes), operations, available_bytes)
    };
    let volumes = within(timeout, all_volumes(channel.clone()));
    let statistics = within(timeout, fetch_statistics(channel.clone()));
    let trash = within(timeout, async {
        Ok(TrashServiceClient::new(channel.clone())
            .list_trash(ListTrashRequest {})
            .await?
            .into_inner()
            .volumes)
    });
    let projects = within(timeout, fetch_projects(channel.clone()));
    let (health, (cluster, nodes, operations, available_bytes), volumes, statistics, trash, projects) =
        tokio::join!(health, control_plane, volumes, statistics, trash, projects);
    let own_project = projects
        .ok()
        .and_then(|all| all.projects.into_iter().find(|project| project.display_name == all.caller_project));
    Responses { health, cluster, nodes, available_bytes, volumes, statistics, operations, trash, own_project }
}
