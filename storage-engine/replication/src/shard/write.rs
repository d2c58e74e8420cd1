//! Orders the updates of a shard (writes, zeroing and deallocation) and applies each to all replicas.
//!
//! 1. Lock the blocks exclusively. Devices reorder concurrent writes, so overlapping ones could otherwise end in a
//!    different order on each replica. Reads wait too, because a failover can still undo the update (design D2).
//! 2. Assign the next version, by which recovery finds the newest data.
//! 3. Send the update to all replicas, and wait until each has accepted it or has left the in-sync set (`fanout`). Any
//!    in-sync replica can then serve the blocks alone.
//!
//! An update that has a version cannot simply be abandoned, because some replicas may have applied it. Suppose that a
//! write is the first to its extent, and replica b is full:
//!
//! ```text
//! version   update          replica a   replica b
//! 3.1042    write block 7   applied     no space
//! 3.1042    no-op                       applied     a gap in b's sequence would look like a truncated journal
//! 3.1043    zero block 7    applied     applied     both read as zeroes again, as before the write
//! 3.1044    free extent     applied     applied     only if the extent has no other data
//! ```
//!
//! This rollback runs in its own task and keeps the lock until the blocks are restored, so no read sees the failed
//! write, and the host gets the error only afterward. With snapshots, zeroes would hide inherited data, so the blocks
//! are copied from the full replica instead (`undo`). A demoted primary rolls nothing back: its successor resolves the
//! update like one that a crash has interrupted.
//!
//! Repairs and resync copies go to a single replica. They reuse the newest version, because a new sequence number would
//! be a gap on all the others (PROTOCOL S3).
//!
//! `docs/design/walkthroughs/write.md` follows a write from the host to the devices.

use std::rc::Rc;

use ashlar_io::trace::Stage;
use ashlar_io::{BLOCK_BYTES, Buffer, Bug, World};
use ashlar_store::lane::{Origin, ReadData};
use ashlar_store::{Blocks, ExtentIndex, Version};

use super::error::ShardError;
use super::fanout::{Fanout, FanoutOutcome, Recipients};
use super::request::{Job, Requests};
use super::state::{Shard, ShardState};
use super::undo::WhenFull;
use crate::history::DeltaExtent;
use crate::layout::ByteRange;
use crate::member::Member;
use crate::peer::{Checksums, DataOf, Peer, PeerError, Update, UpdateKind};
use crate::range_lock::{LockMode, RangeLock};
use crate::slots::MemberSet;
use crate::trace::Traced;

/// An update that all replicas have accepted.
pub(crate) struct CompletedUpdate {
    pub(crate) lock: RangeLock,
    /// Trace state, if the update is sampled.
    pub(crate) traced: Option<Traced>,
}

