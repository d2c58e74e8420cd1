//! An operator's recovery of a volume whose latest data may be on unavailable replicas (PROTOCOL R32).
//!
//! Each segment loses as little as possible:
//!
//! - If a usable in-sync replica can be served as it is, the segment does not change.
//! - If usable in-sync replicas are waiting for absent ones (R31), those leave the in-sync set. Only unflushed writes
//!   can be lost.
//! - Otherwise the usable stale replica that was in sync last becomes authoritative. All others are discarded, because
//!   their history diverges from the new one (R5). So are the snapshots that the stale replica has missed (CONTROL
//!   C37). A replica that has only a part of a finished import, restore or revert is refused, because the volume has
//!   never had its contents.
//!
//! After a rollback (R33), the last case applies to every segment with a newer replica, whichever side is chosen. So it
//! does to a segment that was restored from an image (R40), if the chosen node has a replica of it.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::{MembershipEpoch, PrimaryEpoch};

use super::membership::records_departures;
use super::unflushed;
use crate::ids::{Layer, NodeId, PoolId, ReplicaId, SegmentId, VolumeId};
use crate::integrity::{self, Integrity};
use crate::replicas::Standing;
use crate::replicas::state::latest_data;
use crate::state::{Rejection, ReplicaChange, State, VolumeChange};
use crate::volumes::{self, Replica, Segment, Volume, add_tombstone};
use crate::{backups, snapshots};

#[derive(PartialEq, Eq)]
pub(crate) enum Recovery {
    Unneeded,
    StopWaiting,
    UseStaleReplica,
}

/// What a recovery gives up.
#[derive(Default)]
struct Losses {
    evicted: Vec<EvictedReplica>,
    discarded: Vec<DiscardedReplica>,
    /// The first layer that each newly authoritative replica has missed.
    missed: BTreeSet<Layer>,
    /// Whether a segment was restored from an image, which loses writes even if no replica is discarded.
    has_image: bool,
}

/// A replica that has left its in-sync set.
struct EvictedReplica {
    segment: SegmentId,
    pool: PoolId,
    id: ReplicaId,
}

struct DiscardedReplica {
    segment: SegmentId,
    pool: PoolId,
    id: ReplicaId,
    /// The capacity that its tombstone holds.
    bytes: u64,
}

pub(crate) fn select_recovery(
    state: &State,
    volume: &Volume,
    segment: &Segment,
    is_usable: impl Fn(&Replica) -> bool,
) -> Recovery {
    let members = || segment.replicas.values().filter(|replica| replica.in_sync.is_some());
    let usable = members().filter(|replica| is_usable(replica));
    match usable.filter_map(|replica| latest_data::standing_of(state, volume, segment, replica)).max() {
        None => Recovery::UseStaleReplica,
        Some(Standing::Waiting) if !members().all(&is_usable) => Recovery::StopWaiting,
        Some(_) => Recovery::Unneeded,
    }
}

/// Returns whether choosing node `from` decides between a segment's in-sync replicas and a newer one.
fn is_rolled_back(state: &State, segment: &Segment, integrity: &Integrity, from: NodeId) -> bool {
    segment.replicas.values().any(|replica| {
        // A blank replica cannot be chosen, but can be discarded.
        let is_rejected = replica.in_sync.is_none() && state.node_of(replica.pool) != Some(from);
        integrity.is_newer(replica) || (is_rejected && integrity.newer_pools.contains(&replica.pool))
    })
}

/// Removes the unusable replicas from the in-sync set, and returns them.
fn evict_unusable(
    segment_id: SegmentId,
    segment: &mut Segment,
    left_at: Option<MembershipEpoch>,
    is_usable: impl Fn(&Replica) -> bool,
) -> Vec<EvictedReplica> {
    let mut evicted = Vec::new();
    for (id, replica) in segment.replicas.iter_mut().filter(|(_, replica)| !is_usable(replica)) {
        if replica.in_sync.take().is_some() {
            replica.is_blank = false;
            replica.left_at = left_at;
            evicted.push(EvictedReplica { segment: segment_id, pool: replica.pool, id: *id });
        }
    }
    evicted
}

