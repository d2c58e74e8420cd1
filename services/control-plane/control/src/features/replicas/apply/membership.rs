//! Commands that change primaries, replicas and in-sync sets (PROTOCOL R1–R3, R15).

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::{Bug, MembershipEpoch, PrimaryEpoch};

use super::unflushed;
use crate::apply::apply_batch;
use crate::ids::{Instance, NodeId, ReplicaId, SegmentId, VolumeId};
use crate::replicas::state::latest_data;
use crate::replicas::{Destroyed, InSyncChange, PrimaryChange, Standing, check_expendable, queries};
use crate::state::{EventKind, Outcome, PrimaryChangeCause, Rejection, ReplicaChange, State};
use crate::volumes::{self, CapacityDemand, Placement, Primary, Replica, Segment, Volume, add_tombstone};
use crate::{FeatureLevel, backups, failover, gray_failure, rebalance, snapshots};

/// Checks that `instance` is the node's current instance.
pub(crate) fn check_instance(state: &State, node: NodeId, instance: Instance) -> Result<(), Rejection> {
    match state.nodes.get(&node) {
        None => Err(Rejection::NotFound(format!("node {node}"))),
        Some(known) if known.instance != instance => Err(Rejection::StaleInstance),
        Some(_) => Ok(()),
    }
}

/// Returns the segment if its membership epoch is still `epoch`.
pub(super) fn segment_at_epoch(
    state: &mut State,
    id: SegmentId,
    epoch: MembershipEpoch,
) -> Result<&mut Segment, Rejection> {
    let skips_check = state.has_bug(Bug::DecideUnderOldEpoch);
    let volume = volumes::find_mut(state, id.volume)?;
    let segment = volume.segments.get_mut(id.index as usize);
    let segment = segment.ok_or_else(|| Rejection::NotFound(format!("segment {id}")))?;
    match segment.membership_epoch {
        current if current == epoch || skips_check => Ok(segment),
        current => Err(Rejection::StaleEpoch { epoch: current.0 }),
    }
}

/// Returns whether a replica that leaves its in-sync set records when. Members of 0.6 could not read that.
pub(super) fn records_departures(state: &State) -> bool {
    state.feature_level >= FeatureLevel::V0_7 && !state.has_bug(Bug::ForgetWhenReplicaLeft)
}

/// Checks that a volume is not waiting for an operator to choose between its replicas (PROTOCOL R33).
fn check_no_rollback(id: VolumeId, volume: &Volume) -> Result<(), Rejection> {
    if !volume.integrity.is_stopped() {
        return Ok(());
    }
    let name = volume.display_name(id);
    Err(Rejection::InUse(format!(
        "the in-sync replicas of volume {name} were rolled back; see `ashlar cluster check`"
    )))
}

/// Sets or clears a volume's primary. Always raises the epoch, even if the primary stays the same.
pub(crate) fn change_primary(state: &mut State, request: &PrimaryChange) -> Result<PrimaryEpoch, Rejection> {
    if let Some(Primary { node, instance }) = request.primary {
        check_instance(state, node, instance)?;
    }
    let forgets_lost_blocks = state.has_bug(Bug::ForgetLostBlocks);
    let volume = volumes::find_mut(state, request.volume)?;
    if volume.primary_epoch != request.epoch {
        return Err(Rejection::StaleEpoch { epoch: volume.primary_epoch.0.into() });
    }
    if request.primary.is_some() {
        check_no_rollback(request.volume, volume)?;
    }
    if forgets_lost_blocks {
        volume.integrity.lost.clear();
    }
    let before = std::mem::replace(&mut volume.primary, request.primary);
    volume.primary_epoch.advance();
    let epoch = volume.primary_epoch;
    snapshots::on_new_epoch(state, request.volume);
    let from = before.map(|primary| primary.node);
    let to = request.primary.map(|primary| primary.node);
    if from != to
        && let Some(node) = to
    {
        failover::record_promotion(state, request.volume, node, request.cause);
    }
    if request.cause == PrimaryChangeCause::Failed
        && from != to
        && let Some(node) = from
    {
        failover::record_failure(state, request.volume, node);
    }
    // Block the node only if the device is still missing; it may have recovered since the proposal.
    if request.cause == PrimaryChangeCause::DeviceMissing
        && let Some(node) = from
        && let Some(volume) = state.volumes.get(&request.volume)
        && queries::is_blocked_by_missing_device(state, volume)
    {
        volumes::find_mut(state, request.volume)?.blocked_nodes.insert(node);
    }
    // Clearing the primary on request is the first step of deletion and needs no event.
    if from != to
        && (to.is_some() || request.cause != PrimaryChangeCause::Requested)
        && let Some(volume) = state.volume_ref(request.volume)
    {
        let from = from.map(|node| state.node_name(node));
        let to = to.map(|node| state.node_name(node));
        state.record_event(EventKind::Primary { volume, from, to, cause: request.cause });
    }
    Ok(epoch)
}

/// Returns whether any in-sync replica may hold the only copy of a write (PROTOCOL R3).
fn needs_all_replicas(state: &State, id: SegmentId) -> bool {
    let Some(volume) = state.volumes.get(&id.volume) else { return false };
    state.segment(id).is_some_and(|segment| latest_data::latest_data(state, volume, segment).needs_all)
}

