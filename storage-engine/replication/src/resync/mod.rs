//! Resyncs a returning replica of a shard, or rebuilds a new one, while hosts keep writing (PROTOCOL R5, R7).
//!
//! 1. Drain earlier requests to the replica, which could otherwise land on top of a copy (R6), and fetch its report.
//!    Its *base* is the version up to which it is known to have every update. Durably freeze the base: new writes
//!    advance the commit watermark, and after an interruption that would hide what is still missing.
//! 2. Attach the replica so that it receives all new writes. Wait for earlier writes to complete, so that the source
//!    contains everything the replica missed.
//! 3. Compare every extent that may differ (`compare`). Copy blocks that differ, and confirm matching checksums with a
//!    digest, because checksums can collide. That reads the whole extent on both sides, unless the source has tracked
//!    which blocks it has changed (`changes`, R34).
//! 4. Mark the replica as joining, after which only a membership change can drop it, and settle it. Once all shards of
//!    the segment are done, add it to the in-sync set and durably unfreeze the base.
//!
//! If the report of step 1 shows that the shard has changed on neither side, the replica joins at once, and nothing is
//! written (R39). After a short outage, that holds for almost all shards of a large volume.
//!
//! Each extent has the version of its last change, which takes the place of a dirty bitmap. With a base of 3.1041:
//!
//! ```text
//! extent   source   returning replica   action
//! 5        3.900    3.900               skip
//! 37       4.1050   3.1000              compare: the replica has missed a write
//! 69       3.800    3.1044              compare: it has a write that the failed primary never completed
//! 101      3.700    3.700, uncertain    compare: it has lost metadata (S23)
//! 133      freed    3.600               free, or deallocated data would reappear
//! ```
//!
//! Each run of blocks is locked exclusively while it is compared and copied, so a copy never overwrites a newer write
//! (R7). Host writes wait for the attached replica like for any other, which bounds its backlog.
//!
//! A block that no in-sync replica can provide is taken from the returning replica if that provably has the current
//! data (`standing`). Otherwise it is marked as lost there, and the resync continues (R27).
//!
//! With snapshots, step 3 applies to each delta, so a block that several views share is copied once (SNAPSHOTS H7).
//!
//! After a failure the base stays frozen and the replica out of sync. The next attempt starts at step 1.

mod compare;
pub(crate) mod progress;

use std::collections::BTreeSet;
use std::rc::Rc;

use ashlar_io::{Bug, PrimaryEpoch, World};
use ashlar_store::format::Tag;
use ashlar_store::lane::ExtentReport;
use ashlar_store::{ExtentIndex, Layer, Version};
use progress::Progress;

use crate::changes::ChangeTracker;
use crate::layout::EXTENT_BYTES;
use crate::member::{Member, Role};
use crate::membership::MembershipError;
use crate::peer::{Condition, Inventory, Peer, PeerError, ReplicaReport, Scope};
use crate::range_lock::RangeLock;
use crate::recovery::in_doubt::{as_layer_update, block_versions, contiguous_end, take_regressed};
use crate::shard::{ShardError, ShardState};
use crate::standing::Proofs;

/// A base below every real version, which forces a full comparison.
const FULL_RESYNC_BASE: Version = Version { epoch: PrimaryEpoch::ZERO, sequence: 0 };

/// Failure of a resync.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ResyncError {
    /// The replica being resynced failed.
    #[error("resync destination failed: {0}")]
    Replica(PeerError),
    /// The returning replica has committed writes that the in-sync replicas are missing, so those must have been rolled
    /// back. Neither side is modified; an operator must choose which to keep.
    #[error(
        "replica has committed writes up to {replica_version}, but the in-sync replicas end at sequence \
         {source_sequence}: their devices were restored from an older image"
    )]
    SourceRolledBack {
        /// Commit watermark of the returning replica.
        replica_version: Version,
        /// Highest sequence number on the in-sync replicas when the volume opened.
        source_sequence: u64,
    },
    /// The shard has no slot for another replica.
    #[error("shard already has the maximum number of attached replicas")]
    TooManyReplicas,
    /// No in-sync replica could provide the data.
    #[error("resync source failed: {0}")]
    Source(ShardError),
    /// The replica could not be added to the in-sync set.
    #[error("failed to add replica to the in-sync set: {0}")]
    Membership(MembershipError),
}