/// Returns the stale replica that was in sync last, among those that `is_candidate` admits and that a recovery could
/// use. Of several, it is the one on node `from`. Returns `None` if none is known to have been in sync.
pub fn newest_stale_replica(
    state: &State,
    volume: &Volume,
    segment: &Segment,
    from: Option<NodeId>,
    is_candidate: impl Fn(&Replica) -> bool,
) -> Option<(ReplicaId, Replica)> {
    let candidates = segment.replicas.iter().filter(|(id, replica)| {
        replica.left_at.is_some()
            && !replica.is_blank
            && is_candidate(replica)
            && !volume.would_expose_partial(segment, **id)
    });
    let newest = candidates.max_by_key(|(_, replica)| (replica.left_at, state.node_of(replica.pool) == from));
    newest.map(|(id, replica)| (*id, *replica))
}

/// Returns the complete, usable replica that becomes authoritative. Node `from` must have one, which is used after a
/// rollback, and unless another is known to be newer.
fn select_replica(
    state: &State,
    volume: &Volume,
    index: usize,
    from: NodeId,
    is_usable: impl Fn(&Replica) -> bool,
) -> Result<(ReplicaId, Replica), Rejection> {
    let segment = &volume.segments[index];
    let restored = volume.integrity.restored_segments.get(&(index as u32));
    let is_newer = |replica: &Replica| restored.is_some_and(|restored| restored.newer == Some(replica.pool));
    let is_superseded = segment.replicas.values().any(|replica| is_newer(replica) && is_usable(replica));
    let is_operators_choice =
        is_rolled_back(state, segment, &volume.integrity, from) || (restored.is_some() && !is_superseded);
    let name = state.node_name(from);
    let candidates = segment.replicas.iter().filter(|(_, replica)| {
        (!replica.is_blank || replica.in_sync.is_some())
            && state.node_of(replica.pool) == Some(from)
            && is_usable(replica)
    });
    let is_partial = |id: &ReplicaId| volume.would_expose_partial(segment, *id);
    match candidates.min_by_key(|(id, replica)| (is_partial(id), !volume.integrity.is_newer(replica))) {
        None => Err(Rejection::Invalid(format!(
            "node {name} has no complete replica of segment {index} of the volume; `ashlar cluster check` says what \
             else can be done"
        ))),
        Some(_)
            if !is_operators_choice
                && let Some(newest) =
                    newest_stale_replica(state, volume, segment, Some(from), &is_usable) =>
        {
            Ok(newest)
        }
        Some((_, stale))
            if restored.is_some_and(|restored| restored.is_newer_than(stale))
                && let Some((id, image)) =
                    segment.replicas.iter().find(|(_, own)| own.in_sync.is_some() && is_usable(own)) =>
        {
            Ok((*id, *image))
        }
        Some((id, _)) if is_partial(id) => Err(Rejection::Invalid(format!(
            "the replica on node {name} has missed a part of an import, restore or revert; bring \
             back another replica, restore or import the volume again, or revert it to an earlier snapshot and then \
             repeat the recovery"
        ))),
        Some((id, replica)) => Ok((*id, *replica)),
    }
}

