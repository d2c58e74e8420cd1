//! In-sync set changes that a new primary commits while taking over a volume (PROTOCOL R3).
//!
//! 1. [`begin_takeover`] removes replicas that are unreachable or have restarted since they joined the set.
//! 2. The primary opens the volume, which makes the remaining replicas identical.
//! 3. If all replicas had restarted, [`confirm_takeover`] records their new instances. It also records that the
//!    segments added by a resize may now hold data.
//!
//! Confirming earlier would allow the removal of a replica that holds the only copy of a write.
//!
//! For example, a, b and c lose power with volatile write caches, and only a and b return. c may have kept writes that
//! they lost, so [`begin_takeover`] fails until the [`Standing`] of a or b improves: it proves that it kept its cache
//! (R3), or its wait expires (R31). Step 1 then removes c, and step 2 uses both a and b.

use std::collections::BTreeMap;

use ashlar_io::MembershipEpoch;

use super::state::latest_data;
use super::{InSyncChange, Retained, Standing};
use crate::ids::{Instance, ReplicaId, SegmentId, VolumeId};
use crate::state::State;
use crate::volumes::{Segment, Volume};

/// The instance of each replica reached during takeover, keyed by segment index and replica ID.
pub type ReachedReplicas = BTreeMap<(u32, ReplicaId), Instance>;

/// The reachable replicas are not sufficient to open the volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TakeoverBlocked {
    /// The segment has no reachable in-sync replica.
    #[error("no in-sync replica of segment {0} of the volume is reachable")]
    NoInSyncReplica(u32),
    /// An unreachable replica may hold the only copy of some writes.
    #[error(
        "replica {replica} of segment {segment} is unreachable and may hold writes that the other \
         replicas lost in a power failure"
    )]
    RequiredReplicaUnreachable {
        /// Index of the segment.
        segment: u32,
        replica: ReplicaId,
    },
}

fn change(
    id: VolumeId,
    volume: &Volume,
    index: u32,
    epoch: MembershipEpoch,
    replica: ReplicaId,
    joins: Option<Instance>,
) -> InSyncChange {
    let segment = SegmentId { volume: id, index };
    InSyncChange { segment, epoch, primary_epoch: volume.primary_epoch, replica, joins, is_incomplete: false }
}

/// Returns the best standing among the reached members of a segment's in-sync set.
fn best_standing(
    state: &State,
    volume: &Volume,
    index: u32,
    segment: &Segment,
    reached: &ReachedReplicas,
) -> Option<Standing> {
    segment
        .replicas
        .iter()
        .filter_map(|(id, replica)| {
            latest_data::standing_under(state, volume, segment, replica, *reached.get(&(index, *id))?)
        })
        .max()
}

/// Returns what the reached replicas have retained of a volume's writes, in the segment where that is least (PROTOCOL
/// R36).
pub fn retained_writes(state: &State, volume: &Volume, reached: &ReachedReplicas) -> Retained {
    let at_risk = (0..)
        .zip(&volume.segments)
        .filter(|(_, segment)| latest_data::may_have_cached_writes(state, volume, segment));
    at_risk
        .filter_map(|(index, segment)| best_retained(state, index, segment, reached))
        .min()
        .unwrap_or(Retained::All)
}

fn best_retained(
    state: &State,
    index: u32,
    segment: &Segment,
    reached: &ReachedReplicas,
) -> Option<Retained> {
    segment
        .replicas
        .iter()
        .filter_map(|(id, replica)| latest_data::retained_under(state, replica, *reached.get(&(index, *id))?))
        .max()
}

/// Returns the removals to commit before opening the volume.
///
/// # Errors
/// Fails if the reachable replicas may not have all acknowledged writes.
pub fn begin_takeover(
    state: &State,
    id: VolumeId,
    volume: &Volume,
    reached: &ReachedReplicas,
) -> Result<Vec<InSyncChange>, TakeoverBlocked> {
    let mut changes = Vec::new();
    for (index, segment) in (0..).zip(&volume.segments) {
        let instance = |replica: &ReplicaId| reached.get(&(index, *replica)).copied();
        let members = || segment.replicas.iter().filter(|(_, replica)| replica.in_sync.is_some());
        let any_unrestarted = members().any(|(id, replica)| replica.in_sync == instance(id));
        // Replicas that have restarted stay only if all that were reached have.
        let leaving = members().filter(|(id, replica)| {
            if any_unrestarted { replica.in_sync != instance(id) } else { instance(id).is_none() }
        });
        let leaving: Vec<ReplicaId> = leaving.map(|(id, _)| *id).collect();
        if leaving.len() == members().count() {
            return Err(TakeoverBlocked::NoInSyncReplica(index));
        }
        if let Some(&replica) = leaving.first()
            && best_standing(state, volume, index, segment, reached) == Some(Standing::Waiting)
            && latest_data::may_diverge_on_restart(state, volume, segment)
        {
            return Err(TakeoverBlocked::RequiredReplicaUnreachable { segment: index, replica });
        }
        for (epoch, replica) in segment.membership_epoch.onward().zip(leaving) {
            changes.push(change(id, volume, index, epoch, replica, None));
        }
    }
    Ok(changes)
}

/// Returns the instance updates, if any, to commit after opening the volume and before serving I/O.
pub fn confirm_takeover(id: VolumeId, volume: &Volume, reached: &ReachedReplicas) -> Vec<InSyncChange> {
    let mut changes = Vec::new();
    for (index, segment) in (0..).zip(&volume.segments) {
        let mut epoch = segment.membership_epoch;
        for (&replica, member) in &segment.replicas {
            if let Some(recorded) = member.in_sync
                && let Some(&instance) = reached.get(&(index, replica))
                && (recorded != instance || member.is_blank)
            {
                changes.push(change(id, volume, index, epoch, replica, Some(instance)));
                epoch.advance();
            }
        }
    }
    changes
}

#[cfg(test)]
mod tests;
