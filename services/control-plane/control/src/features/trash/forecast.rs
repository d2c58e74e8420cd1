//! Predicts the cluster after volumes have been purged from the trash, and chooses which to purge (CONTROL C64).
//!
//! A purge frees no space by itself: nodes delete the replicas afterwards, or the primary reclaims the head of a volume
//! that remains for its snapshots. A [`Forecast`] is a copy of the state and the reports in which that has happened.
//! A blocked caller runs its ordinary planning on forecasts, so there is no second definition of what fits.

use std::collections::BTreeMap;

use ashlar_io::Bug;

use super::{PurgeCause, TrashCommand, TrashRef, apply, queries};
use crate::apply::execute;
use crate::ids::{PoolId, VolumeId};
use crate::report::Reports;
use crate::snapshots::{self, SnapshotUsage};
use crate::state::{EXTENT_BYTES, State};
use crate::volumes::{Volume, VolumeCommand};
use crate::{ClusterView, Command, recovery, replicas};

/// What the trash can do about a shortage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Relief {
    /// Nothing, even if it were emptied.
    Impossible,
    /// The space that is being freed already helps as much as any purge would.
    Pending,
    /// This command purges the oldest volumes that help, none of which could be spared.
    Purge(Box<Command>),
}

/// The space that a pool gets back, in bytes.
#[derive(Debug, Clone, Copy, Default)]
struct Freed {
    /// Extents that hold data.
    allocated_bytes: u64,
    /// The part of them that volumes with thin snapshots have allocated.
    shared_bytes: u64,
    /// Guarantees that end, which leaves more for those volumes (CONTROL C33).
    guaranteed_bytes: u64,
}

/// See the [module documentation](self).
#[derive(Debug, Clone)]
pub struct Forecast<'a> {
    present: ClusterView<'a>,
    state: State,
    reports: Reports,
}

impl<'a> Forecast<'a> {
    /// Predicts only what is certain: nodes that are up free the replicas that have tombstones.
    fn new(present: ClusterView<'a>) -> Self {
        let mut forecast = Self { present, state: present.state.clone(), reports: present.reports.clone() };
        forecast.clear_tombstones();
        forecast
    }

