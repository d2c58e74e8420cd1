//! Divides the bandwidth limit of a target among the nodes that use it (BACKUP B14).

use std::collections::BTreeSet;
use std::num::NonZeroU64;
use std::pin::pin;
use std::time::Duration;

use ashlar_backup::Repository;
use ashlar_control::backups::BackupTarget;
use ashlar_control::ids::NodeId;
use ashlar_control::state::State;
use ashlar_volume::task::until;

use super::verification::verifying_nodes;
use crate::client::DataClient;

/// Time between two updates of the share of a running job.
const UPDATE_INTERVAL: Duration = Duration::from_millis(500);

/// A directory with a limit gets at least this many chunks per second, unless they would be smaller than the minimum.
const BURSTS_PER_SECOND: u64 = 4;
const BURST_BYTES_MIN: u64 = 1 << 20;

/// Returns the nodes that have an upload or a restore in the target.
pub(super) fn transferring_nodes(state: &State, target: &str) -> BTreeSet<NodeId> {
    let series = state.backups.series.iter();
    let uploading = series.filter(|(key, series)| key.target == target && !series.pending.is_empty());
    let uploading = uploading.filter_map(|(key, _)| state.volumes.get(&key.volume));
    let restoring = state.volumes.values().filter(|volume| {
        volume.contents.restore().is_some_and(|restore| restore.target == target && restore.goal.is_some())
    });
    let primaries = uploading.chain(restoring).filter_map(|volume| volume.primary);
    primaries.map(|primary| primary.node).collect()
}

/// Returns the bytes per second for each node that uses the target. Verifications yield to all transfers in it.
pub(super) fn node_share(state: &State, target: &str) -> Option<NonZeroU64> {
    let limit = state.backups.targets.get(target)?.bandwidth_limit?;
    let mut nodes = transferring_nodes(state, target);
    if nodes.is_empty() {
        nodes = verifying_nodes(state, target);
    }
    NonZeroU64::new(limit.get().div_ceil(nodes.len().max(1) as u64))
}

/// Returns the largest chunk that keeps to the limit. A file system sends a file at once, however it was written.
pub(super) fn burst_bytes(state: &State, target: &str) -> u64 {
    let is_directory = state.backups.targets.get(target).is_some_and(BackupTarget::is_directory);
    match node_share(state, target) {
        Some(share) if is_directory => (share.get() / BURSTS_PER_SECOND).max(BURST_BYTES_MIN),
        _ => u64::MAX,
    }
}

/// Runs `work`, and meanwhile follows the changes of this node's share.
pub(super) async fn within_share<T, C: DataClient>(
    client: &C,
    target: &str,
    repository: &Repository<C::Bucket>,
    work: impl Future<Output = T>,
) -> T {
    let mut work = pin!(work);
    loop {
        if let Ok(state) = client.read_local().await {
            repository.limit_bandwidth(node_share(&state, target));
        }
        if let Some(output) = until(client.sleep(UPDATE_INTERVAL), work.as_mut()).await {
            return output;
        }
    }
}
