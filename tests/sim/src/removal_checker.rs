//! Checks that the cluster gives up a replica only if the others have everything that it has (PROTOCOL R41).
//!
//! Nothing can protect against a fault that strikes after the decision, so only earlier ones count:
//!
//! - No in-sync replica that remains was in a process that had already ended.
//! - Each block that was intact on the replica is intact on all that remain. The oracle then fails the run if a read of
//!   it fails, or if an acceptance changes it.
//!
//! A removal without a request is its own decision.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_control::FeatureLevel;
use ashlar_control::ids::{Instance, PoolId, ReplicaId, SegmentId};
use ashlar_control::replicas::RemovedPart;
use ashlar_control::state::{EventKind, State, VolumeChange};
use ashlar_control::volumes::{Replica, Segment};

use crate::oracle::Oracle;

/// The faults that had happened when a removal was decided.
#[derive(Clone)]
struct Decision {
    ended: BTreeSet<Instance>,
    /// See [`Oracle::damage_count`].
    damage_count: u64,
}

/// Follows the committed state.
#[derive(Default)]
pub(crate) struct RemovalChecker {
    /// The first request for each replica. A confirmation can be on its way while a request is canceled and repeated.
    decisions: BTreeMap<ReplicaId, Decision>,
}

impl RemovalChecker {
    /// Checks the entries that have turned `previous` into `state`. The oracle must not have seen them yet.
    pub(crate) fn observe(
        &mut self,
        previous: &State,
        state: &State,
        ended: &BTreeSet<Instance>,
        mut oracle: Option<&mut Oracle>,
    ) -> Result<(), String> {
        if previous.feature_level < FeatureLevel::V0_7 || has_recovery(previous, state) {
            return Ok(());
        }
        for volume in state.changed_volumes(previous) {
            let (Some(before), Some(after)) = (previous.volumes.get(&volume), state.volumes.get(&volume))
            else {
                continue;
            };
            let damage_count = oracle.as_ref().map_or(0, |oracle| oracle.damage_count(volume));
            let now = Decision { ended: ended.clone(), damage_count };
            for (index, (old, new)) in (0..).zip(before.segments.iter().zip(&after.segments)) {
                let id = SegmentId { volume, index };
                for (&replica, record) in &old.replicas {
                    let Some(part) = destroyed_part(previous, state, old, new, replica, record) else {
                        continue;
                    };
                    let decision = self.decisions.remove(&replica).unwrap_or_else(|| now.clone());
                    check_processes(id, new, replica, &decision)?;
                    if let Some(oracle) = &mut oracle {
                        oracle.expect_preserved(id, replica, &part, decision.damage_count);
                    }
                }
                for removal in &new.removals {
                    self.decisions.entry(removal.replica).or_insert_with(|| now.clone());
                }
                if old.membership_epoch != new.membership_epoch && new.removals.is_empty() {
                    self.decisions.retain(|replica, _| !new.replicas.contains_key(replica));
                }
            }
        }
        Ok(())
    }
}

/// Returns whether an operator has accepted data loss, which also discards the replicas of clones.
fn has_recovery(previous: &State, state: &State) -> bool {
    let last_event = previous.events.keys().next_back();
    let mut new = state.events.iter().rev().take_while(|(key, _)| Some(*key) > last_event);
    new.any(|(_, event)| matches!(event.kind, EventKind::Volume { change: VolumeChange::Recovered, .. }))
}

/// Returns what the cluster has destroyed of a replica on its own initiative.
fn destroyed_part(
    previous: &State,
    state: &State,
    old: &Segment,
    new: &Segment,
    id: ReplicaId,
    replica: &Replica,
) -> Option<RemovedPart> {
    let devices = |pool: PoolId| previous.devices.values().filter(move |device| device.pool == pool);
    let is_node_removed = state.node_of(replica.pool).is_none();
    if is_node_removed || devices(replica.pool).all(|device| device.is_lost) {
        return None;
    }
    let Some(remaining) = new.replicas.get(&id) else { return Some(RemovedPart::Replica) };
    let is_wiped = remaining.is_blank && !replica.is_blank && remaining.in_sync.is_none();
    let is_rebuilt_in_pool = devices(replica.pool).any(|device| device.is_missing)
        && devices(replica.pool).all(|device| !device.is_lost);
    let request =
        old.removals.iter().find(|removal| removal.replica == id && removal.part != RemovedPart::Replica);
    // A flatten makes absent replicas blank too, but frees nothing. Only the shards of a request are known to be gone.
    let is_flattened = old.parent().is_some();
    match request {
        _ if !is_wiped || !is_rebuilt_in_pool => None,
        Some(request) if new.removal(id, &request.part).is_none() => Some(request.part.clone()),
        _ if is_flattened => None,
        _ => Some(RemovedPart::Replica),
    }
}

fn check_processes(
    id: SegmentId,
    segment: &Segment,
    removed: ReplicaId,
    decision: &Decision,
) -> Result<(), String> {
    let is_dead =
        |replica: &Replica| replica.in_sync.is_some_and(|instance| decision.ended.contains(&instance));
    match segment.replicas.iter().find(|(_, replica)| is_dead(replica)) {
        Some((dead, _)) => Err(format!(
            "replica {removed} of segment {id} was given up for {dead}, whose process had ended before (R41)"
        )),
        None => Ok(()),
    }
}
