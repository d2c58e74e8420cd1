//! A shard, the unit of I/O ordering: the extents of a segment with the same index modulo the shard count.
//!
//! **A write** locks its blocks (`range_lock`), is assigned a version, and is sent to all replicas in parallel
//! (`fanout`). It completes when each replica has either accepted it or been removed by a committed membership change.
//! Once it has a version, it runs to completion even if the caller is dropped.
//!
//! **A read** goes to the nearest in-sync replica that is not overloaded, after any overlapping writes. Corrupt blocks
//! are repaired from another replica under an exclusive lock (`repair`).
//!
//! **Watermarks**: updates up to *complete* are accepted by all replicas, and updates up to *committed* are durable on
//! all replicas. The two differ only with volatile write caches (PROTOCOL S1).

mod comparison;
mod damage;
mod evidence;
mod fanout;
mod flush;
mod group;
mod inspection;
mod layers;
mod lease;
mod lost;
mod read;
mod reclaim;
mod repair;
mod request;
mod revert;
mod single_replica;
mod suspects;
mod tracking;
mod undo;
mod view_repair;
mod watchdog;
mod write;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::{Rc, Weak};

use ashlar_io::sync::Notify;
use ashlar_io::{Bug, PrimaryEpoch, World};
use ashlar_store::lane::Order;
use ashlar_store::{Blocks, Checksummer, ExtentId, ExtentIndex, Layer, ShardId, Version};

pub(crate) use fanout::Recipients;
pub use group::CoreResources;
pub(crate) use group::ShardGroup;
pub(crate) use layers::{Content, ExtentChecksums};
#[cfg(test)]
pub(crate) use lost::EVIDENCE_WAIT;
pub use lost::LOST_EXTENTS_MAX;
pub(crate) use request::Job;
pub(crate) use suspects::Coverage;
pub(crate) use undo::WhenFull;

use crate::in_sync_set::{FailureSink, RETRY_DELAY, SetListener};
use crate::layout::Layout;
use crate::member::{Member, Role};
use crate::membership::{InSyncSet, ReplicaId};
use crate::peer::{Peer, PeerError, Scope};
use crate::range_lock::{LockMode, LockRange, RangeLock};
use crate::sequence::Sequence;
use crate::slots::{GroupSlot, MEMBERS_MAX, MemberSlot};
use crate::status::Counters;

/// Failure of a shard request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ShardError {
    /// A replica has no space for the extent. The blocks are unchanged, unless that replica then failed (SNAPSHOTS H6).
    #[error("no space for extent {extent} of shard {shard}")]
    NoSpace {
        shard: ShardId,
        extent: ExtentIndex,
        /// Whether a shard move is expected to free space (PROTOCOL V6).
        is_temporary: bool,
    },
    /// No replica has valid data for these blocks (design D4).
    #[error("blocks {blocks:?} of extent {extent} of shard {shard} are lost")]
    Unrecovered {
        shard: ShardId,
        extent: ExtentIndex,
        /// Indices of the lost blocks in the extent.
        blocks: Vec<u32>,
        /// Whether a replica that is expected to return may still provide them (PROTOCOL R26).
        is_temporary: bool,
    },
    /// The last in-sync replica failed the request.
    #[error("the last replica of shard {shard} failed: {cause}")]
    Failed {
        shard: ShardId,
        /// The replica's error.
        cause: PeerError,
    },
    /// The comparison of a compare-and-write failed.
    #[error("miscompare at block {block} of extent {extent}")]
    Miscompare {
        extent: ExtentIndex,
        /// The first block that differs.
        block: u32,
    },
    /// Another primary has taken over. In-flight writes may or may not have been applied.
    #[error("no longer the primary of shard {shard}: the volume is now at primary epoch {epoch}")]
    Demoted {
        shard: ShardId,
        /// The current primary epoch.
        epoch: PrimaryEpoch,
    },
    /// The volume is being reverted, or it was deleted and only its snapshots remain.
    #[error("shard {shard} cannot serve hosts: its volume was deleted and has only snapshots")]
    NoHead { shard: ShardId },
    /// The request does not fit in one buffer.
    #[error("request of {blocks} blocks exceeds the maximum buffer size")]
    TooLarge {
        /// Number of blocks requested.
        blocks: u32,
    },
}

