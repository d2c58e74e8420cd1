//! Turns the choice of a surplus replica into commands (PROTOCOL R41).

use crate::Command;
use crate::command::ITEMS_MAX;
use crate::ids::{ReplicaId, SegmentId};
use crate::replicas::{self, RemovalRef, RemovedPart, ReplicaCommand};
use crate::state::State;
use crate::volumes::Segment;

/// Returns the next step in removing a replica, or `None` if that step is the primary's.
pub(crate) fn removal_step(
    state: &State,
    id: SegmentId,
    segment: &Segment,
    replica: ReplicaId,
) -> Option<Command> {
    let is_gone = replicas::is_gone(state, segment.replicas.get(&replica)?);
    let command = if is_gone || !replicas::verifies_removals(state) {
        ReplicaCommand::Remove { segment: id, epoch: segment.membership_epoch, replica }
    } else if segment.leaving_replica() == Some(replica) {
        return None;
    } else {
        ReplicaCommand::RequestRemovals {
            removals: vec![RemovalRef::new(id, segment, replica, RemovedPart::Replica)],
        }
    };
    Some(Command::Replica(command))
}

/// Returns the command that cancels the requests of all segments that have no surplus any more, if there are any.
pub(super) fn cancel_requests(state: &State, has_surplus: impl Fn(SegmentId) -> bool) -> Option<Command> {
    let mut removals = Vec::new();
    for (&volume, record) in &state.volumes {
        for (index, segment) in (0..).zip(&record.segments) {
            let id = SegmentId { volume, index };
            if let Some(replica) = segment.leaving_replica()
                && !has_surplus(id)
            {
                removals.push(RemovalRef::new(id, segment, replica, RemovedPart::Replica));
            }
        }
    }
    removals.truncate(ITEMS_MAX);
    (!removals.is_empty()).then_some(Command::Replica(ReplicaCommand::CancelRemovals { removals }))
}

/// Says why a segment with lost blocks keeps a replica that it is to give up.
pub(super) fn describe_kept(state: &State, id: SegmentId, replica: ReplicaId) -> Option<String> {
    let volume = state.volumes.get(&id.volume)?;
    let pool = state.pool_name(state.replica(id, replica)?.pool);
    let name = volume.display_name(id.volume);
    let remedy = if volume.is_hidden() {
        crate::integrity::describe_deletion(state, id.volume)
    } else {
        format!("`ashlar volume show {name}` says how to repair or accept them")
    };
    Some(format!(
        "cannot remove the replica of volume {name} in pool {pool}: it may have the only copy of blocks that the \
         others have lost; {remedy}"
    ))
}