impl<W: World, P: Peer<W>> ShardState<W, P> {
    /// Assigns the next version to `kind`, and sends it. `lock` must be exclusive.
    #[inline(always)]
    fn start_update(
        self: &Rc<Self>,
        lock: RangeLock,
        extent: DeltaExtent,
        kind: UpdateKind<DataOf<W>>,
        origin: Origin,
        traced: &mut Option<Traced>,
    ) -> Fanout<'_, W, P> {
        let DeltaExtent { delta, index: extent } = extent;
        debug_assert!(self.demoted_by().is_none(), "a demoted primary starts no update");
        let version = self.versions.assign();
        // An update is large, so it is moved to its final place before anything borrows it.
        let requests = self.share(Job::Update(Update { extent, delta, version, origin, kind }));
        let update = requests.job.replicated().expect("the update has the shard's next version");
        if let UpdateKind::Write { .. } = &update.kind {
            self.mark_present(extent);
        }
        // The repair of an older snapshot leaves the head as it is.
        if let Some(blocks) = update.kind.blocks()
            && delta.is_none_or(|delta| delta.last() >= self.group.history.opened_in)
        {
            self.damage.mark_seen(extent, blocks);
        }
        lock.invalidate_readers();
        *traced = Traced::begin(&self.world, &self.id, update);
        Fanout::start(self, lock, requests, Recipients::All)
    }

    /// Returns the error of an update once its blocks are restored.
    async fn wait_for_rollback(
        self: &Rc<Self>,
        extent: ExtentIndex,
        blocks: Blocks,
        error: ShardError,
    ) -> ShardError {
        let _rolled_back = self.lock(extent, blocks, LockMode::Shared).await;
        // A demoted primary cannot roll back, so the outcome is unknown.
        match self.check_primary() {
            Ok(()) => error,
            Err(demoted) => demoted,
        }
    }

    /// Applies `kind` to all replicas under the next version. `lock` must be exclusive.
    pub(crate) async fn replicate(
        self: &Rc<Self>,
        lock: RangeLock,
        extent: DeltaExtent,
        kind: UpdateKind<DataOf<W>>,
    ) -> Result<CompletedUpdate, ShardError> {
        self.replicate_as(Origin::Shard, lock, extent, kind).await
    }

    /// Like [`Self::replicate`], with either origin of replicated updates.
    pub(super) async fn replicate_as(
        self: &Rc<Self>,
        origin: Origin,
        lock: RangeLock,
        extent: DeltaExtent,
        kind: UpdateKind<DataOf<W>>,
    ) -> Result<CompletedUpdate, ShardError> {
        self.check_primary()?;
        self.check_writable()?;
        // Snapshots and ancestors keep their data in the extent (SNAPSHOTS H4).
        let frees = matches!(kind, UpdateKind::Free) && !self.inherits(extent);
        let blocks = lock.blocks();
        let mut traced = None;
        let outcome = self.start_update(lock, extent, kind, origin, &mut traced).await;
        let lock = match outcome {
            FanoutOutcome::Completed(lock) => lock,
            FanoutOutcome::Failed(_, error) => return Err(error),
            FanoutOutcome::RollingBack(error) => {
                return Err(self.wait_for_rollback(extent.index, blocks, error).await);
            }
        };
        if frees {
            self.present.remove(extent.index, &self.group.allocation.borrow());
        }
        if let Some(traced) = &traced {
            traced.end(&self.world, Stage::Shard);
        }
        Ok(CompletedUpdate { lock, traced })
    }

    /// Like [`Self::in_head`], after any cut that is in progress.
    pub(super) async fn writable_head(&self, extent: ExtentIndex) -> Result<DeltaExtent, ShardError> {
        self.wait_for_cut().await;
        self.in_head(extent)
    }

    /// Applies a repair or resync update to one replica. Reuses the newest version instead of consuming a sequence
    /// number (PROTOCOL S3). `lock` must be exclusive.
    pub(crate) async fn apply_to_one(
        self: &Rc<Self>,
        lock: &RangeLock,
        member: &Rc<Member<P>>,
        extent: DeltaExtent,
        kind: UpdateKind<DataOf<W>>,
    ) -> Result<(), ShardError> {
        let DeltaExtent { delta, index: extent } = extent;
        // Unlike a host's write, a repair is not retried, so it must not fail because of an outdated answer.
        if member.is_read_only.get() && Box::pin(self.is_still_read_only(member)).await {
            return Err(ShardError::ReadOnly { shard: self.id });
        }
        let newest = self.versions.newest();
        let version = if self.world.bug(Bug::AdoptWithoutVersion) { Version::ZERO } else { newest };
        debug_assert!(
            version >= self.versions.committed(),
            "a copy is no older than the updates that it contains"
        );
        let update = Update { extent, delta, version, origin: self.copy_origin(), kind };
        let recipient = Recipients::One(Rc::clone(member));
        Fanout::start(self, lock.share(), self.share(Job::Update(update)), recipient).await.into_result()
    }

    /// Only a volatile cache can have lost an acknowledged write, which the recovery must then restore.
    fn copy_origin(&self) -> Origin {
        if self.versions.is_recovering() && self.volatile() { Origin::Equalization } else { Origin::Copy }
    }

    /// Builds a write update, computing its checksums.
    #[inline(always)]
    pub(crate) fn write_update(
        &self,
        extent: ExtentIndex,
        blocks: Blocks,
        data: DataOf<W>,
    ) -> UpdateKind<DataOf<W>> {
        debug_assert_eq!(
            data.len(),
            blocks.count() as usize * BLOCK_BYTES,
            "a write has data for each block"
        );
        let mut checksums = Checksums::new();
        for checksum in self.checksummer.for_extent(extent).checksums(blocks.first(), &data) {
            checksums.push(checksum);
        }
        UpdateKind::Write { blocks, checksums, data }
    }

    /// Rolls back a failed update: fills its sequence number with a no-op where it is missing, then restores the
    /// blocks.
    ///
    /// Without a delta, a replica runs out of space only for an unallocated extent, so the blocks previously read as
    /// zeroes on all replicas and can be restored by zeroing. A delta is restored by copying, and before the no-op: the
    /// copies may leave no version, so a replica that misses them must not get a watermark above the update (SNAPSHOTS
    /// H6).
    pub(super) async fn roll_back(
        self: Rc<Self>,
        lock: RangeLock,
        failed: Rc<Requests<W, P>>,
        accepted: MemberSet,
        without_space: MemberSet,
    ) {
        let update = failed.job.replicated().expect("only replicated updates are rolled back");
        let Update { extent, delta, version, .. } = *update;
        assert!(version > self.versions.complete(), "a failed update is incomplete until its rollback");
        debug_assert!(
            (accepted & without_space).is_empty(),
            "a replica that had no space has not applied it"
        );
        let restored = DeltaExtent { delta, index: extent };
        let is_zeroed = delta.is_none() || self.world.bug(Bug::UndoByZeroing);
        let unchanged =
            self.members.current().iter().find(|member| without_space.contains(member.slot)).cloned();
        // During recovery the replicas differed before the update, so it selects the source itself.
        if !is_zeroed
            && !self.versions.is_recovering()
            && let Some(source) = unchanged
        {
            let _best_effort = Box::pin(self.converge(&lock, restored, source, WhenFull::Remove)).await;
        }
        let lock = if self.world.bug(Bug::LeaveSequenceUnfilled) {
            self.finish(version);
            lock
        } else {
            let empty =
                Update { extent, delta: None, version, origin: Origin::Shard, kind: UpdateKind::Empty };
            let recipients =
                Recipients::Some(if without_space.is_empty() { !accepted } else { without_space });
            match Fanout::start(&self, lock, self.share(Job::Update(empty)), recipients).await {
                FanoutOutcome::Completed(lock) => lock,
                // The full replica may have been removed. The others still need the rollback.
                FanoutOutcome::Failed(lock, _) if !without_space.is_empty() => lock,
                // The last replica failed even the no-op.
                FanoutOutcome::Failed(..) => return,
                FanoutOutcome::RollingBack(_) => unreachable!("a no-op is never rolled back"),
            }
        };
        // The in-sync replica works again, so those that are ahead of it can be resynced, which releases the watermark.
        let members = self.members.all();
        for member in members.iter().filter(|member| member.is_ahead.get()) {
            self.member_failed(member, PeerError::Detached);
        }
        let UpdateKind::Write { blocks, .. } = &update.kind else { return };
        // `replicate` handles its own failures.
        if !without_space.is_empty()
            && is_zeroed
            && self.replicate(lock, restored, UpdateKind::Zero(*blocks)).await.is_ok()
        {
            self.free_if_zero(extent).await;
        }
    }

    /// Frees an extent that contains no data after a rollback.
    async fn free_if_zero(self: &Rc<Self>, extent: ExtentIndex) {
        let lock = self.lock(extent, Blocks::ALL, LockMode::Exclusive).await;
        let plain = DeltaExtent { delta: None, index: extent };
        for member in self.members.in_sync() {
            if !self.is_plain() {
                return;
            }
            let sums = self.checksums(&member, &lock, plain).await;
            let is_zero = sums.is_ok_and(|sums| !sums.iter().any(|sum| sum.has_data()));
            if is_zero && self.present.contains(extent) {
                let _best_effort = self.replicate(lock, plain, UpdateKind::Free).await;
                return;
            }
        }
    }
}