    /// Returns the predicted cluster.
    pub fn view(&self) -> ClusterView<'_> {
        let ClusterView { live_nodes, now_ms, .. } = self.present;
        ClusterView { state: &self.state, live_nodes, reports: &self.reports, now_ms }
    }

    /// Adds the best case for the volumes that have been purged but still use space. Until that is known, no other
    /// volume is purged in their place.
    fn with_pending_frees(&self) -> Self {
        let present = self.present;
        let mut next = self.clone();
        for (id, volume) in &present.state.volumes {
            if volume.is_reclaiming_head() && can_reclaim(present, volume) {
                next.set_usage(*id, |_| SnapshotUsage::default());
            }
        }
        for &pool in present.state.pools.keys() {
            let allocated_bytes = purged_allocations(present, pool).sum();
            next.free(pool, Freed { allocated_bytes, ..Freed::default() });
        }
        next
    }

    /// Returns the forecast in which `volumes` have been purged too.
    fn without(&self, volumes: &[TrashRef]) -> Self {
        let mut next = self.clone();
        let mut freed = BTreeMap::<PoolId, Freed>::new();
        for id in volumes.iter().map(|reference| reference.volume) {
            let Some(before) = self.state.volumes.get(&id) else { continue };
            apply::purge(&mut next.state, id, PurgeCause::Requested);
            if can_reclaim(self.present, before) {
                next.set_usage(id, |index| usage_without_head(before, index));
            }
            next.state.update_index();
            let kept = next.state.volumes.get(&id).map(Volume::space_by_pool).unwrap_or_default();
            for (pool, provisioned_bytes) in before.space_by_pool() {
                let Some(allocated_bytes) = trashed_allocation(self.present, id, pool) else { continue };
                let kept_bytes = kept.get(&pool).copied().unwrap_or(0);
                let freed = freed.entry(pool).or_default();
                freed.allocated_bytes += allocated_bytes.saturating_sub(kept_bytes);
                if before.uses_shared_space() {
                    freed.shared_bytes += allocated_bytes.saturating_sub(kept_bytes);
                } else {
                    freed.guaranteed_bytes += provisioned_bytes.saturating_sub(kept_bytes);
                }
            }
        }
        for (pool, freed) in freed {
            next.free(pool, freed);
        }
        next.clear_tombstones();
        next
    }

    /// Anticipates the usage report of a volume's primary, if the volume still exists.
    fn set_usage(&mut self, id: VolumeId, usage: impl Fn(usize) -> SnapshotUsage) {
        snapshots::update_space(&mut self.state, id, |volume| {
            for index in 0..volume.segments.len() {
                if let Some(segment) = volume.segments.get_mut(index) {
                    segment.history.usage = usage(index);
                }
            }
        });
    }

    fn clear_tombstones(&mut self) {
        let present = self.present;
        let freeing = self.state.tombstones.iter().filter(|(pool, _)| can_free(present, **pool));
        let commands = Vec::from_iter(freeing.map(|(pool, tombstones)| {
            Command::Volume(VolumeCommand::ClearTombstones {
                pool: *pool,
                replicas: tombstones.keys().copied().collect(),
            })
        }));
        for command in commands {
            execute(&mut self.state, &command).expect("a pool that can free replicas exists");
        }
    }

    /// Anticipates the report of a pool's node.
    fn free(&mut self, pool: PoolId, freed: Freed) {
        if freed.allocated_bytes + freed.guaranteed_bytes == 0 || !can_free(self.present, pool) {
            return;
        }
        let Some(node) = self.state.node_of(pool) else { return };
        let Some(mut report) = self.view().report(node).cloned() else { return };
        let mut remaining_bytes = freed.allocated_bytes;
        for (id, device) in &mut report.summary.devices {
            if self.state.devices.get(id).is_some_and(|known| known.pool == pool) {
                let bytes = remaining_bytes.min(device.used_bytes);
                remaining_bytes -= bytes;
                device.used_bytes -= bytes;
                device.free_bytes = device.free_bytes.saturating_add(bytes);
            }
        }
        if let Some(space) = report.summary.shared_space.get_mut(&pool) {
            space.used_bytes = space.used_bytes.saturating_sub(freed.shared_bytes);
            space.limit_bytes = space.limit_bytes.saturating_add(freed.guaranteed_bytes);
        }
        self.reports.insert(node, report);
    }

    /// Returns the `candidates` that must be purged as well for `is_enough` to hold, which it does with all of them.
    ///
    /// A newer one is chosen only if the older ones are not enough, and an older one only if the chosen newer ones are
    /// not. Halving keeps the number of trials logarithmic in the size of the trash, for each volume that is chosen.
    fn select(&self, candidates: &[TrashRef], is_enough: &impl Fn(ClusterView<'_>) -> bool) -> Vec<TrashRef> {
        if is_enough(self.view()) {
            return Vec::new();
        }
        if candidates.len() <= 1 {
            return candidates.to_vec();
        }
        let (older, newer) = candidates.split_at(candidates.len() / 2);
        let from_newer = self.without(older).select(newer, is_enough);
        let mut chosen = self.without(&from_newer).select(older, is_enough);
        chosen.extend(from_newer);
        chosen
    }
}

/// Returns what a segment of a trashed volume will use once its head has been reclaimed.
fn usage_without_head(volume: &Volume, index: usize) -> SnapshotUsage {
    let usage = volume.segments.get(index).map(|segment| segment.history.usage).unwrap_or_default();
    // Each shard can be left with a pack that is partly filled.
    let packs = if usage.cells > 0 { volume.used_shards(volume.segment_len(index as u64)) } else { 0 };
    let held_bytes = usage.held_bytes.saturating_add(packs * EXTENT_BYTES);
    SnapshotUsage { held_bytes, cells: usage.cells, allocated_bytes: 0 }
}

/// Returns whether a pool's node can free replicas now.
fn can_free(view: ClusterView<'_>, pool: PoolId) -> bool {
    let state = view.state;
    state.node_of(pool).is_some_and(|node| view.is_live(node) && !state.is_down(node))
        && state.devices.values().all(|device| device.pool != pool || !device.is_missing)
}

