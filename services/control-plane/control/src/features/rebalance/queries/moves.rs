//! The progress of planned replica moves (CONTROL C22).

use crate::ids::{PoolId, ReplicaId};
use crate::rebalance::{MoveCause, MoveStage, MoveStatus};
use crate::state::State;

/// Returns the status of a replica's move, or `None` if none is planned or the plan no longer applies.
pub(crate) fn move_status(state: &State, replica: ReplicaId) -> Option<MoveStatus<'_>> {
    let plan = *state.replica_moves.get(&replica)?;
    let volume = state.volumes.get(&plan.segment.volume)?;
    let segment = volume.segments.get(plan.segment.index as usize)?;
    let from = segment.replicas.get(&replica)?.pool;
    let stage = match segment.replicas.iter().find(|(_, other)| other.pool == plan.to) {
        None => MoveStage::Planned,
        // The segment now needs both replicas.
        Some(_) if segment.replicas.len() <= volume.spec.replica_count as usize => return None,
        Some((id, new)) if new.in_sync.is_none() => MoveStage::Copying(*id),
        Some(_) => MoveStage::Copied,
    };
    let bytes = volume.segment_space(plan.segment.index.into());
    Some(MoveStatus { replica, from, plan, bytes, stage, volume, segment })
}

/// Returns the moves that remain in the current rebalance.
pub fn pending_moves(state: &State) -> impl Iterator<Item = MoveStatus<'_>> {
    state.replica_moves.keys().filter_map(|replica| move_status(state, *replica))
}

/// Returns whether the plan has moves that even out the utilization.
pub(crate) fn is_evening_out_pools(state: &State) -> bool {
    state.replica_moves.values().any(|plan| plan.cause == MoveCause::Utilization)
}

/// Returns the bytes that are provisioned to removed replicas until the pool's node frees them.
pub(crate) fn unfreed_bytes(state: &State, pool: PoolId) -> u64 {
    state.tombstones.get(&pool).map_or(0, |tombstones| tombstones.values().map(|item| item.bytes).sum())
}
