//! Warnings that snapshots or clones are about to be refused (CONTROL C33).

use std::collections::BTreeMap;

use super::FamilySize;
use super::queries::family_size;
use super::state::snapshot::clone_shards_max;
use crate::ClusterView;
use crate::health::{Condition, Kind, Object};
use crate::ids::PoolId;
use crate::size::Size;
use crate::state::State;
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
    (!volume.history.snapshots.is_empty() || !volume.policies.is_empty())
        && !volume.is_charged_for_allocation()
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
    check_clone_count(view.state, found);
    check_index(view, found);
}

/// Returns the pools that are about to refuse thick snapshots, each with the cause.
pub(crate) fn thick_shortages(state: &State) -> BTreeMap<PoolId, String> {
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
    let mut causes = BTreeMap::new();
    for (id, PoolSnapshots { held_bytes, next_bytes, pending_bytes }) in pools {
        let Some(pool) = state.pools.get(&id) else { continue };
        // An offline pool has its own condition.
        if pool.is_offline() || next_bytes == 0 {
            continue;
        }
        let held_bytes = held_bytes.saturating_sub(pending_bytes);
        let free_bytes =
            pool.capacity_bytes.saturating_sub(pool.provisioned_bytes.saturating_sub(pending_bytes));
        // Snapshots can grow until the next one is refused.
        let budget = held_bytes.saturating_add(free_bytes.saturating_sub(next_bytes));
        if held_bytes >= budget / 100 * WARNING_PERCENT {
            let cause = format!(
                "thick snapshots hold {}, and {} is unprovisioned, of which a new one needs up to {}",
                Size(held_bytes),
                Size(free_bytes),
                Size(next_bytes)
            );
            causes.insert(id, cause);
        } else if let Some(Volume { name, .. }) = large_families.get(&id) {
            let cause = format!(
                "volume {name}, with its snapshots, sources and clones, is outgrowing the devices, and needs a larger \
                 one unless its snapshots or clones are deleted"
            );
            causes.insert(id, cause);
        }
    }
    causes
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