/// Returns whether a primary can open a volume, and so reclaim its head.
fn can_reclaim(view: ClusterView<'_>, volume: &Volume) -> bool {
    volume.segments.iter().all(|segment| {
        replicas::latest_data(view.state, volume, segment).is_available(|node| view.is_live(node))
    })
}

/// Returns the bytes that a trashed volume has allocated in a pool, once its node has reported them.
fn trashed_allocation(view: ClusterView<'_>, id: VolumeId, pool: PoolId) -> Option<u64> {
    view.report(view.state.node_of(pool)?)?.volumes.get(&id)?.trashed_bytes.get(&pool).copied()
}

/// Returns the bytes of each purged volume that a pool's reported usage may still include.
pub(super) fn purged_allocations<'a>(
    view: ClusterView<'a>,
    pool: PoolId,
) -> impl Iterator<Item = u64> + use<'a> {
    let state = view.state;
    let report = state.node_of(pool).and_then(|node| view.report(node));
    report.into_iter().flat_map(|report| &report.volumes).filter_map(move |(id, volume)| {
        let bytes = *volume.trashed_bytes.get(&pool)?;
        state.volumes.get(id).is_none_or(|record| !record.has_head()).then_some(bytes)
    })
}

/// Returns the volumes that may be purged early, in order of preference. Those of the `requester` come first.
fn purgeable(view: ClusterView<'_>, requester: Option<&str>) -> Vec<TrashRef> {
    let mut all = queries::purge_order(view.state, |volume| {
        volume.bytes.saturating_mul(volume.spec.replica_count.into())
    });
    all.sort_by_key(|trashed| Some(trashed.volume.project()) != requester);
    all.iter().map(|trashed| trashed.reference()).collect()
}

/// Returns whether nodes have yet to report after a recovery. They free no deleted volume until then.
pub(super) fn is_recovering(view: ClusterView<'_>) -> bool {
    !recovery::unreported_nodes(view.state).is_empty()
}

/// Returns the cluster as it would be if the whole trash had been purged and freed.
pub fn without_trash<'a>(view: ClusterView<'a>) -> Forecast<'a> {
    if is_recovering(view) {
        return Forecast { present: view, state: view.state.clone(), reports: view.reports.clone() };
    }
    Forecast::new(view).without(&purgeable(view, None))
}

/// Finds out how to get a `shortage` as low as an empty trash would. It measures what is blocked, in any unit.
pub(crate) fn relief(
    view: ClusterView<'_>,
    cause: PurgeCause,
    shortage: impl Fn(ClusterView<'_>) -> u64,
) -> Relief {
    find_relief(view, cause, None, shortage)
}

fn find_relief(
    view: ClusterView<'_>,
    cause: PurgeCause,
    requester: Option<&str>,
    shortage: impl Fn(ClusterView<'_>) -> u64,
) -> Relief {
    if is_recovering(view) || !queries::has_deleted_data(view.state) {
        return Relief::Impossible;
    }
    let candidates = purgeable(view, requester);
    let certain = Forecast::new(view);
    let hopeful = certain.with_pending_frees();
    let lowest = shortage(certain.without(&candidates).view());
    let expected = shortage(hopeful.view());
    let volumes = if expected > lowest {
        hopeful.select(&candidates, &|view: ClusterView<'_>| shortage(view) <= lowest)
    } else if expected < shortage(view) {
        return Relief::Pending;
    } else if view.state.has_bug(Bug::PurgeInVain) {
        candidates
    } else {
        Vec::new()
    };
    if volumes.is_empty() {
        return Relief::Impossible;
    }
    Relief::Purge(Box::new(Command::Trash(TrashCommand::Purge { volumes, cause })))
}

/// Like [`relief`], for a request that either succeeds or is refused.
pub fn relief_for_request(view: ClusterView<'_>, succeeds: impl Fn(ClusterView<'_>) -> bool) -> Relief {
    relief_for_project(view, None, succeeds)
}

/// Like [`relief_for_request`], but purges other projects' volumes only if those of `project` are not enough.
pub fn relief_for_project(
    view: ClusterView<'_>,
    project: Option<&str>,
    succeeds: impl Fn(ClusterView<'_>) -> bool,
) -> Relief {
    find_relief(view, PurgeCause::BlockedRequest, project, |view| u64::from(!succeeds(view)))
}
