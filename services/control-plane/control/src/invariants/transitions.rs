//! How the state and its records may differ from their versions before an entry.

use std::sync::Arc;

use super::violation::{Violation, ensure};
use crate::ids::{SegmentId, VolumeId};
use crate::snapshots::{History, SnapshotState};
use crate::state::State;
use crate::volumes::{Segment, Volume, WriteCache};

/// Checks that a change of the state has advanced the revision, which is how nodes notice it (CONTROL C12).
pub(super) fn check_revised(before: &State, after: &State) -> Result<(), Violation> {
    ensure!(after.revision > before.revision, "a rejected command has changed the state (C12)");
    Ok(())
}

/// Checks the counters of the state, and the IDs of its members.
pub(super) fn check_counters(before: &State, after: &State) -> Result<(), Violation> {
    ensure!(
        after.revision == before.revision || after.revision == before.revision.next(),
        "the revision has changed from {} to {} (C12)",
        before.revision,
        after.revision
    );
    ensure!(
        after.feature_level >= before.feature_level,
        "the feature level has decreased from {} to {} (C8)",
        before.feature_level,
        after.feature_level
    );
    ensure!(after.last_member >= before.last_member, "the highest member ID has decreased (C7)");
    for id in after.members.keys().filter(|id| !before.members.contains_key(*id)) {
        ensure!(before.last_member < *id && *id <= after.last_member, "member ID {id} is not a new one (C7)");
    }
    Ok(())
}

pub(super) fn check_volume(id: VolumeId, old: &Volume, new: &Volume) -> Result<(), Violation> {
    ensure!(
        new.primary_epoch >= old.primary_epoch,
        "the primary epoch of volume {id} has decreased from {} to {} (R1)",
        old.primary_epoch,
        new.primary_epoch
    );
    ensure!(
        new.primary == old.primary || new.primary_epoch >= old.primary_epoch.next(),
        "the primary of volume {id} has changed within epoch {} (R1)",
        old.primary_epoch
    );
    ensure!(new.bytes >= old.bytes, "volume {id} has shrunk from {} to {} bytes", old.bytes, new.bytes);
    ensure!(
        new.segment_bytes == old.segment_bytes
            && new.shards == old.shards
            && new.spec.block_size == old.spec.block_size,
        "the layout of volume {id} has changed"
    );
    ensure!(
        new.spec.write_cache == old.spec.write_cache || new.spec.write_cache == WriteCache::WriteThrough,
        "write-through volume {id} has become write-back (N16)"
    );
    ensure!(old.has_head() || !new.has_head(), "deleted volume {id} has been revived (C35)");
    ensure!(
        new.reservations.version >= old.reservations.version,
        "the reservations of volume {id} have returned to an earlier version (C30)"
    );
    if let (Some(old_cut), Some(new_cut)) = (&old.history.cut, &new.history.cut) {
        ensure!(
            new_cut.layer != old_cut.layer || new.primary_epoch == old.primary_epoch,
            "a pending snapshot of volume {id} has outlasted its primary epoch (C32)"
        );
    }
    check_history(id, &old.history, &new.history)?;
    for (index, (old, new)) in (0..).zip(old.segments.iter().zip(&new.segments)) {
        check_segment(SegmentId { volume: id, index }, old, new)?;
    }
    Ok(())
}

fn check_history(id: VolumeId, old: &History, new: &History) -> Result<(), Violation> {
    ensure!(new.head >= old.head, "the head of volume {id} has returned to layer {} (C32)", new.head);
    ensure!(
        new.revision >= old.revision,
        "the snapshots of volume {id} have returned to an earlier revision"
    );
    if Arc::ptr_eq(&old.snapshots, &new.snapshots) {
        return Ok(());
    }
    for (layer, snapshot) in new.snapshots.iter() {
        let is_allowed = match old.snapshots.get(layer) {
            Some(previous) => {
                previous.id == snapshot.id && is_valid_transition(previous.state, snapshot.state)
            }
            None => *layer >= old.head,
        };
        ensure!(is_allowed, "layer {layer} of volume {id} was reused or revived (C32)");
    }
    Ok(())
}

/// A snapshot is pending, then ready, then hidden, and never goes back.
fn is_valid_transition(old: SnapshotState, new: SnapshotState) -> bool {
    match old {
        SnapshotState::Pending => true,
        SnapshotState::Ready => new != SnapshotState::Pending,
        SnapshotState::Hidden => new == SnapshotState::Hidden,
    }
}

fn check_segment(id: SegmentId, old: &Segment, new: &Segment) -> Result<(), Violation> {
    ensure!(
        new.membership_epoch >= old.membership_epoch,
        "the membership epoch of segment {id} has decreased from {} to {} (R15)",
        old.membership_epoch,
        new.membership_epoch
    );
    // The instance of a member is not compared, because the move of a pool replaces it within the epoch (R22).
    let has_same_members = new.replicas.keys().eq(old.replicas.keys()) && new.in_sync().eq(old.in_sync());
    ensure!(
        has_same_members || new.membership_epoch >= old.membership_epoch.next(),
        "the replicas or the in-sync set of segment {id} have changed within membership epoch {} (R15)",
        old.membership_epoch
    );
    for (replica, previous) in &old.replicas {
        ensure!(
            new.replicas.get(replica).is_none_or(|current| current.pool == previous.pool),
            "replica {replica} of segment {id} has changed its pool"
        );
    }
    Ok(())
}