impl ResyncError {
    /// Returns whether a retry may succeed without intervention.
    pub(crate) fn is_transient(&self) -> bool {
        let is_permanent = match self {
            Self::Replica(error) => matches!(
                error,
                PeerError::Stopped { .. } | PeerError::Fenced { .. } | PeerError::MissingAncestor { .. }
            ),
            Self::SourceRolledBack { .. } => true,
            Self::TooManyReplicas => false,
            Self::Source(error) => matches!(
                error,
                ShardError::Demoted { .. } | ShardError::Failed { cause: PeerError::Stopped { .. }, .. }
            ),
            Self::Membership(error) => matches!(error, MembershipError::NotPrimary { .. }),
        };
        !is_permanent
    }
}

/// Returns the version up to which a replica is known to have every update (PROTOCOL R5).
fn base<W: World>(world: &W, report: &ReplicaReport) -> Version {
    if world.bug(Bug::HoleInBase) {
        return report.tail.iter().map(|record| record.version).fold(report.committed, Version::max);
    }
    match report.condition {
        // There are no gaps below the watermark, because it is sent only to replicas that received those updates.
        Condition::Intact => report.base.unwrap_or(report.committed).min(report.committed),
        // The replica may have lost updates below its watermark, so compare all extents (PROTOCOL R4).
        Condition::Incomplete | Condition::Damaged => FULL_RESYNC_BASE,
    }
}

/// Returns whether a returning replica provably has every update of the shard, and no other (PROTOCOL R39).
///
/// An epoch is used only once, so two replicas that have committed the same version have the same history. Equal
/// sequence numbers alone would not show that, because a source that was rolled back uses its numbers again.
fn is_unchanged<W: World, P: Peer<W>>(
    shard: &ShardState<W, P>,
    report: &ReplicaReport,
    inventory: Option<&Inventory>,
) -> bool {
    let newest = shard.versions.newest();
    let has_same_history = report.committed.sequence == newest.sequence
        && (newest.sequence == 0 || [newest, shard.versions.at_open().committed].contains(&report.committed));
    let has_own_updates =
        !report.tail.is_empty() || inventory.is_some_and(|inventory| !inventory.updates.is_empty());
    // A comparison is what lets the replica heal the blocks that the source has lost.
    let is_source_intact = !shard.damage.has_uncertain() && shard.lost.is_empty();
    has_same_history
        && (!has_own_updates || shard.world.bug(Bug::JoinWithOwnUpdates))
        && report.condition == Condition::Intact
        && report.extents.iter().all(|extent| !extent.is_uncertain)
        && report.base.is_none()
        && !report.is_read_only
        && is_source_intact
}

/// Notes what a returning replica has, before it receives the commit watermark and forgets its tail.
fn record_proofs<W: World, P: Peer<W>>(
    shard: &ShardState<W, P>,
    member: &Member<P>,
    report: &ReplicaReport,
    inventory: Option<&Inventory>,
) {
    let mut proofs = member.proofs.borrow_mut();
    // A shard that is new or was re-created has no base, and proves nothing. Neither does one that may be missing.
    let has_base =
        report.base.unwrap_or(report.committed).min(report.committed).epoch > FULL_RESYNC_BASE.epoch;
    let is_intact = report.condition == Condition::Intact;
    let absence = shard.group.absence(member.replica);
    let is_present = has_base && report.condition != Condition::Incomplete;
    let committed = shard.versions.at_open().committed;
    let end = contiguous_end(report);
    *proofs = Proofs {
        snapshots: if is_present { absence.snapshots } else { None },
        was_in_sync_until_open: absence.began_at_open
            && has_base
            && is_intact
            && end.sequence >= committed.sequence,
        is_volatile: member.peer.volatile(),
        // An earlier attempt may have seen more of the tail.
        regressed: std::mem::take(&mut proofs.regressed),
        ..Proofs::default()
    };
    for extent in BTreeSet::from_iter(report.tail.iter().map(|record| record.extent)) {
        let regressed = take_regressed(report, extent, committed, &mut block_versions(report, extent));
        proofs.regressed.entry(extent).or_insert(regressed);
    }
    // The tail has all of the replica's own changes only if its base is the commit watermark.
    if is_intact && report.base.is_none() {
        let layered = inventory.map(|inventory| inventory.updates.clone()).unwrap_or_default();
        proofs.uncommitted = Some(ChangeTracker::new(end, &report.tail, layered));
    }
}