/// Returns whether all members but `replica` may have lost unflushed writes in a restart (PROTOCOL R3).
fn may_have_only_copy(state: &State, id: SegmentId, replica: ReplicaId) -> bool {
    best_standing_without(state, id, replica) < Some(Standing::Intact)
}

/// Returns the best standing among the other members of an in-sync set.
fn best_standing_without(state: &State, id: SegmentId, replica: ReplicaId) -> Option<Standing> {
    let volume = state.volumes.get(&id.volume)?;
    let segment = state.segment(id)?;
    let others = segment.replicas.iter().filter(|(other, _)| **other != replica);
    others.filter_map(|(_, other)| latest_data::standing_of(state, volume, segment, other)).max()
}

/// Checks that the remaining members have all acknowledged writes, or need not wait for them (PROTOCOL R3, R31).
fn check_removal(state: &State, request: &InSyncChange) -> Result<(), Rejection> {
    let volume = state.volumes.get(&request.segment.volume).ok_or(Rejection::LastInSyncReplica)?;
    let segment = state.segment(request.segment).ok_or(Rejection::LastInSyncReplica)?;
    let leaving = segment
        .replicas
        .get(&request.replica)
        .and_then(|replica| latest_data::standing_of(state, volume, segment, replica));
    match best_standing_without(state, request.segment, request.replica) {
        Some(Standing::Running | Standing::Intact | Standing::Expired) => Ok(()),
        // Waiting cannot repair a member that has returned damaged. A running one may only lack a device for a while.
        Some(Standing::Waiting) if request.is_incomplete && leaving != Some(Standing::Running) => Ok(()),
        Some(Standing::Waiting) | None => Err(Rejection::LastInSyncReplica),
    }
}

/// Adds a replica to the in-sync set or removes it. Removal raises the epoch even if the replica is not in the set,
/// which cancels an addition whose outcome is unknown (PROTOCOL R2).
fn change_in_sync(
    state: &mut State,
    primary: Primary,
    request: &InSyncChange,
) -> Result<MembershipEpoch, Rejection> {
    let id = request.segment;
    let volume = volumes::find_mut(state, id.volume)?;
    if volume.primary != Some(primary) || volume.primary_epoch != request.primary_epoch {
        return Err(Rejection::NotPrimary(id.volume));
    }
    let segment = segment_at_epoch(state, id, request.epoch)?;
    let Some(replica) = segment.replicas.get(&request.replica).copied() else {
        if request.joins.is_some() {
            return Err(Rejection::NotFound(format!("replica {}", request.replica)));
        }
        // The replica has been replaced, so it is already out of the set.
        segment.membership_epoch.advance();
        return Ok(segment.membership_epoch);
    };
    if let Some(instance) = request.joins {
        let node = state
            .node_of(replica.pool)
            .ok_or_else(|| Rejection::NotFound(format!("pool {}", replica.pool)))?;
        check_instance(state, node, instance)?;
        if replica.in_sync.is_none() {
            snapshots::check_join(state, id, replica.pool)?;
        }
    }
    let segment = segment_at_epoch(state, id, request.epoch)?;
    if request.joins.is_none() && segment.in_sync().eq([request.replica]) {
        return Err(Rejection::LastInSyncReplica);
    }
    let leaves = replica.in_sync.is_some() && request.joins.is_none();
    if leaves {
        check_removal(state, request)?;
    }
    let left_at = match request.joins {
        Some(_) => None,
        None if leaves && records_departures(state) => Some(request.epoch),
        None => replica.left_at,
    };
    let segment = segment_at_epoch(state, id, request.epoch)?;
    let is_blank = replica.is_blank && replica.in_sync.is_none() && request.joins.is_none();
    segment
        .replicas
        .insert(request.replica, Replica { in_sync: request.joins, is_blank, left_at, ..replica });
    if request.joins.is_some() && replica.in_sync.is_none() {
        // The reason for its removal was probably that it was out of sync.
        segment.cancel_removals(request.replica);
    }
    if request.joins.is_some() {
        segment.history.missed.remove(&request.replica);
        segment.history.partial.remove(&request.replica);
    }
    segment.membership_epoch.advance();
    let epoch = segment.membership_epoch;
    if leaves {
        if latest_data::may_have_lost_writes(state, id) {
            unflushed::record_loss(state, id.volume);
        }
        backups::on_out_of_sync(state, id, request.replica);
        if !request.is_incomplete {
            gray_failure::on_eviction(state, primary.node, &replica);
        }
    } else if request.joins.is_some()
        && let Some(node) = state.node_of(replica.pool)
    {
        gray_failure::on_return(state, node);
    }
    match (replica.in_sync, request.joins) {
        (None, Some(_)) => state.record_replica_event(id.volume, replica.pool, ReplicaChange::InSync),
        (Some(_), None) => state.record_replica_event(id.volume, replica.pool, ReplicaChange::OutOfSync),
        _ => {}
    }
    Ok(epoch)
}

