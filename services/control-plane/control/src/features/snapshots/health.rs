//! Warnings that snapshots or clones are about to be refused, or to make writes fail (CONTROL C33).

use std::collections::BTreeMap;

use super::FamilySize;
use super::queries::{family_size, shared_space};
use super::state::snapshot::clone_shards_max;
use crate::ClusterView;
use crate::health::{Condition, Kind, Object};
use crate::ids::PoolId;
use crate::nodes::{FULL_FREE_PERCENT, NEAR_FULL_FREE_PERCENT};
use crate::report::SharedSpace;
use crate::size::Size;
use crate::state::{EXTENT_BYTES, State};
use crate::volumes::Volume;

/// Share of a limit at which a warning is raised. Leaves time to delete snapshots or add a device.
const WARNING_PERCENT: u64 = 80;

/// What the snapshots in one pool use.
#[derive(Debug, Default)]
struct PoolSnapshots {
    held_bytes: u64,
    /// The most that the next snapshot of a volume would reserve.
    next_bytes: u64,
    /// The reservations of pending snapshots, which are about to be released.
    pending_bytes: u64,
}

fn uses_thick_snapshots(volume: &Volume) -> bool {
    (!volume.history.snapshots.is_empty() || !volume.policies.is_empty()) && volume.spec.has_thick_snapshots
}

/// Reports the pools whose volumes with thin snapshots are running out of space.
fn check_shared_space(view: ClusterView<'_>, found: &mut Vec<Condition>) {
    for &id in view.state.pools.keys() {
        let Some(SharedSpace { limit_bytes, used_bytes, .. }) = shared_space::shared_space(view, id) else {
            continue;
        };
        let free_bytes = limit_bytes.saturating_sub(used_bytes);
        let is_below = |percent: u64| free_bytes < (limit_bytes / 100 * percent).max(EXTENT_BYTES);
        if is_below(NEAR_FULL_FREE_PERCENT) {
            let kind = if is_below(FULL_FREE_PERCENT) { Kind::PoolFull } else { Kind::SnapshotSpaceLow };
            found.push(kind.on(
                Object::Pool(id),
                format!(
                    "writes to volumes with snapshots fail once they have used {}, of which {} is left",
                    Size(limit_bytes),
                    Size(free_bytes)
                ),
                "delete snapshots or volumes, keep fewer scheduled snapshots, or add a device",
            ));
        }
    }
}

/// Returns for each pool a volume whose family is close to outgrowing the devices with its next snapshot, if any.
fn large_families(state: &State) -> BTreeMap<PoolId, &Volume> {
    let limits = family_size::device_limits(state);
    let mut sizes = BTreeMap::<_, FamilySize>::new();
    let mut growing = Vec::new();
    for (id, volume) in state.volumes.iter().filter(|(_, volume)| !volume.is_plain()) {
        for (index, segment) in (0..).zip(&volume.segments) {
            let next = volume.packed_space(volume.segment_len(index));
            let pending = if volume.reserves_for_seal() { next } else { 0 };
            let margin = segment.history.usage.held_bytes.saturating_sub(pending) / WARNING_PERCENT
                * (100 - WARNING_PERCENT);
            let bytes = volume.segment_space(index).saturating_sub(pending).saturating_add(margin);
            for replica in segment.replicas.values() {
                let key = (replica.pool, segment.root(*id), index);
                sizes.entry(key).or_default().add(volume, index, bytes);
                if volume.is_writable() && uses_thick_snapshots(volume) {
                    growing.push((key, volume, next));
                }
            }
        }
    }
    let mut large = BTreeMap::new();
    for (key, volume, next) in growing {
        let (pool, _, index) = key;
        let Some(mut size) = sizes.get(&key).copied() else { continue };
        size.add(volume, index, next);
        if !size.fits_pool(&limits, pool) {
            large.insert(pool, volume);
        }
    }
    large
}

