//! What becomes of the replicas of a node that was restored from an image (PROTOCOL R40).
//!
//! They are like those of a node that has been down since the image was taken, so they leave their in-sync sets and are
//! resynced. A segment that has no other in-sync replica has lost writes. Its volume stops until an operator chooses
//! the replica with which to continue.

use crate::ids::{Layer, NodeId, PoolId, ReplicaId, SegmentId, VolumeId};
use crate::integrity::RestoredSegment;
use crate::replicas::{self, PrimaryChange};
use crate::state::{NodeChange, PrimaryChangeCause, Rejection, ReplicaChange, State};
use crate::volumes::{self, Replica, Segment, Volume, add_tombstone};
use crate::{backups, recovery, snapshots};

/// What was restored: a node, or one of its pools.
#[derive(Clone, Copy)]
pub(super) struct Image<'a> {
    pub(super) node: NodeId,
    pub(super) pool: Option<PoolId>,
    pub(super) segments: &'a [(SegmentId, RestoredSegment)],
}

impl Image<'_> {
    fn has(self, state: &State, replica: &Replica) -> bool {
        state.node_of(replica.pool) == Some(self.node) && self.pool.is_none_or(|pool| pool == replica.pool)
    }

    /// Returns `None` if the age of the image is unknown.
    fn date(self, segment: SegmentId) -> Option<RestoredSegment> {
        let position = self.segments.binary_search_by_key(&segment, |(segment, _)| *segment).ok()?;
        Some(self.segments[position].1)
    }
}

pub(super) fn report(
    state: &mut State,
    image: Image<'_>,
    has_served: bool,
    deleted: &[(VolumeId, PoolId, ReplicaId)],
) -> Result<(), Rejection> {
    let node = image.node;
    if !state.nodes.contains_key(&node) {
        return Err(Rejection::NotFound(format!("node {node}")));
    }
    let is_affected = |volume: &Volume| volume.all_replicas().any(|replica| image.has(state, replica));
    // The record that is adopted later would list the replicas as in sync.
    if recovery::awaits_report(state, node)
        || state.adoptions.values().any(|adoption| is_affected(&adoption.newest.volume))
    {
        return Err(Rejection::InUse(format!(
            "node {} was restored from an image, and its volumes wait for the recovery of the control plane; see \
             `ashlar cluster status`",
            state.node_name(node)
        )));
    }
    let affected = state.volumes.iter().filter(|(_, volume)| is_affected(volume)).map(|(id, _)| *id);
    let affected = Vec::from_iter(affected);
    state.record_node_event(node, NodeChange::RolledBack);
    for id in affected {
        withdraw_replicas(state, id, image, has_served)?;
    }
    for &(volume, pool, replica) in deleted {
        let has_tombstone = state.tombstones.get(&pool).is_some_and(|pool| pool.contains_key(&replica));
        let exists = state.volumes.contains_key(&volume) || state.adoptions.contains_key(&volume);
        if state.node_of(pool) == Some(node) && !exists && !has_tombstone {
            add_tombstone(state, volume, pool, replica, 0);
        }
    }
    Ok(())
}

/// Returns whether no in-sync replica of a segment is known to have the writes that `image` lacks.
fn has_lost_writes(state: &State, segment: &Segment, image: Image<'_>, has_served: bool) -> bool {
    let (own, others): (Vec<&Replica>, Vec<&Replica>) =
        segment.replicas.values().partition(|replica| image.has(state, replica));
    // The other members may be copies of the restored replica, and the one that has left may be the only newer one.
    let may_have_spread = has_served && others.iter().any(|other| other.in_sync.is_none() && !other.is_blank);
    own.iter().any(|replica| replica.in_sync.is_some() && !replica.is_blank)
        && (may_have_spread || others.iter().all(|other| other.in_sync.is_none()))
}

fn withdraw_replicas(
    state: &mut State,
    id: VolumeId,
    image: Image<'_>,
    has_served: bool,
) -> Result<(), Rejection> {
    let before = volumes::find_mut(state, id)?.clone();
    for (index, segment) in (0..).zip(&before.segments) {
        let segment_id = SegmentId { volume: id, index };
        let dated = image.date(segment_id);
        if has_lost_writes(state, segment, image, has_served) {
            let dated = dated.unwrap_or_default();
            let known = volumes::find_mut(state, id)?.integrity.restored_segments.entry(index);
            known.and_modify(|known| *known = known.and(dated)).or_insert(dated);
            continue;
        }
        // If the age of the image is unknown, it may lack any snapshot.
        let oldest = (!before.history.snapshots.is_empty()).then(Layer::default);
        let missed = dated.map_or(oldest, |dated| dated.missed);
        // A blank replica has nothing to lose.
        let own =
            segment.replicas.iter().filter(|(_, replica)| image.has(state, replica) && !replica.is_blank);
        for replica in Vec::from_iter(own.map(|(id, _)| *id)) {
            make_stale(state, segment_id, replica, missed)?;
        }
    }
    // A primary may have the replicas open.
    let volume = volumes::find_mut(state, id)?;
    if volume.integrity.is_stopped() {
        let epoch = volume.primary_epoch;
        let cause = PrimaryChangeCause::Failed;
        replicas::change_primary(state, &PrimaryChange { volume: id, epoch, primary: None, cause })?;
    } else {
        volume.primary_epoch.advance();
        snapshots::on_new_epoch(state, id);
    }
    Ok(())
}

fn make_stale(
    state: &mut State,
    id: SegmentId,
    replica: ReplicaId,
    missed: Option<Layer>,
) -> Result<(), Rejection> {
    let volume = volumes::find_mut(state, id.volume)?;
    let Some(segment) = volume.segments.get_mut(id.index as usize) else { return Ok(()) };
    if let Some(missed) = missed {
        let first = segment.history.missed.entry(replica).or_insert(missed);
        *first = missed.min(*first);
    }
    segment.membership_epoch.advance();
    let Some(record) = segment.replicas.get_mut(&replica) else { return Ok(()) };
    // The image may be older than the last departure of the replica, so a recovery prefers any other stale replica.
    record.left_at = None;
    if record.in_sync.take().is_some() {
        let pool = record.pool;
        backups::on_out_of_sync(state, id, replica);
        state.record_replica_event(id.volume, pool, ReplicaChange::OutOfSync);
    }
    Ok(())
}
