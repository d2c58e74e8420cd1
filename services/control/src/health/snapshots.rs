//! Warnings that snapshots are about to be refused (CONTROL C33).

use std::collections::BTreeMap;

use super::{Condition, Kind, Object};
use crate::ClusterView;
use crate::ids::PoolId;
use crate::scheduler::Size;
use crate::state::{Access, NODE_CELLS_MAX};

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

pub(super) fn check(view: ClusterView<'_>, found: &mut Vec<Condition>) {
    let (state, mut pools) = (view.state, BTreeMap::<PoolId, PoolSnapshots>::new());
    for volume in state.volumes.values() {
        let history = &volume.history;
        if history.snapshots.is_empty() && history.schedules.is_empty() {
            continue;
        }
        let held = volume.sum_by_pool(|_, segment| segment.history.usage.held_bytes);
        let next = volume.sum_by_pool(|index, _| volume.packed_space(volume.segment_len(index)));
        for ((pool, held_bytes), next_bytes) in held.into_iter().zip(next.into_values()) {
            let pool = pools.entry(pool).or_default();
            pool.held_bytes = pool.held_bytes.saturating_add(held_bytes);
            if history.access == Access::ReadWrite {
                pool.next_bytes = pool.next_bytes.max(next_bytes);
            }
            if history.cut.as_ref().is_some_and(|cut| !cut.is_sealed) {
                pool.pending_bytes = pool.pending_bytes.saturating_add(next_bytes);
            }
        }
    }
    for (id, PoolSnapshots { held_bytes, next_bytes, pending_bytes }) in pools {
        // An offline pool has its own condition.
        let Some(pool) = state.pools.get(&id).filter(|pool| pool.capacity_bytes > 0 && next_bytes > 0) else {
            continue;
        };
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
        }
    }
    for (node, cells) in state.cells_by_node() {
        let percent = cells.saturating_mul(100) / NODE_CELLS_MAX;
        if percent >= WARNING_PERCENT {
            found.push(Kind::SnapshotIndexLarge.on(
                Object::Node(node),
                format!("the snapshot index uses {percent}% of its memory limit"),
                "delete the oldest snapshots of the volumes on this node",
            ));
        }
    }
}