impl<W: World, P: Peer<W>> Shard<W, P> {
    /// Writes whole blocks. On return the data is on all in-sync replicas, possibly in a volatile write cache.
    ///
    /// `extent` is an index in the segment and must belong to this shard. `data` must have the length of `blocks`.
    #[inline]
    pub async fn write(
        &self,
        extent: ExtentIndex,
        blocks: Blocks,
        data: DataOf<W>,
    ) -> Result<Option<Traced>, ShardError> {
        // Equivalent to `lock` and `replicate`, but without nested futures that would each store the update.
        let shard = &self.0;
        debug_assert!(shard.owns(extent), "a write is routed to the shard that orders its extent");
        let mut traced = None;
        let lock = shard.enqueue(extent, blocks, LockMode::Exclusive);
        lock.granted().await;
        if shard.is_holding() {
            Box::pin(shard.wait_for_cut()).await;
        }
        shard.check_primary()?;
        shard.check_writable()?;
        let head = shard.in_head(extent)?;
        let kind = shard.write_update(extent, blocks, data);
        let rollback = match shard.start_update(lock, head, kind, Origin::Shard, &mut traced).await {
            FanoutOutcome::Completed(_lock) => {
                if let Some(traced) = &traced {
                    traced.end(&shard.world, Stage::Shard);
                }
                return Ok(traced);
            }
            FanoutOutcome::Failed(_, error) => return Err(error),
            FanoutOutcome::RollingBack(error) => Box::pin(shard.wait_for_rollback(extent, blocks, error)),
        };
        Err(rollback.await)
    }

