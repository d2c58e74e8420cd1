//! Checks `cluster init` and `cluster recover` against the clusters on this node's devices (CONTROL C13).

use ashlar_control::recovery::Backup;
use ashlar_proto::reason::Reason;
use tonic::Status;

use crate::context::Api;
use crate::convert::to_status;

/// Fails if a new cluster would hide replicas on this node.
pub(super) async fn check_no_stored_replicas(api: &Api) -> Result<(), Status> {
    let clusters = api.agent.stored_clusters().await.map_err(|error| to_status(&error))?;
    let Some((id, _)) = clusters.iter().find(|(_, cluster)| cluster.volumes > 0) else { return Ok(()) };
    Err(Reason::ForeignReplicas.status(format!(
        "this node's devices hold replicas of cluster {id}; run `ashlar cluster join` if that cluster is \
         running, or `ashlar cluster recover` if it is lost. With `--force`, a new cluster is created, and \
         the replicas stay hidden and keep using space"
    )))
}

/// Returns the roster of cluster `uid`. If `uid` is empty, the node must know exactly one cluster.
pub(super) async fn load_roster(api: &Api, uid: &str) -> Result<Backup, Status> {
    let mut clusters = api.agent.stored_clusters().await.map_err(|error| to_status(&error))?;
    clusters.retain(|id, _| uid.is_empty() || uid.parse() == Ok(*id));
    if clusters.len() > 1 {
        let all = clusters.iter().map(|(id, cluster)| format!("{id} ({} volumes here)", cluster.volumes));
        return Err(Reason::AmbiguousCluster.status(format!(
            "this node has belonged to several clusters; select one with `--cluster`: {}",
            Vec::from_iter(all).join(", ")
        )));
    }
    let Some(roster) = clusters.into_values().find_map(|cluster| cluster.roster) else {
        let cluster = if uid.is_empty() { "a cluster" } else { "that cluster" };
        return Err(Reason::NotInCluster.status(format!(
            "this node has no record of {cluster}; attach its devices and restart ashlard, with \
             --restore-from if they are not in the configuration file"
        )));
    };
    Backup::decode(roster.as_bytes()).map_err(|error| Status::internal(error.to_string()))
}
