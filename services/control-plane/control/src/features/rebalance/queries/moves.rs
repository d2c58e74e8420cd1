//! The progress of planned replica moves (CONTROL C22).

use crate::ids::{PoolId, ReplicaId};
use crate::rebalance::{MoveCause, MoveStage, MoveStatus};
use crate::state::State;

impl State {
    /// Returns the status of a replica's move, or `None` if none is planned or the plan no longer applies.
    pub fn move_status(&self, replica: ReplicaId) -> Option<MoveStatus<'_>> {
        let plan = *self.replica_moves.get(&replica)?;
        let volume = self.volumes.get(&plan.segment.volume)?;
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
    pub fn pending_moves(&self) -> impl Iterator<Item = MoveStatus<'_>> {
        self.replica_moves.keys().filter_map(|replica| self.move_status(*replica))
    }

    /// Returns whether the plan has moves other than those for locality.
    pub(crate) fn is_evening_out_pools(&self) -> bool {
        self.replica_moves.values().any(|plan| plan.cause == MoveCause::Utilization)
    }

    /// Returns the bytes that are provisioned to removed replicas until the pool's node frees them.
    pub(crate) fn unfreed_bytes(&self, pool: PoolId) -> u64 {
        self.tombstones.get(&pool).map_or(0, |tombstones| tombstones.values().map(|item| item.bytes).sum())
    }
}
