//! The names by which users refer to snapshots and groups of them.

use ashlar_client::requests::all_snapshots;
use ashlar_proto::credential::Channel;
use ashlar_proto::v1::{ListSnapshotsRequest, Snapshot};
use tonic::Status;

/// Converts `[VOLUME@]SNAPSHOT` to a resource name.
pub(crate) fn resource_name(text: &str) -> String {
    let (volume, snapshot) = text.split_once('@').unwrap_or(("-", text));
    format!("volumes/{volume}/snapshots/{snapshot}")
}

/// Returns the snapshots of all volumes that have this name or ID, and none for `VOLUME@SNAPSHOT`.
pub(crate) async fn members(channel: Channel, name: &str) -> Result<Vec<Snapshot>, Status> {
    if name.is_empty() || name.contains('@') {
        return Ok(Vec::new());
    }
    let request = ListSnapshotsRequest { snapshot: name.to_owned(), ..Default::default() };
    Ok(all_snapshots(channel, request).await?.snapshots)
}