/// Returns the extents that exist on both sides and have not changed above `base` on either.
fn unchanged_extents(
    base: Version,
    source: &[ExtentReport],
    destination: &[ExtentReport],
) -> BTreeSet<ExtentIndex> {
    let unchanged = |extents: &[ExtentReport]| -> BTreeSet<ExtentIndex> {
        extents.iter().filter(|extent| extent.last <= base).map(|extent| extent.index).collect()
    };
    &unchanged(source) & &unchanged(destination)
}

/// Returns the extents that may differ between source and destination. `uncommitted` are those in which the destination
/// has uncommitted updates.
fn changed_extents<W: World>(
    world: &W,
    base: Version,
    source: &[ExtentReport],
    destination: &[ExtentReport],
    uncommitted: impl Iterator<Item = ExtentIndex>,
) -> BTreeSet<ExtentIndex> {
    let above = |extents: &[ExtentReport]| -> BTreeSet<ExtentIndex> {
        extents.iter().filter(|extent| extent.last > base).map(|extent| extent.index).collect()
    };
    let mut changed = above(source);
    if world.bug(Bug::CompareOneSide) {
        return changed;
    }
    changed.extend(above(destination));
    changed.extend(uncommitted);
    let indices = |extents: &[ExtentReport]| -> BTreeSet<ExtentIndex> {
        extents.iter().map(|extent| extent.index).collect()
    };
    let on_source = indices(source);
    let on_destination = indices(destination);
    if world.bug(Bug::KeepFreedExtents) {
        changed.retain(|extent| on_source.contains(extent));
        changed.extend(on_source.difference(&on_destination));
    } else {
        changed.extend(on_source.symmetric_difference(&on_destination));
    }
    changed
}

/// Resyncs `member` for one shard. On success its role is `Joining`.
pub(crate) async fn resync<W: World, P: Peer<W>>(
    shard: &Rc<ShardState<W, P>>,
    member: &Rc<Member<P>>,
    progress: &Progress,
) -> Result<(), ResyncError> {
    if member.role() == Role::Out {
        // Drain only a detached replica. One that stayed attached has no stale requests and may never be idle.
        member.drained().await;
        // A member that has lost its slot receives no writes, whatever its role.
        if shard.members.get(member.replica).is_none_or(|current| !Rc::ptr_eq(&current, member)) {
            return Err(ResyncError::Replica(PeerError::Detached));
        }
        member.is_compared.set(false);
        member.is_ahead.set(false);
        member.set_role(Role::Returning);
    }
    let was_full = matches!(member.failure.take(), Some(PeerError::NoSpace { .. }));
    let lock = shard.watch_lock();
    let destination = shard.initial_report(member, &lock).await.map_err(ResyncError::Replica)?;
    let inventory = shard.full_inventory(member, &lock).await.map_err(ResyncError::Replica)?;
    let committed = destination.committed;
    let source_sequence = shard.versions.at_open().sequence;
    if committed.epoch < shard.versions.newest().epoch && committed.sequence > source_sequence {
        return Err(ResyncError::SourceRolledBack { replica_version: committed, source_sequence });
    }
    if is_unchanged(shard, &destination, inventory.as_ref()) {
        progress.skip_shard(shard.present.bytes());
        return join_unchanged(shard, member, &lock, committed).await;
    }
    shard.wait_for_tracking().await;
    let base = base(&shard.world, &destination);
    assert!(
        base <= committed,
        "updates above the commit watermark may have gaps, so they are not in the base"
    );
    record_proofs(shard, member, &destination, inventory.as_ref());
    member.has_frozen_base.set(true);
    if !shard.world.bug(Bug::BaseDuringResync) {
        shard.call(member, &lock, member.peer.set_base(Some(base))).await.map_err(ResyncError::Replica)?;
    }
    drop(lock);
    if was_full {
        // The replica may have missed the deletion of a snapshot.
        shard.reclaim(member).await.map_err(ResyncError::Source)?;
    }
    if member.role() == Role::Returning {
        member.set_role(Role::Attached);
    }
    shard.wait_complete().await;
    // Any in-sync set change demotes a joining replica to attached, but it has missed no write. The frozen base shows
    // that the shard has not been replaced by an empty one since.
    if member.is_compared.get() && destination.base.is_some() {
        progress.skip_shard(shard.present.bytes());
    } else if !shard.world.bug(Bug::TrustReturnedInstance) {
        member.is_compared.set(false);
        compare_changes(shard, member, base, &destination, inventory, progress).await?;
    }
    join(shard, member, base).await
}