/// A handle to an open shard. Clones refer to the same shard.
#[derive(Debug)]
pub struct Shard<W: World, P>(pub(crate) Rc<ShardState<W, P>>);

impl<W: World, P> Clone for Shard<W, P> {
    fn clone(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}

/// State shared by all handles to a [`Shard`].
pub(crate) struct ShardState<W: World, P> {
    pub(crate) world: W,
    pub(crate) id: ShardId,
    /// Computes checksums in the segment.
    pub(crate) checksummer: Checksummer,
    layout: Layout,
    pub(crate) group: Rc<ShardGroup<W, P>>,
    slot: GroupSlot,
    pub(crate) members: RefCell<Vec<Rc<Member<P>>>>,
    pub(crate) failures: Rc<dyn FailureSink>,
    pub(crate) sequence: RefCell<Sequence>,
    /// Highest sequence number on any in-sync replica when the shard opened.
    pub(crate) sequence_at_open: Cell<u64>,
    /// The epoch of the primary that replaced this one, once known.
    demoted_by: Cell<Option<PrimaryEpoch>>,
    /// Notified when the *complete* watermark advances.
    pub(crate) completed: Notify,
    pub(crate) committed: Cell<Version>,
    /// Version of the last equalizing write, or `None` during recovery. The commit watermark must not advance until
    /// this version is durable, or it would pass blocks that are still in doubt (PROTOCOL R8).
    pub(crate) recovery_end: Cell<Option<Version>>,
    pub(crate) order: Cell<Order>,
    mode: single_replica::ModeState,
    tracking: tracking::TrackingState,
    flush: flush::FlushState,
    /// What hosts read and write, or `None` if the volume has no head. Derived from the group's history.
    head: RefCell<Option<Scope>>,
    /// The newest snapshot that has been sealed since the shard opened (SNAPSHOTS H9).
    sealed: Cell<Option<Layer>>,
    /// Whether any view may have data in each extent, even if inherited (SNAPSHOTS H4). Indexed by the extent's
    /// position in the shard.
    pub(crate) present: RefCell<Vec<bool>>,
    /// Number of updates that were rolled back.
    rollbacks: Cell<u64>,
    next_reader: Cell<usize>,
    /// The extents in which an in-sync replica had uncertain blocks when the shard opened (PROTOCOL S23).
    pub(crate) damaged: RefCell<BTreeSet<ExtentIndex>>,
    /// Blocks that may differ between replicas after a crash (PROTOCOL S2).
    pub(crate) suspects: suspects::Suspects,
    lost: lost::LostBlocks,
    /// Extents whose checksums are being restored on some member.
    restoring: RefCell<Vec<ExtentIndex>>,
    /// Keeps the listener alive, because the segment holds only a weak reference.
    listener: RefCell<Option<Rc<dyn SetListener>>>,
}

impl<W: World, P> std::fmt::Debug for ShardState<W, P> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shard")
            .field("id", &self.id)
            .field("sequence", &self.sequence.borrow())
            .field("committed", &self.committed.get())
            .finish_non_exhaustive()
    }
}

impl<W: World, P: Peer<W>> ShardState<W, P> {
    /// Creates a shard that has not been recovered yet (see [`crate::recovery`]).
    pub(crate) fn new(
        group: &Rc<ShardGroup<W, P>>,
        id: ShardId,
        layout: Layout,
        failures: Rc<dyn FailureSink>,
        sequence: Sequence,
    ) -> Rc<Self> {
        let mut shards = group.shards.borrow_mut();
        let shard = Rc::new(Self {
            world: group.world.clone(),
            id,
            checksummer: Checksummer::accelerated::<W>(ExtentId {
                segment: id.segment,
                index: ExtentIndex(0),
            }),
            layout,
            group: Rc::clone(group),
            slot: GroupSlot(shards.len() as u32),
            members: RefCell::default(),
            failures,
            sequence: RefCell::new(sequence),
            sequence_at_open: Cell::new(0),
            demoted_by: Cell::new(None),
            completed: Notify::new(),
            committed: Cell::new(Version::ZERO),
            recovery_end: Cell::new(None),
            // Use the safe order until every replica's single-replica marker is known.
            order: Cell::new(Order::RecordFirst),
            mode: single_replica::ModeState::default(),
            tracking: tracking::TrackingState::default(),
            flush: flush::FlushState::default(),
            head: RefCell::new(group.history.head_scope(id.segment.index)),
            sealed: Cell::new(None),
            present: RefCell::default(),
            rollbacks: Cell::new(0),
            next_reader: Cell::new(0),
            damaged: RefCell::default(),
            suspects: suspects::Suspects::default(),
            lost: lost::LostBlocks::default(),
            restoring: RefCell::default(),
            listener: RefCell::default(),
        });
        shards.push(Rc::downgrade(&shard));
        shard
    }