/// Adds a blank replica to a segment, optionally replacing an out-of-sync one.
pub(super) fn place(
    state: &mut State,
    id: SegmentId,
    epoch: MembershipEpoch,
    new: Placement,
    old: Option<ReplicaId>,
) -> Result<(), Rejection> {
    let volume = volumes::find_mut(state, id.volume)?;
    check_no_rollback(id.volume, volume)?;
    let bytes = volume.segment_space(id.index.into());
    let segment = segment_at_epoch(state, id, epoch)?;
    let replaced = match old {
        None => None,
        Some(old) => match segment.replicas.get(&old) {
            None => return Err(Rejection::NotFound(format!("replica {old}"))),
            Some(replica) if replica.in_sync.is_some() => {
                return Err(Rejection::InUse(format!("replica {old} is in sync")));
            }
            Some(replica) => Some((old, replica.pool)),
        },
    };
    let mut retained = segment.replicas.iter().filter(|(replica, _)| Some(**replica) != old);
    if retained.any(|(_, existing)| existing.pool == new.pool) {
        return Err(Rejection::AlreadyExists(format!("a replica of segment {id} in pool {}", new.pool)));
    }
    volumes::check_new_replicas(state, &BTreeSet::from([new.replica]))?;
    snapshots::check_placement(state, id, new.pool)?;
    if let Some((old, _)) = replaced {
        check_expendable(state, id, old, Destroyed::Replica)?;
    }
    let mut demand = CapacityDemand::default();
    demand.add(new.pool, bytes);
    demand.provision(state)?;
    let segment = segment_at_epoch(state, id, epoch)?;
    segment.replicas.insert(new.replica, Replica::blank(new.pool));
    segment.membership_epoch.advance();
    if let Some((old, pool)) = replaced {
        segment.take_replica(old);
        add_tombstone(state, id.volume, pool, old, bytes);
        state.record_replica_event(id.volume, pool, ReplicaChange::Removed);
        snapshots::remove_dependents(state, id, pool);
    }
    state.record_replica_event(id.volume, new.pool, ReplicaChange::Placed);
    Ok(())
}

/// Removes a surplus replica. Never reduces the number of in-sync replicas below the desired count.
pub(super) fn remove(
    state: &mut State,
    id: SegmentId,
    epoch: MembershipEpoch,
    replica: ReplicaId,
) -> Result<(), Rejection> {
    let volume = volumes::find_mut(state, id.volume)?;
    check_no_rollback(id.volume, volume)?;
    let desired = volume.spec.replica_count as usize;
    let bytes = volume.segment_space(id.index.into());
    let known = segment_at_epoch(state, id, epoch)?.replicas.get(&replica).copied();
    let Some(known) = known else { return Err(Rejection::NotFound(format!("replica {replica}"))) };
    if known.in_sync.is_some() && (needs_all_replicas(state, id) || may_have_only_copy(state, id, replica)) {
        return Err(Rejection::LastInSyncReplica);
    }
    let segment = segment_at_epoch(state, id, epoch)?;
    let others = segment.replicas.iter().filter(|(other, _)| **other != replica);
    let remaining = match known.in_sync {
        Some(_) => others.filter(|(_, other)| other.in_sync.is_some()).count(),
        None => others.count(),
    };
    if remaining < desired {
        let text = format!(
            "segment {id} would have only {remaining} of {desired} replicas without replica {replica}"
        );
        return Err(Rejection::InUse(text));
    }
    check_expendable(state, id, replica, Destroyed::Replica)?;
    let segment = segment_at_epoch(state, id, epoch)?;
    segment.take_replica(replica);
    segment.membership_epoch.advance();
    add_tombstone(state, id.volume, known.pool, replica, bytes);
    state.record_replica_event(id.volume, known.pool, ReplicaChange::Removed);
    if state.volumes.get(&id.volume).is_some_and(|volume| queries::is_on_primary(state, volume, &known)) {
        // The primary uses its local replicas until it closes the volume.
        volumes::find_mut(state, id.volume)?.primary_epoch.advance();
        snapshots::on_new_epoch(state, id.volume);
    }
    snapshots::remove_dependents(state, id, known.pool);
    rebalance::complete_move(state, replica);
    Ok(())
}

pub(super) fn change_primaries(state: &mut State, moves: &[PrimaryChange]) -> Result<Outcome, Rejection> {
    apply_batch(moves, |item| change_primary(state, item).map(|epoch| epoch.0.into()))
}

/// A segment's changes build on each other. After a rejection, the epoch that the next one expects may be the result of
/// an unrelated change (PROTOCOL R15).
pub(super) fn change_in_sync_sets(
    state: &mut State,
    primary: Primary,
    changes: &[InSyncChange],
) -> Result<Outcome, Rejection> {
    let mut rejected = BTreeMap::<SegmentId, Rejection>::new();
    apply_batch(changes, |item| {
        if let Some(rejection) = rejected.get(&item.segment) {
            return Err(rejection.clone());
        }
        let result = change_in_sync(state, primary, item);
        if let Err(rejection) = &result {
            rejected.insert(item.segment, rejection.clone());
        }
        result.map(|epoch| epoch.0)
    })
}