/// Compares every extent that may differ between the in-sync replicas and `member`, which has reported `destination`
/// and `inventory`, and copies the differences.
async fn compare_changes<W: World, P: Peer<W>>(
    shard: &Rc<ShardState<W, P>>,
    member: &Rc<Member<P>>,
    base: Version,
    destination: &ReplicaReport,
    inventory: Option<Inventory>,
    progress: &Progress,
) -> Result<(), ResyncError> {
    let layered = inventory.map(|inventory| inventory.updates).unwrap_or_default();
    let plain = destination.tail.iter().filter_map(as_layer_update);
    let uncommitted =
        Vec::from_iter(plain.map(|update| update.tag).chain(layered.iter().map(|update| update.tag)));
    let changed = find_changes(shard, member, base, destination, &uncommitted).await?;
    progress.add_shard(changed.len() as u64 * EXTENT_BYTES, shard.present.bytes());
    tracing::debug!(
        shard = %shard.id, replica = %member.replica, %base, extents = changed.len(), "starting resync"
    );
    for extent in changed {
        compare::resync_extent(shard, member, extent, progress).await?;
    }
    Ok(())
}

/// An extent to compare.
struct ChangedExtent {
    /// A layer of its delta.
    layer: Layer,
    index: ExtentIndex,
    /// Whether either side has uncertain blocks, which may differ in ways that no version shows (PROTOCOL S23).
    is_uncertain: bool,
}

/// Returns the extents to compare. Those that the source does not have come first, because the copies may need their
/// space.
async fn find_changes<W: World, P: Peer<W>>(
    shard: &Rc<ShardState<W, P>>,
    member: &Member<P>,
    base: Version,
    destination: &ReplicaReport,
    uncommitted: &[Tag],
) -> Result<Vec<ChangedExtent>, ResyncError> {
    // One lock for all listings, so that reclamation moves no block from one listed delta to another (SNAPSHOTS H8).
    let lock = shard.watch_lock();
    let is_plain = shard.is_plain();
    let mut deltas = shard.group.history.deltas();
    if shard.world.bug(Bug::ResyncHeadOnly) {
        deltas.drain(..deltas.len().saturating_sub(1));
    }
    debug_assert_ne!(member.role(), Role::Returning, "a replica is attached before its changes are listed");
    // A replica that is new, was re-created or is not intact proves nothing about earlier versions.
    let has_base = base.epoch > FULL_RESYNC_BASE.epoch;
    let is_damaged = |extent: &ExtentReport| shard.damage.is_uncertain(extent.index);
    let mut freed = Vec::new();
    let mut kept = Vec::new();
    for delta in deltas {
        let list = async |member: &Member<P>| {
            if is_plain {
                shard.report(member, &lock).await.map(|report| report.extents)
            } else {
                shard.inventory(member, &lock, Scope::Delta(delta)).await.map(|inventory| inventory.extents)
            }
        };
        let source = shard.query(list).await.map_err(ResyncError::Source)?;
        let found = if is_plain {
            destination.extents.clone()
        } else {
            list(member).await.map_err(ResyncError::Replica)?
        };
        let uncommitted = uncommitted.iter().filter(|tag| delta.contains(tag.layer)).map(|tag| tag.index);
        let mut unchanged = unchanged_extents(base, &source, &found);
        // A damaged source also lists holes. They are holes indeed if a replica with all its updates has nothing there.
        let holes = source.iter().filter(|extent| {
            is_damaged(extent)
                && has_base
                && extent.last <= base
                && found.iter().all(|other| other.index != extent.index)
        });
        unchanged.extend(holes.map(|extent| extent.index));
        for extent in uncommitted.clone() {
            unchanged.remove(&extent);
        }
        let mut proofs = member.proofs.borrow_mut();
        proofs.unchanged.extend(unchanged.into_iter().map(|extent| (delta, extent)));
        if has_base && proofs.uncommitted.is_some() {
            let end = contiguous_end(destination);
            let received = source.iter().filter(|extent| extent.last <= end);
            proofs.received.extend(received.map(|extent| (delta, extent.index)));
        }
        let on_source = BTreeSet::from_iter(source.iter().map(|extent| extent.index));
        let mut changed = changed_extents(&shard.world, base, &source, &found, uncommitted);
        // Either side may have what the other has lost (PROTOCOL S23).
        let uncertain = source.iter().chain(&found).filter(|extent| extent.is_uncertain);
        let uncertain = BTreeSet::from_iter(uncertain.map(|extent| extent.index));
        changed.extend(&uncertain);
        for index in changed {
            let is_kept = if is_plain { shard.present.contains(index) } else { on_source.contains(&index) };
            let extent =
                ChangedExtent { layer: delta.last(), index, is_uncertain: uncertain.contains(&index) };
            if is_kept {
                kept.push(extent);
            } else {
                freed.push(extent);
            }
        }
    }
    freed.append(&mut kept);
    Ok(freed)
}

