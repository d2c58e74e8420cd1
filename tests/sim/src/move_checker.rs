//! Checks that optional moves spare nodes on probation (CONTROL C54).

use std::collections::BTreeMap;

use ashlar_control::ids::{NodeId, VolumeId};
use ashlar_control::rebalance::{self, MoveStage};
use ashlar_control::state::{EventKind, PrimaryChangeCause, State};
use ashlar_control::{gray_failure, placement};

use crate::raft::SimMember;

/// Follows the committed state.
#[derive(Default)]
pub(crate) struct MoveChecker {
    incarnation: u64,
    /// The last log entry that has been checked.
    applied_index: u64,
    /// For each node on probation, the last entry that the leader may have planned without knowing that.
    probations: BTreeMap<NodeId, u64>,
}

impl MoveChecker {
    /// Checks the entries that have turned `previous` into the state of `member`, the first to apply them.
    pub(crate) fn observe(&mut self, previous: &State, member: &SimMember) -> Result<(), String> {
        let state = member.state();
        let incarnation = member.identity().incarnation;
        if incarnation != self.incarnation {
            *self = Self { incarnation, ..Self::default() };
        }
        self.probations
            .retain(|id, _| state.nodes.get(id).is_some_and(|node| node.stability.faults.is_on_probation()));
        for node in optional_destinations(previous, state) {
            if self.probations.get(&node).is_some_and(|index| *index <= self.applied_index) {
                let name = state.node_name(node);
                return Err(format!("an optional move goes to {name}, which is on probation (C54)"));
            }
        }
        for (&id, _) in state.nodes.iter().filter(|(_, node)| node.stability.faults.is_on_probation()) {
            self.probations.entry(id).or_insert(member.last_index());
        }
        self.applied_index = member.applied().index;
        Ok(())
    }
}

/// Returns the nodes that have got a primary or a replica that could have stayed where it was.
fn optional_destinations(previous: &State, state: &State) -> Vec<NodeId> {
    let mut nodes = Vec::new();
    let last_event = previous.events.keys().next_back();
    for (_, event) in state.events.iter().rev().take_while(|(key, _)| Some(*key) > last_event) {
        if let EventKind::Primary { to: Some(to), cause, .. } = &event.kind
            && matches!(
                cause,
                PrimaryChangeCause::Rebalance | PrimaryChangeCause::Locality | PrimaryChangeCause::LocalHost
            )
        {
            nodes.extend(state.nodes.iter().filter(|(_, node)| node.name == *to).map(|(id, _)| *id));
        }
    }
    for status in rebalance::pending_moves(state).filter(|status| status.stage != MoveStage::Planned) {
        let is_new =
            previous.segment(status.plan.segment).is_some_and(|old| old.replica_in(status.plan.to).is_none());
        if is_new && !may_need_rebuild(previous, status.plan.segment.volume) {
            nodes.extend(state.node_of(status.plan.to));
        }
    }
    nodes
}

/// Returns whether a new replica may be the work of a rebuild, which can happen to choose the destination of a move.
fn may_need_rebuild(state: &State, id: VolumeId) -> bool {
    let Some(volume) = state.volumes.get(&id) else { return true };
    placement::pending_segments(state, volume) > 0
        || !gray_failure::slow_pools(state).is_disjoint(&volume.pools())
        || state.nodes.keys().any(|node| state.is_draining(*node))
        || state.devices.values().any(|device| device.draining.is_some())
}