pub(crate) fn check_health(view: ClusterView<'_>, found: &mut Vec<Condition>) {
    check_shared_space(view, found);
    check_thick_snapshots(view.state, found);
    check_clone_count(view.state, found);
    check_index(view, found);
}

/// Reports the pools that are about to refuse thick snapshots.
fn check_thick_snapshots(state: &State, found: &mut Vec<Condition>) {
    let mut pools = BTreeMap::<PoolId, PoolSnapshots>::new();
    for volume in state.volumes.values().filter(|volume| uses_thick_snapshots(volume)) {
        let held = volume.sum_by_pool(|_, segment| segment.history.usage.held_bytes);
        let next = volume.sum_by_pool(|index, _| volume.packed_space(volume.segment_len(index)));
        for ((pool, held_bytes), next_bytes) in held.into_iter().zip(next.into_values()) {
            let pool = pools.entry(pool).or_default();
            pool.held_bytes = pool.held_bytes.saturating_add(held_bytes);
            if volume.is_writable() {
                pool.next_bytes = pool.next_bytes.max(next_bytes);
            }
            if volume.reserves_for_seal() {
                pool.pending_bytes = pool.pending_bytes.saturating_add(next_bytes);
            }
        }
    }
    let large_families = large_families(state);
    for (id, PoolSnapshots { held_bytes, next_bytes, pending_bytes }) in pools {
        let Some(pool) = state.pools.get(&id) else { continue };
        // An offline pool has its own condition.
        if pool.capacity_bytes == 0 || next_bytes == 0 {
            continue;
        }
        let held_bytes = held_bytes.saturating_sub(pending_bytes);
        let free_bytes =
            pool.limit_bytes().saturating_sub(pool.provisioned_bytes.saturating_sub(pending_bytes));
        // Snapshots can grow until the next one is refused.
        let budget = held_bytes.saturating_add(free_bytes.saturating_sub(next_bytes));
        if held_bytes >= budget / 100 * WARNING_PERCENT {
            found.push(Kind::SnapshotSpaceLow.on(
                Object::Pool(id),
                format!(
                    "snapshots hold {}, and {} is unprovisioned, of which a new snapshot needs up to {}",
                    Size(held_bytes),
                    Size(free_bytes),
                    Size(next_bytes)
                ),
                "delete snapshots or volumes, keep fewer scheduled snapshots, or add a device",
            ));
        } else if let Some(Volume { name, .. }) = large_families.get(&id) {
            found.push(Kind::SnapshotSpaceLow.on(
                Object::Pool(id),
                format!("volume {name}, with its snapshots, sources and clones, is outgrowing the devices"),
                "delete its snapshots, flatten or delete its clones, or add a larger device",
            ));
        }
    }
}

/// Reports the pools that are about to refuse clones.
fn check_clone_count(state: &State, found: &mut Vec<Condition>) {
    for (id, shards) in family_size::clone_shards(state) {
        let Some(pool) = state.pools.get(&id).filter(|pool| pool.capacity_bytes > 0) else { continue };
        let max = clone_shards_max(pool.capacity_bytes);
        if shards.saturating_mul(100) / max >= WARNING_PERCENT {
            found.push(Kind::CloneCountHigh.on(
                Object::Pool(id),
                format!("clones have {shards} shards, and the limit for the pool's capacity is {max}"),
                "delete clones, or flatten writable clones",
            ));
        }
    }
}

/// Reports the nodes whose snapshot index is outgrowing its memory.
fn check_index(view: ClusterView<'_>, found: &mut Vec<Condition>) {
    for &node in view.state.nodes.keys() {
        let percent = view.reports.latest(node).map_or(0, |(report, _)| report.summary.index_percent);
        if percent >= WARNING_PERCENT {
            found.push(Kind::SnapshotIndexLarge.on(
                Object::Node(node),
                format!(
                    "the snapshot index needs {percent}% of its memory limit; beyond that, random writes to \
                     volumes with snapshots become much slower"
                ),
                "raise snapshots.index_memory on this node, or delete the oldest snapshots of its volumes",
            ));
        }
    }
}
