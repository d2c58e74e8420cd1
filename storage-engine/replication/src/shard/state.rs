//! A shard's parts, its range locks and its demotion. The other modules add the operations that combine them.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use ashlar_io::{PrimaryEpoch, World};
use ashlar_store::{Blocks, Checksummer, ExtentId, ExtentIndex, ShardId, Version};

use super::error::ShardError;
use super::group::ShardGroup;
use super::parts::damage::Damage;
use super::parts::flush_progress::FlushProgress;
use super::parts::head::ShardHead;
use super::parts::lost_blocks::LostBlocks;
use super::parts::members::Members;
use super::parts::presence::PresentExtents;
use super::parts::tracking::TrackingState;
use super::parts::versions::Versions;
use crate::in_sync_set::{FailureSink, SetListener};
use crate::layout::Layout;
use crate::peer::{Peer, PeerError};
use crate::range_lock::{LockMode, LockRange, RangeLock};
use crate::slots::GroupSlot;
use crate::status::Counters;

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
    pub(super) layout: Layout,
    pub(crate) group: Rc<ShardGroup<W, P>>,
    pub(super) slot: GroupSlot,
    pub(crate) failures: Rc<dyn FailureSink>,
    /// The epoch of the primary that replaced this one, once known.
    demoted_by: Cell<Option<PrimaryEpoch>>,
    pub(crate) members: Members<P>,
    /// Set if a member was read-only when the shard opened, until an update finds one that is not.
    pub(super) may_be_read_only: Cell<bool>,
    /// Whether a task is asking the read-only members if they still are.
    pub(super) is_querying_access: Cell<bool>,
    pub(crate) versions: Versions,
    pub(crate) present: PresentExtents,
    pub(super) head: ShardHead,
    pub(super) flush: FlushProgress,
    pub(crate) tracking: TrackingState,
    pub(crate) damage: Damage,
    pub(crate) lost: LostBlocks,
    /// Keeps the listener alive, because the segment holds only a weak reference.
    listener: RefCell<Option<Rc<dyn SetListener>>>,
}

impl<W: World, P> ShardState<W, P> {
    /// Returns the epoch of the primary that replaced this one, if known.
    #[inline]
    pub(super) fn demoted_by(&self) -> Option<PrimaryEpoch> {
        self.demoted_by.get()
    }
}

impl<W: World, P> std::fmt::Debug for ShardState<W, P> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shard")
            .field("id", &self.id)
            .field("versions", &self.versions)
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
        epoch: PrimaryEpoch,
    ) -> Rc<Self> {
        let mut shards = group.shards.borrow_mut();
        let shard = Rc::new(Self {
            world: group.world.clone(),
            id,
            checksummer: Checksummer::new(ExtentId { segment: id.segment, index: ExtentIndex(0) }),
            layout,
            group: Rc::clone(group),
            slot: GroupSlot(shards.len() as u32),
            failures,
            demoted_by: Cell::new(None),
            members: Members::new(),
            may_be_read_only: Cell::new(false),
            is_querying_access: Cell::new(false),
            versions: Versions::new(epoch),
            present: PresentExtents::new(layout.shards()),
            head: ShardHead::new(group.history.head_scope(id.segment.index), group.history.opened_in),
            flush: FlushProgress::default(),
            tracking: TrackingState::default(),
            damage: Damage::default(),
            lost: LostBlocks::default(),
            listener: RefCell::default(),
        });
        shards.push(Rc::downgrade(&shard));
        shard
    }

    pub(crate) fn set_listener(&self, listener: Rc<dyn SetListener>) {
        *self.listener.borrow_mut() = Some(listener);
    }

    /// Records that some view may have data in an extent.
    #[inline]
    pub(crate) fn mark_present(&self, extent: ExtentIndex) {
        self.present.insert(extent, &self.group.allocation.borrow());
    }

    /// Records that another primary took over under `epoch`, and wakes all pending requests so that they fail.
    pub(crate) fn demote(&self, epoch: PrimaryEpoch) {
        if self.demoted_by.get().is_none_or(|known| known < epoch) {
            tracing::debug!(shard = %self.id, %epoch, "demoted by a newer primary");
            self.demoted_by.set(Some(epoch));
        }
        self.group.is_demoted.set(true);
        self.wake_requests();
        self.versions.wake_waiters();
    }

    /// Fails if another primary has taken over.
    pub(crate) fn check_primary(&self) -> Result<(), ShardError> {
        match self.demoted_by.get() {
            Some(epoch) => Err(ShardError::Demoted { shard: self.id, epoch }),
            None => Ok(()),
        }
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
    pub(super) fn enqueue(&self, extent: ExtentIndex, blocks: Blocks, mode: LockMode) -> RangeLock {
        self.group.locks.enqueue(LockRange { shard: self.slot, extent, blocks }, mode)
    }

    /// Returns whether `lock` keeps all other requests from reading or changing the blocks.
    #[inline]
    pub(super) fn is_exclusive(&self, lock: &RangeLock, extent: ExtentIndex, blocks: Blocks) -> bool {
        lock.mode_on(LockRange { shard: self.slot, extent, blocks }) == Some(LockMode::Exclusive)
    }

    /// Returns whether `lock` keeps other requests from changing the blocks.
    pub(super) fn is_stable(&self, lock: &RangeLock, extent: ExtentIndex, blocks: Blocks) -> bool {
        let mode = lock.mode_on(LockRange { shard: self.slot, extent, blocks });
        matches!(mode, Some(LockMode::Exclusive | LockMode::Shared))
    }

    /// Returns whether an extent of the segment belongs to this shard.
    #[inline]
    pub(crate) fn owns(&self, extent: ExtentIndex) -> bool {
        extent.shard(self.layout.shards()) == self.id.index
    }

    /// Wakes the requests that are waiting for a replica, so that they notice a role change or a demotion.
    pub(super) fn wake_requests(&self) {
        self.group.locks.wake_all(self.slot);
    }

    /// Returns whether any replica that receives writes has a volatile write cache.
    pub(crate) fn volatile(&self) -> bool {
        let members = self.members.current();
        members.iter().any(|member| member.role().receives_writes() && member.peer.volatile())
    }

    /// Returns the error of a request that no replica could serve. A demotion takes precedence over `cause`, so that
    /// the host retries on the new primary.
    pub(super) fn no_replica_error(&self, cause: PeerError) -> ShardError {
        match self.check_primary() {
            Ok(()) => ShardError::Failed { shard: self.id, cause },
            Err(demoted) => demoted,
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
        self.0.versions.committed()
    }
}