/// Recovers a volume without the `lost` nodes and the `failed` pools.
pub(crate) fn accept_data_loss(
    state: &mut State,
    id: VolumeId,
    epoch: PrimaryEpoch,
    from: NodeId,
    lost: &BTreeSet<NodeId>,
    failed: &BTreeSet<PoolId>,
) -> Result<(), Rejection> {
    let before = volumes::find_mut(state, id)?.clone();
    let mut volume = before.clone();
    if volume.primary_epoch != epoch {
        return Err(Rejection::StaleEpoch { epoch: volume.primary_epoch.0.into() });
    }
    let name = state.node_name(from);
    if !state.nodes.contains_key(&from) || lost.contains(&from) {
        return Err(Rejection::NotFound(format!("reachable node {name}")));
    }
    let is_usable = |replica: &Replica| {
        !failed.contains(&replica.pool)
            && state.node_of(replica.pool).is_some_and(|node| !lost.contains(&node))
    };
    let mut losses = Losses::default();
    for index in 0..volume.segments.len() {
        let segment_id = SegmentId { volume: id, index: index as u32 };
        let bytes = volume.segment_space(index as u64);
        let Some(segment) = volume.segments.get_mut(index) else { continue };
        let is_on_node = segment.replicas.values().any(|replica| state.node_of(replica.pool) == Some(from));
        let restored =
            if is_on_node { volume.integrity.restored_segments.remove(&segment_id.index) } else { None };
        let recovery = if restored.is_some() || is_rolled_back(state, segment, &volume.integrity, from) {
            Recovery::UseStaleReplica
        } else {
            select_recovery(state, &before, segment, is_usable)
        };
        match recovery {
            Recovery::Unneeded => continue,
            Recovery::StopWaiting => {
                let left_at = records_departures(state).then_some(segment.membership_epoch);
                losses.evicted.extend(evict_unusable(segment_id, segment, left_at, is_usable));
            }
            Recovery::UseStaleReplica => {
                let (kept, replica) = select_replica(state, &before, index, from, is_usable)?;
                snapshots::check_recovery(state, segment_id, replica.pool)?;
                let missed = std::mem::take(&mut segment.history.missed).remove(&kept);
                let missed_by_image = replica.in_sync.and(restored).and_then(|restored| restored.missed);
                if let Some(first) = missed.into_iter().chain(missed_by_image).min() {
                    segment.history.written_since.take_if(|layer| *layer >= first);
                    losses.missed.insert(first);
                }
                segment.history.partial.clear();
                losses.has_image |= restored.is_some();
                let others = segment.replicas.iter().filter(|(other, _)| **other != kept);
                losses.discarded.extend(others.map(|(other, replica)| DiscardedReplica {
                    segment: segment_id,
                    pool: replica.pool,
                    id: *other,
                    bytes,
                }));
                let node = state.node_of(replica.pool).and_then(|node| state.nodes.get(&node));
                let in_sync = node.map(|node| node.instance);
                segment.replicas = BTreeMap::from([(kept, Replica { in_sync, left_at: None, ..replica })]);
                segment.removals.clear();
            }
        }
        segment.membership_epoch.advance();
    }
    let newer_pools = std::mem::take(&mut volume.integrity.newer_pools);
    let ends_rollback = volume.integrity != before.integrity;
    if losses.evicted.is_empty() && losses.discarded.is_empty() && !ends_rollback {
        return Err(if before.integrity.is_stopped() {
            Rejection::Invalid(format!(
                "node {name} has no replica of the data in question; `ashlar cluster check` names the nodes to choose from"
            ))
        } else {
            Rejection::InUse("the latest data is still available on reachable nodes".to_owned())
        });
    }
    // The next resync would stop the volume again.
    if losses.discarded.is_empty()
        && volume.all_replicas().any(|replica| {
            newer_pools.contains(&replica.pool)
                && state.node_of(replica.pool) == Some(from)
                && replica.is_blank
        })
    {
        return Err(Rejection::Invalid(format!(
            "the newer replica on node {name} is incomplete; use `ashlar device salvage` there, or choose another node"
        )));
    }
    // Nothing tells which snapshots the rollback has damaged, and a standby can fetch its backup again. The snapshots
    // of a volume that is being restored in place are its user's.
    let is_derived = volume.contents.restore().is_some_and(|restore| restore.previous.is_none());
    if ends_rollback && is_derived {
        losses.missed.insert(Layer::default());
    }
    let is_altered = !losses.discarded.is_empty() || ends_rollback;
    let first_missed = losses.missed.first().copied();
    volume.primary = None;
    volume.primary_epoch.advance();
    volume.blocked_nodes.clear();
    // A stale replica can lack even flushed writes.
    volume.unflushed.may_be_lost |= is_altered;
    state.volumes.insert(id, volume);
    apply_losses(state, id, losses);
    if is_altered {
        snapshots::on_recovery(state, id, first_missed);
        integrity::record_alteration(state, id, Layer::default());
    }
    Ok(())
}

/// Records the events and tombstones of a recovered volume, and removes what depended on the lost data.
fn apply_losses(state: &mut State, id: VolumeId, losses: Losses) {
    let Losses { mut evicted, discarded, mut missed, has_image } = losses;
    evicted.sort_by_key(|replica| replica.pool);
    for EvictedReplica { segment, pool, id: replica } in evicted {
        backups::on_out_of_sync(state, segment, replica);
        if latest_data::may_have_lost_writes(state, segment) {
            unflushed::record_loss(state, id);
        }
        state.record_replica_event(id, pool, ReplicaChange::OutOfSync);
    }
    if !discarded.is_empty() || has_image {
        state.record_volume_event(id, VolumeChange::Recovered);
    }
    for DiscardedReplica { segment, pool, id: replica, bytes } in discarded {
        add_tombstone(state, id, pool, replica, bytes);
        state.record_replica_event(id, pool, ReplicaChange::Removed);
        snapshots::remove_dependents(state, segment, pool);
    }
    snapshots::on_new_epoch(state, id);
    if let Some(first) = missed.pop_first() {
        snapshots::delete_missed(state, id, first);
    }
}
