//! Decides when the snapshots of backups give way to host writes (BACKUP B16).

use std::collections::BTreeMap;

use super::{BackupCommand, SeriesJob, queries};
use crate::ClusterView;
use crate::ids::{PoolId, VolumeId};
use crate::nodes::{FULL_FREE_PERCENT, NEAR_FULL_FREE_PERCENT};
use crate::snapshots::{self, SnapshotError, SnapshotRef};
use crate::state::{EXTENT_BYTES, State};

/// How close a pool is to refusing writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Shortage {
    NearFull,
    Full,
}

impl Shortage {
    fn of(used_bytes: u64, limit_bytes: u64) -> Option<Self> {
        let free_bytes = limit_bytes.saturating_sub(used_bytes);
        let is_below = |percent: u64| free_bytes < (limit_bytes / 100 * percent).max(EXTENT_BYTES);
        if is_below(FULL_FREE_PERCENT) {
            Some(Self::Full)
        } else {
            is_below(NEAR_FULL_FREE_PERCENT).then_some(Self::NearFull)
        }
    }

    /// Returns the shortage from which a snapshot is released. An upload that works gets the most time to finish.
    fn for_release(state: &State, snapshot: SnapshotRef) -> Self {
        let is_idle = if queries::is_snapshot_in_use(state, snapshot) {
            let all = state.backups.series_of(snapshot.volume).map(|(_, series)| series);
            let mut working = all.filter(|series| !series.failures.contains_key(&SeriesJob::Upload));
            !working.any(|series| series.pending.iter().any(|pending| pending.backup.reads(snapshot)))
        } else {
            // Otherwise its backup is about to start.
            queries::is_backup_base(state, snapshot)
        };
        if is_idle { Self::NearFull } else { Self::Full }
    }
}

fn shortage(view: ClusterView<'_>, pool: PoolId) -> Option<Shortage> {
    let shared = snapshots::shared_space(view, pool)
        .and_then(|space| Shortage::of(space.used_bytes, space.limit_bytes));
    let report = view.report(view.state.node_of(pool)?)?;
    let devices = report.summary.devices.iter().filter(|(id, usage)| {
        usage.used_bytes > 0 && view.state.devices.get(*id).is_some_and(|device| device.pool == pool)
    });
    let physical = devices
        .filter_map(|(_, usage)| {
            Shortage::of(usage.used_bytes, usage.used_bytes.saturating_add(usage.free_bytes))
        })
        // What a device has left is set aside for its shards.
        .filter(|shortage| *shortage == Shortage::Full);
    physical.chain(shared).max()
}

/// Returns the free bytes of the pool's fullest device, or of its shared space if that is less.
fn least_free_bytes(view: ClusterView<'_>, pool: PoolId) -> u64 {
    let shared =
        snapshots::shared_space(view, pool).map(|space| space.limit_bytes.saturating_sub(space.used_bytes));
    let report = view.state.node_of(pool).and_then(|node| view.report(node));
    let devices = report.into_iter().flat_map(|report| &report.summary.devices);
    let in_pool =
        devices.filter(|(id, _)| view.state.devices.get(*id).is_some_and(|device| device.pool == pool));
    in_pool.map(|(_, usage)| usage.free_bytes).chain(shared).min().unwrap_or(0)
}

/// Returns the releases that are due.
pub(crate) fn backup_releases(view: ClusterView<'_>) -> Vec<BackupCommand> {
    let state = view.state;
    let short = state.pools.keys().filter_map(|pool| Some((*pool, shortage(view, *pool)?)));
    let short = BTreeMap::from_iter(short);
    if short.is_empty() {
        return Vec::new();
    }
    queries::releasable_snapshots(state)
        .filter_map(|snapshot| plan_release(state, &short, snapshot))
        .collect()
}

fn plan_release(
    state: &State,
    short: &BTreeMap<PoolId, Shortage>,
    snapshot: SnapshotRef,
) -> Option<BackupCommand> {
    let threshold = Shortage::for_release(state, snapshot);
    let mut pools = state.volumes.get(&snapshot.volume)?.pools().into_iter();
    let pool = pools.find(|pool| short.get(pool).is_some_and(|shortage| *shortage >= threshold))?;
    Some(BackupCommand::ReleaseSnapshot { snapshot, pool })
}

/// Checks that a snapshot for a backup of a volume would not be released at once.
///
/// # Errors
/// Fails if one of the volume's pools is full.
pub fn check_backup_space(view: ClusterView<'_>, id: VolumeId) -> Result<(), SnapshotError> {
    let Some(volume) = view.state.volumes.get(&id) else { return Ok(()) };
    if queries::is_standby_volume(view.state, id) {
        return Ok(());
    }
    match volume.pools().into_iter().find(|pool| shortage(view, *pool) == Some(Shortage::Full)) {
        Some(pool) => Err(SnapshotError::NoSpaceForBackup {
            volume: volume.name.clone(),
            pool: view.state.pool_name(pool),
            free_bytes: least_free_bytes(view, pool),
        }),
        None => Ok(()),
    }
}