    pub(crate) fn set_listener(&self, listener: Rc<dyn SetListener>) {
        *self.listener.borrow_mut() = Some(listener);
    }

    pub(crate) async fn lock(
        self: &Rc<Self>,
        extent: ExtentIndex,
        blocks: Blocks,
        mode: LockMode,
    ) -> RangeLock {
        let lock = self.enqueue(extent, blocks, mode);
        lock.granted().await;
        lock
    }

    /// Returns a lock for requests that need no blocks to stay unchanged. It excludes nothing, but lets the watchdog
    /// time the requests and [`Self::drain_requests`] wait for them.
    pub(crate) fn watch_lock(&self) -> RangeLock {
        self.enqueue(ExtentIndex(0), Blocks::ALL, LockMode::Optimistic)
    }

    /// Requests a range lock without waiting for it.
    #[inline]
    fn enqueue(&self, extent: ExtentIndex, blocks: Blocks, mode: LockMode) -> RangeLock {
        self.group.locks.enqueue(LockRange { shard: self.slot, extent, blocks }, mode)
    }

    /// Returns whether `lock` keeps all other requests from reading or changing the blocks.
    #[inline]
    fn is_exclusive(&self, lock: &RangeLock, extent: ExtentIndex, blocks: Blocks) -> bool {
        lock.mode_on(LockRange { shard: self.slot, extent, blocks }) == Some(LockMode::Exclusive)
    }

    /// Returns whether `lock` keeps other requests from changing the blocks.
    fn is_stable(&self, lock: &RangeLock, extent: ExtentIndex, blocks: Blocks) -> bool {
        let mode = lock.mode_on(LockRange { shard: self.slot, extent, blocks });
        matches!(mode, Some(LockMode::Exclusive | LockMode::Shared))
    }

    /// Returns whether an extent of the segment belongs to this shard.
    #[inline]
    pub(crate) fn owns(&self, extent: ExtentIndex) -> bool {
        extent.shard(self.layout.shards()) == self.id.index
    }

    /// Wakes the requests that are waiting for a replica, so that they notice a role change or a demotion.
    fn wake_requests(&self) {
        self.group.locks.wake_all(self.slot);
    }

    /// Returns the position of an extent within the shard.
    pub(crate) fn extent_slot(&self, extent: ExtentIndex) -> usize {
        (extent.0 / self.layout.shards()) as usize
    }

    /// Adds `replica` as a member, reusing its previous slot if it has one. Returns `None` if all slots are in use.
    pub(crate) fn add_member(&self, replica: ReplicaId, peer: Rc<P>, role: Role) -> Option<Rc<Member<P>>> {
        let mut members = self.members.borrow_mut();
        let existing = members.iter().position(|member| member.replica == replica);
        let free = MemberSlot::all().find(|slot| members.iter().all(|member| member.slot != *slot));
        let (index, slot) = match (existing, free) {
            (Some(index), _) => (index, members[index].slot),
            (None, Some(slot)) => (members.len(), slot),
            (None, None) => {
                let index = members.iter().position(|member| member.role() == Role::Out)?;
                (index, members[index].slot)
            }
        };
        let location = peer.location();
        let member = Member::new(replica, peer, location, slot, role);
        match members.get_mut(index) {
            Some(replaced) => {
                assert!(!replaced.role().receives_writes(), "a member is detached before it is replaced");
                *replaced = Rc::clone(&member);
            }
            None => members.push(Rc::clone(&member)),
        }
        assert!(members.len() <= MEMBERS_MAX, "a fanout has room for every member");
        self.group.core.read_queues.assign(&members);
        Some(member)
    }