/// Marks a resynced replica as joining, after which only a membership change can drop it (PROTOCOL R2).
async fn join<W: World, P: Peer<W>>(
    shard: &Rc<ShardState<W, P>>,
    member: &Rc<Member<P>>,
    base: Version,
) -> Result<(), ResyncError> {
    check_attached(member)?;
    member.is_compared.set(true);
    member.proofs.take();
    member.set_role(Role::Joining);
    // Make all updates so far durable, so that a crash after the addition leaves no gap in the replica's history.
    shard.wait_complete().await;
    shard.flush().await.map_err(ResyncError::Source)?;
    member.peer.set_committed(shard.versions.committed());
    let lock = shard.watch_lock();
    // No copy may stay in doubt. Recovery would undo a mark, because the data matches its previous checksum (PROTOCOL
    // R27), and snapshots were sealed without this replica (SNAPSHOTS H7).
    shard.call(member, &lock, member.peer.settle()).await.map_err(ResyncError::Replica)?;
    let base = if shard.world.bug(Bug::BaseDuringResync) { None } else { Some(base) };
    shard.call(member, &lock, member.peer.set_base(base)).await.map_err(ResyncError::Replica)
}

/// Marks a replica as joining that [`is_unchanged`] has just found current, and whose watermark is `committed`. It gets
/// every later write, so its base need not be frozen.
async fn join_unchanged<W: World, P: Peer<W>>(
    shard: &Rc<ShardState<W, P>>,
    member: &Rc<Member<P>>,
    lock: &RangeLock,
    committed: Version,
) -> Result<(), ResyncError> {
    if member.role() == Role::Returning {
        member.set_role(Role::Attached);
    }
    check_attached(member)?;
    member.is_compared.set(true);
    member.proofs.take();
    member.set_role(Role::Joining);
    // With equal watermarks, the next takeover has nothing to write, and a new replica can prove that it is empty.
    let watermark = shard.versions.committed().max(shard.versions.at_open().committed);
    if watermark > committed {
        member.peer.set_committed(watermark);
    }
    if shard.is_plain() {
        return Ok(());
    }
    // Snapshots may have been sealed without this replica (SNAPSHOTS H7).
    shard.call(member, lock, member.peer.settle()).await.map_err(ResyncError::Replica)
}

/// Makes the base track the commit watermark again, after the replica was added to the in-sync set (PROTOCOL R5).
pub(crate) async fn unfreeze_base<W: World, P: Peer<W>>(
    shard: &Rc<ShardState<W, P>>,
    member: &Rc<Member<P>>,
) -> Result<(), ResyncError> {
    if !member.has_frozen_base.get() {
        return Ok(());
    }
    member.peer.set_committed(shard.versions.committed());
    let lock = shard.watch_lock();
    shard.call(member, &lock, member.peer.set_base(None)).await.map_err(ResyncError::Replica)
}

/// Returns the replica's last error if it has been detached.
fn check_attached<P>(member: &Member<P>) -> Result<(), ResyncError> {
    if member.role().receives_writes() {
        return Ok(());
    }
    Err(ResyncError::Replica(member.failure.borrow().clone().unwrap_or(PeerError::Detached)))
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod tracking_tests;