    /// Writes an unaligned range by read-modify-write. Each block is updated atomically.
    pub async fn write_unaligned(
        &self,
        extent: ExtentIndex,
        range: ByteRange,
        bytes: &[u8],
    ) -> Result<Option<Traced>, ShardError> {
        let lock = self.0.lock(extent, range.blocks, LockMode::Exclusive).await;
        let (lock, current) = self.0.read_head(lock, extent, range.blocks, None).await;
        let mut buffer = self.0.buffer_from(range.blocks, current?)?;
        let bytes = &bytes[..range.len.min(bytes.len())];
        buffer[range.skip..range.skip + bytes.len()].copy_from_slice(bytes);
        let head = self.0.writable_head(extent).await?;
        let kind = self.0.write_update(extent, range.blocks, buffer.freeze());
        self.0.replicate(lock, head, kind).await.map(|completed| completed.traced)
    }

    /// Atomically writes `data` if the blocks contain `expected`.
    pub async fn compare_and_write(
        &self,
        extent: ExtentIndex,
        blocks: Blocks,
        expected: &[u8],
        data: DataOf<W>,
    ) -> Result<(), ShardError> {
        let lock = self.0.lock(extent, blocks, LockMode::Exclusive).await;
        let (lock, current) = self.0.read_head(lock, extent, blocks, None).await;
        let mismatch = match current? {
            ReadData::Zeroes => {
                expected.chunks(BLOCK_BYTES).position(|block| block.iter().any(|&byte| byte != 0))
            }
            ReadData::Buffer(current) => current
                .chunks(BLOCK_BYTES)
                .zip(expected.chunks(BLOCK_BYTES))
                .position(|(current, expected)| current != expected),
        };
        if let Some(index) = mismatch {
            self.0.ensure_leases().await?;
            let block = blocks.first() + u32::try_from(index).expect("the range is within one extent");
            return Err(ShardError::Miscompare { extent, block });
        }
        let head = self.0.writable_head(extent).await?;
        let kind = self.0.write_update(extent, blocks, data);
        self.0.replicate(lock, head, kind).await.map(drop)
    }

    /// Zeroes blocks, or frees the extent if the range covers all of it.
    pub async fn clear(&self, extent: ExtentIndex, blocks: Blocks) -> Result<(), ShardError> {
        self.clear_as(Origin::Shard, extent, blocks).await
    }

    pub(super) async fn clear_as(
        &self,
        origin: Origin,
        extent: ExtentIndex,
        blocks: Blocks,
    ) -> Result<(), ShardError> {
        debug_assert!(self.0.owns(extent), "a discard is routed to the shard that orders its extent");
        let lock = self.0.lock(extent, blocks, LockMode::Exclusive).await;
        if !self.0.present.contains(extent) {
            self.0.in_head(extent)?;
            // An unallocated extent already reads as zeroes, unless a newer primary has written to it.
            return self.0.ensure_leases().await;
        }
        let head = self.0.writable_head(extent).await?;
        let kind = if blocks == Blocks::ALL { UpdateKind::Free } else { UpdateKind::Zero(blocks) };
        self.0.replicate_as(origin, lock, head, kind).await.map(drop)
    }
}