    /// Drops a replica that has left the in-sync set. Its in-flight updates finish in the background.
    pub(crate) fn detach(&self, replica: ReplicaId) {
        let Some(member) = self.member(replica) else { return };
        assert!(!member.role().is_required(), "a replica leaves the in-sync set before it is dropped");
        member.set_role(Role::Out);
        self.members.borrow_mut().retain(|other| !Rc::ptr_eq(other, &member));
        self.wake_requests();
    }

    pub(crate) fn member(&self, replica: ReplicaId) -> Option<Rc<Member<P>>> {
        self.members.borrow().iter().find(|member| member.replica == replica).cloned()
    }

    pub(crate) fn in_sync(&self) -> Vec<Rc<Member<P>>> {
        self.with_role(Role::InSync)
    }

    fn with_role(&self, role: Role) -> Vec<Rc<Member<P>>> {
        self.members.borrow().iter().filter(|member| member.role() == role).cloned().collect()
    }

    /// Returns whether any replica that receives writes has a volatile write cache.
    pub(crate) fn volatile(&self) -> bool {
        let members = self.members.borrow();
        members.iter().any(|member| member.role().receives_writes() && member.peer.volatile())
    }

    /// Handles an error or timeout from a replica.
    pub(crate) fn member_failed(&self, member: &Member<P>, error: PeerError) {
        if let PeerError::Fenced { epoch } = error {
            // The replica is healthy; this primary is stale.
            self.demote(epoch);
            return;
        }
        let reason = error.to_string();
        *member.failure.borrow_mut() = Some(error);
        match member.role() {
            Role::InSync | Role::Joining => {
                if self.world.bug(Bug::DropReplicaBeforeCommit) {
                    member.set_role(Role::Out);
                    self.wake_requests();
                }
                self.failures.report_failure(member.replica, reason);
            }
            Role::Attached | Role::Returning => {
                tracing::debug!(
                    shard = %self.id, replica = %member.replica, reason,
                    "detaching out-of-sync replica after failure"
                );
                member.set_role(Role::Out);
                self.wake_requests();
            }
            Role::Out => {}
        }
    }

    /// Returns the error of a request that no replica could serve. A demotion takes precedence over `cause`, so that
    /// the host retries on the new primary.
    fn no_replica_error(&self, cause: PeerError) -> ShardError {
        match self.check_primary() {
            Ok(()) => ShardError::Failed { shard: self.id, cause },
            Err(demoted) => demoted,
        }
    }

    /// Reports the error of a request that must be retried until it succeeds or the replica is removed.
    ///
    /// # Errors
    /// Fails if the shard is demoted or the replica is the last one. Only a takeover can admit its restarted instance.
    pub(crate) async fn report_and_back_off(
        &self,
        member: &Member<P>,
        cause: PeerError,
    ) -> Result<(), ShardError> {
        if member.is_unremovable.get() {
            return Err(ShardError::Failed { shard: self.id, cause });
        }
        self.member_failed(member, cause);
        self.check_primary()?;
        self.world.sleep(RETRY_DELAY).await;
        Ok(())
    }

    /// Once a replica that is ahead (see [`Member::is_ahead`]) is in sync, requests the removal of those that are not.
    fn remove_replicas_behind(&self) {
        let (ahead, behind): (Vec<_>, Vec<_>) =
            self.in_sync().into_iter().partition(|member| member.is_ahead.get());
        if behind.is_empty() {
            for member in &ahead {
                member.is_ahead.set(false);
            }
        } else if !ahead.is_empty() {
            for member in behind {
                self.failures.report_failure(member.replica, "replica has missed an update".to_owned());
            }
        }
    }

    /// Marks `version` as complete or permanently abandoned.
    pub(crate) fn finish(self: &Rc<Self>, version: Version) {
        let advanced = self.sequence.borrow_mut().finish(version);
        if advanced.is_some() {
            self.completed.notify_all();
        }
        if self.volatile() {
            self.mark_dirty();
        } else if let Some(complete) = advanced {
            self.commit(complete);
        }
    }

    /// Advances the commit watermark. All updates up to `version` must be durable on all replicas.
    pub(crate) fn commit(&self, version: Version) {
        let is_recovered = self.recovery_end.get().is_some_and(|from| from <= version);
        if version <= self.committed.get() || !(is_recovered || self.world.bug(Bug::CommitBeforeEqual)) {
            return;
        }
        // An update that failed on the last in-sync replica is complete, but only joining replicas have it.
        let has_stopped = |member: &Rc<Member<P>>| {
            member.is_unremovable.get()
                && matches!(*member.failure.borrow(), Some(PeerError::Stopped { .. } | PeerError::Detached))
        };
        let has_diverged = |member: &Rc<Member<P>>| {
            has_stopped(member) || (member.is_ahead.get() && member.role().receives_writes())
        };
        if self.members.borrow().iter().any(has_diverged) && !self.world.bug(Bug::CommitWithoutLastReplica) {
            return;
        }
        if self.tracking.is_changing.get() {
            self.tracking.held_back.update(|held_back| held_back.max(version));
            return;
        }
        let complete = self.sequence.borrow().complete();
        assert!(version <= complete, "the commit watermark never passes an incomplete update");
        assert_eq!(version.epoch, complete.epoch, "a primary commits only watermarks of its own epoch");
        self.committed.set(version);
        for member in self.members.borrow().iter().filter(|member| member.role().receives_writes()) {
            member.peer.set_committed(version);
        }
    }

    /// Waits until all updates that already have a version are complete, or the shard is demoted.
    pub(crate) async fn wait_complete(&self) {
        let newest = self.sequence.borrow().newest();
        while self.sequence.borrow().complete() < newest && self.demoted_by.get().is_none() {
            self.completed.notified().await;
        }
    }
}

impl<W: World, P: Peer<W>> Shard<W, P> {
    pub fn id(&self) -> ShardId {
        self.0.id
    }

    /// Waits until all started updates are complete.
    pub async fn quiesce(&self) {
        self.0.wait_complete().await;
    }

    /// Returns the counters accumulated by this core's shards of the volume since they opened.
    pub fn counters(&self) -> &Counters {
        &self.0.group.counters
    }

    /// Returns the version up to which all updates are durable on all in-sync replicas.
    pub fn committed(&self) -> Version {
        self.0.committed.get()
    }
}

/// Forwards in-sync set changes to a shard. Holds a weak reference, which is upgraded to spawn tasks.
#[derive(Debug)]
pub(crate) struct Listener<W: World, P>(pub(crate) Weak<ShardState<W, P>>);

impl<W: World, P: Peer<W>> SetListener for Listener<W, P> {
    fn apply_set(&self, set: &InSyncSet) {
        let Some(shard) = self.0.upgrade() else { return };
        let members = shard.members.borrow().clone();
        for replica in &set.members {
            if members.iter().all(|member| member.replica != *replica) {
                shard
                    .failures
                    .report_failure(*replica, format!("replica is not attached to shard {}", shard.id));
            }
        }
        for member in members {
            member.is_unremovable.set(false);
            let role = match (set.contains(member.replica), member.role()) {
                (true, Role::InSync | Role::Joining) => Role::InSync,
                (true, role) => {
                    // Never trust a replica that this shard has not resynced.
                    shard.failures.report_failure(
                        member.replica,
                        format!("replica is not resynced for shard {}", shard.id),
                    );
                    role
                }
                // The replica failed on another shard. This shard is intact and keeps writing to it (PROTOCOL R4).
                (false, Role::InSync | Role::Joining) if member.failure.borrow().is_none() => Role::Attached,
                (false, Role::InSync | Role::Joining) => Role::Out,
                (false, role) => role,
            };
            member.set_role(role);
            assert!(
                role != Role::InSync || set.contains(member.replica),
                "only members of the committed set serve reads"
            );
        }
        shard.remove_replicas_behind();
        shard.wake_requests();
        shard.update_mode();
        shard.update_tracking();
    }

    fn demote(&self, epoch: PrimaryEpoch) {
        if let Some(shard) = self.0.upgrade() {
            shard.demote(epoch);
        }
    }

    fn removal_rejected(&self, replica: ReplicaId) {
        let Some(shard) = self.0.upgrade() else { return };
        if let Some(member) = shard.member(replica) {
            member.is_unremovable.set(true);
            shard.wake_requests();
        }
    }
}

#[cfg(test)]
mod tests;
