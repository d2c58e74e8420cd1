//! Compares an extent with the resync source, one run of blocks at a time, and copies the differences.
//!
//! A run stays exclusively locked from the comparison until its copies complete (PROTOCOL R7).

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, Buffer, Bug, World};
use ashlar_store::lane::ReadData;
use ashlar_store::qos::{Direction, Urgency};
use ashlar_store::{Blocks, Checksum, EXTENT_BLOCKS, ExtentIndex, Layer};
use futures_util::future::{Either, join, join_all, select};

use super::progress::Progress;
use super::{ChangedExtent, ResyncError, check_attached};
use crate::block_set::BlockSet;
use crate::digest::Digest;
use crate::history::DeltaExtent;
use crate::layout::EXTENT_BYTES;
use crate::member::Member;
use crate::peer::{DataOf, Peer, PeerError, UpdateKind};
use crate::range_lock::{LockMode, RangeLock};
use crate::runs::{RUN_BLOCKS, chunks, group_runs, max_read_blocks, selected_runs};
use crate::shard::{Content, ExtentChecksums, ShardError, ShardState};

/// Length of the race window opened by the injected bugs.
const RACE_WINDOW: Duration = Duration::from_millis(10);

/// Number of runs that a shard resyncs at once. With one, deep host queues crowd a rebuild out of a device that limits
/// IOPS in bursts, and the few shards of a lost device do not keep a drive busy.
const PARALLEL_RUNS: u32 = 2;

const FIRST_BLOCK: Blocks = Blocks::new(0, 1).expect("an extent has blocks");

/// Resync action for one block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    /// The block reads as zeroes on both sides, or has changed on neither.
    Skip,
    /// The checksums match. Confirm with a digest that the data does too (PROTOCOL R5).
    CompareDigest,
    /// The bytes differ.
    Copy,
    /// The source has zeroes.
    Zero,
    /// The source inherits the block.
    Erase,
}

/// Result of an attempt to resync a whole extent with a single update.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shortcut {
    Done,
    /// A concurrent write or snapshot has made it necessary to compare the blocks.
    RuledOut,
}

/// What the checksums said about the blocks of a run before it was locked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Forecast {
    AllDiffer,
    SomeMayMatch,
}

fn action_for(source: Checksum, destination: Checksum) -> Action {
    match (source.has_data(), destination.has_data()) {
        (true, _) if source == destination => Action::CompareDigest,
        (true, _) => Action::Copy,
        (false, true) => Action::Zero,
        // Both read as zeroes, but only the marker shows that the block was deallocated (PROTOCOL S3).
        (false, false) if source == Checksum::ZERO && destination == Checksum::UNWRITTEN => Action::Zero,
        (false, false) => Action::Skip,
    }
}

/// State of the resync of one extent in one delta.
struct ExtentResync<'a, W: World, P> {
    shard: &'a Rc<ShardState<W, P>>,
    member: &'a Rc<Member<P>>,
    layer: Layer,
    /// The extent in the delta that contained `layer` when the last lock was granted.
    extent: Cell<DeltaExtent>,
    index: ExtentIndex,
    /// The blocks that either side has changed since they were identical, if that is known (PROTOCOL R34).
    changed: Option<BlockSet>,
    progress: &'a Progress,
    /// Whether an update that advances the extent's version was sent to the destination.
    is_modified: Cell<bool>,
}

impl<W: World, P> Clone for ExtentResync<'_, W, P> {
    fn clone(&self) -> Self {
        Self {
            extent: self.extent.clone(),
            changed: self.changed.clone(),
            is_modified: self.is_modified.clone(),
            ..*self
        }
    }
}

/// Makes one extent of `member` identical to the source in the delta of `layer`.
pub(super) async fn resync_extent<W: World, P: Peer<W>>(
    shard: &Rc<ShardState<W, P>>,
    member: &Rc<Member<P>>,
    changed: ChangedExtent,
    progress: &Progress,
) -> Result<(), ResyncError> {
    let ChangedExtent { layer, index, is_uncertain } = changed;
    let Some(in_delta) = shard.in_layer(layer, index) else { return Ok(()) };
    let mut extent = ExtentResync {
        shard,
        member,
        layer,
        extent: Cell::new(in_delta),
        index,
        changed: None,
        progress,
        is_modified: Cell::new(false),
    };
    if shard.is_plain() && !shard.present.contains(index) {
        extent.apply_limit(BLOCK_BYTES as u64).await;
        if extent.free().await? == Shortcut::Done {
            progress.compared(EXTENT_BYTES);
            return Ok(());
        }
    }
    let Some(lock) = extent.lock(Blocks::ALL, LockMode::Optimistic).await else { return Ok(()) };
    let checksums = extent.source_checksums(&lock).await;
    let tracked = extent.tracked_changes(&lock).await;
    if !is_uncertain {
        extent.changed = tracked;
    }
    // Most deltas are sparse, and so are tracked changes. New updates reach both sides, so a run that has nothing to do
    // now needs no lock.
    let is_sparse = extent.extent.get().delta.is_some() || extent.changed.is_some();
    // The checksums also tell which blocks will cross the network.
    let uses_network =
        member.is_remote() || extent.sources().first().is_some_and(|source| source.is_remote());
    let destination = if is_sparse || uses_network {
        shard.checksums(member, &lock, extent.extent.get()).await.ok()
    } else {
        None
    };
    drop(lock);
    if checksums.as_ref().is_some_and(|checksums| extent.whole_update(checksums).is_some())
        && extent.clear().await? == Shortcut::Done
    {
        progress.compared(EXTENT_BYTES);
        return Ok(());
    }
    let parts = chunks(Blocks::ALL, EXTENT_BLOCKS / PARALLEL_RUNS).map(|blocks| {
        let part = extent.clone();
        let source = checksums.as_ref();
        let destination = destination.as_ref();
        let found = if is_sparse { destination } else { None };
        async move {
            part.resync_part(blocks, source, found, destination).await?;
            Ok::<_, ResyncError>(part.is_modified.get())
        }
    });
    // No part is canceled, because its requests must complete under its lock.
    for is_modified in join_all(parts).await {
        if is_modified? {
            extent.is_modified.set(true);
        }
    }
    // The replica may have missed writes that later writes reverted. Copy one block to advance the extent's version.
    // Otherwise, as a future resync source, it would skip the extent for a replica that missed only the revert
    // (PROTOCOL R5). In a delta, only a block that it holds has a version.
    if !extent.is_modified.get() {
        let block = match &checksums {
            Some(checksums) if extent.extent.get().delta.is_some() => first_stored_block(checksums),
            _ => FIRST_BLOCK,
        };
        if let Some(lock) = extent.lock(block, LockMode::Exclusive).await {
            extent.copy(lock, block).await?;
        }
    }
    Ok(())
}

/// Returns a block that a delta holds, preferably one with data, or the first block if it holds none.
fn first_stored_block(checksums: &ExtentChecksums) -> Blocks {
    let checksum = |block: &Blocks| checksums[block.first() as usize];
    let with_data = Blocks::ALL.singles().find(|block| checksum(block).has_data());
    let zeroed = Blocks::ALL.singles().find(|block| checksum(block) == Checksum::ZERO);
    with_data.or(zeroed).unwrap_or(FIRST_BLOCK)
}

impl<W: World, P: Peer<W>> ExtentResync<'_, W, P> {
    /// Returns the blocks that either side has changed since the replica left, if both know (PROTOCOL R34). Includes
    /// the lost blocks, which the comparison may heal.
    async fn tracked_changes(&self, lock: &RangeLock) -> Option<BlockSet> {
        let proofs = &self.member.proofs;
        let own = proofs.borrow().uncommitted.as_ref()?.changed_blocks(self.index)?;
        // The first answer serves all deltas. A later one would include the blocks that this resync has healed.
        let known = proofs.borrow().missed.get(&self.index).cloned();
        let missed = match known {
            Some(missed) => missed,
            None => self.shard.changed_since(lock, self.index, own.since).await?,
        };
        proofs.borrow_mut().missed.insert(self.index, missed.clone());
        let mut changed = missed | &own.blocks;
        for run in self.shard.lost.runs().into_iter().filter(|run| run.extent == self.index) {
            changed.add(run.blocks);
        }
        Some(changed)
    }

    /// Resyncs the runs of `part` that need it according to the checksums, which were read without an exclusive lock.
    /// `found` are those of the destination that allow skipping a run, and `destination` those that predict the copies.
    async fn resync_part(
        &self,
        part: Blocks,
        source: Option<&ExtentChecksums>,
        found: Option<&ExtentChecksums>,
        destination: Option<&ExtentChecksums>,
    ) -> Result<(), ResyncError> {
        for blocks in chunks(part, RUN_BLOCKS) {
            let bytes = u64::from(blocks.count()) * BLOCK_BYTES as u64;
            let action = |block| self.action(block, source, found);
            let due: Vec<u32> =
                (blocks.first()..blocks.end()).filter(|block| action(*block) != Action::Skip).collect();
            if !due.is_empty() {
                self.apply_limit(due.len() as u64 * BLOCK_BYTES as u64).await;
                let reads = due
                    .iter()
                    .filter(|&&block| matches!(action(block), Action::Copy | Action::CompareDigest))
                    .count();
                let is_copy = |block: &&u32| self.action(**block, source, destination) == Action::Copy;
                let copies = due.iter().filter(is_copy).count() as u32;
                let differs = source.is_some() && destination.is_some() && copies == blocks.count();
                let forecast = if differs { Forecast::AllDiffer } else { Forecast::SomeMayMatch };
                // One block stands for the checksum page.
                self.pace(reads as u32 + 1, copies).await;
                let _slot = self.shard.group.core.resync_slots.acquire().await;
                check_attached(self.member)?;
                let Some(lock) = self.lock(blocks, LockMode::Exclusive).await else { return Ok(()) };
                self.resync_run(lock, blocks, forecast).await?;
            }
            self.progress.compared(bytes);
        }
        Ok(())
    }

    /// Takes a lock and looks up the delta, which deletions may have extended. Returns `None` if no view needs it.
    async fn lock(&self, blocks: Blocks, mode: LockMode) -> Option<RangeLock> {
        let lock = self.shard.lock(self.index, blocks, mode).await;
        self.extent.set(self.shard.in_layer(self.layer, self.index)?);
        Some(lock)
    }

    /// Returns a single update that gives a delta these checksums and frees its home, if there is one.
    fn whole_update(&self, checksums: &ExtentChecksums) -> Option<UpdateKind<DataOf<W>>> {
        let extent = self.extent.get();
        let content = self.shard.content(extent, checksums[0]);
        let is_uniform = checksums.iter().all(|sum| self.shard.content(extent, *sum) == content);
        if extent.delta.is_none() || !is_uniform {
            return None;
        }
        // With nothing to hide, zeroes need no cell.
        let needs_nothing = content == Content::Zeroes && !self.shard.inherits(extent);
        let content = if needs_nothing { Content::Inherited } else { content };
        content.update(Blocks::ALL)
    }

    /// Applies [`Self::whole_update`]. Reads the checksums again, under an exclusive lock.
    async fn clear(&self) -> Result<Shortcut, ResyncError> {
        self.apply_limit(BLOCK_BYTES as u64).await;
        let Some(lock) = self.lock(Blocks::ALL, LockMode::Exclusive).await else { return Ok(Shortcut::Done) };
        let checksums = self.source_checksums(&lock).await;
        let Some(kind) = checksums.and_then(|checksums| self.whole_update(&checksums)) else {
            return Ok(Shortcut::RuledOut);
        };
        self.apply(&lock, kind).await?;
        Ok(Shortcut::Done)
    }

    /// Waits until the volume's resync limit allows another `bytes`. A new limit replaces the wait, which can
    /// take minutes.
    async fn apply_limit(&self, bytes: u64) {
        let group = &self.shard.group;
        loop {
            let Some(limit) = group.resync_limit.borrow().clone() else { return };
            let acquired = limit.acquire(&group.world, bytes);
            let changed = group.resync_limit_changed.notified();
            if let Either::Left(_) = select(pin!(acquired), pin!(changed)).await {
                return;
            }
        }
    }

    /// Returns the in-sync replicas, best source first. Data from another node would cross the network once more.
    fn sources(&self) -> Vec<Rc<Member<P>>> {
        let mut sources = self.shard.members.in_sync();
        sources.sort_by_key(|source| (source.is_slow.get(), source.is_remote()));
        sources
    }

    /// Reserves time for `blocks` on both devices, and for `copies` blocks on the network (PROTOCOL Q3).
    async fn pace(&self, blocks: u32, copies: u32) {
        let sources = self.sources();
        let urgency = if sources.len() == 1 { Urgency::LastReplica } else { Urgency::Resync };
        if let Some(source) = sources.first() {
            self.shard.pace(source, blocks, urgency).await;
        }
        self.shard.pace(self.member, blocks, urgency).await;
        if let Some(source) = sources.first() {
            self.shard.pace_network(source, Direction::Received, copies, urgency).await;
        }
        self.shard.pace_network(self.member, Direction::Sent, copies, urgency).await;
    }

    /// Frees an extent that the source does not have.
    async fn free(&self) -> Result<Shortcut, ResyncError> {
        let racing = self.shard.world.bug(Bug::FreeRacingWrite);
        let mode = if racing { LockMode::Optimistic } else { LockMode::Exclusive };
        let lock = self.shard.lock(self.index, Blocks::ALL, mode).await;
        if !self.shard.is_plain() || (!racing && self.shard.present.contains(self.index)) {
            return Ok(Shortcut::RuledOut);
        }
        if racing {
            self.shard.world.sleep(RACE_WINDOW).await;
        }
        self.apply(&lock, UpdateKind::Free).await?;
        Ok(Shortcut::Done)
    }

    /// Applies an update to the destination only.
    async fn apply(&self, lock: &RangeLock, kind: UpdateKind<DataOf<W>>) -> Result<(), ResyncError> {
        check_attached(self.member)?;
        if !matches!(kind, UpdateKind::Erase(_)) {
            self.is_modified.set(true);
        }
        match self.shard.apply_to_one(lock, self.member, self.extent.get(), kind).await {
            Ok(()) => Ok(()),
            Err(ShardError::Failed { cause, .. }) => {
                let recorded = self.member.failure.borrow().clone();
                Err(ResyncError::Replica(recorded.unwrap_or(cause)))
            }
            Err(ShardError::NoSpace { extent, is_temporary, .. }) => {
                Err(ResyncError::Replica(PeerError::NoSpace { extent, is_temporary }))
            }
            Err(_) => Err(ResyncError::Replica(PeerError::Detached)),
        }
    }

    /// Returns what to do for a block, given the checksums of the sides that have them.
    fn action(
        &self,
        block: u32,
        source: Option<&ExtentChecksums>,
        destination: Option<&ExtentChecksums>,
    ) -> Action {
        let checksum_in = |sums: &ExtentChecksums| sums.get(block as usize).copied();
        let action = match (source.and_then(checksum_in), destination.and_then(checksum_in)) {
            (Some(Checksum::UNWRITTEN), found)
                if found != Some(Checksum::UNWRITTEN) && self.shard.inherits(self.extent.get()) =>
            {
                Action::Erase
            }
            (Some(source), Some(destination)) => action_for(source, destination),
            (Some(source), None) if !source.has_data() => Action::Zero,
            _ => Action::Copy,
        };
        let is_unchanged = self.changed.as_ref().is_some_and(|changed| !changed.contains(block));
        if action == Action::CompareDigest && is_unchanged { Action::Skip } else { action }
    }

    async fn resync_run(
        &self,
        mut lock: RangeLock,
        blocks: Blocks,
        forecast: Forecast,
    ) -> Result<(), ResyncError> {
        let source = self.source_checksums(&lock).await;
        let is_all_data = |sums: &ExtentChecksums| {
            (blocks.first()..blocks.end()).all(|block| sums[block as usize].has_data())
        };
        // A copy is always correct, so a rebuild needs no round trip for checksums.
        let destination = if forecast == Forecast::AllDiffer && source.as_ref().is_some_and(is_all_data) {
            None
        } else {
            let checksums = self.shard.checksums(self.member, &lock, self.extent.get()).await;
            Some(checksums.map_err(ResyncError::Replica)?)
        };
        let block_action = |block| self.action(block, source.as_ref(), destination.as_ref());
        for (range, action) in group_runs(blocks, max_read_blocks::<W>(), block_action) {
            match action {
                Action::Skip => {}
                Action::Zero if self.shard.world.bug(Bug::ForgetDeallocations) => {}
                Action::Zero => self.apply(&lock, UpdateKind::Zero(range)).await?,
                Action::Erase => self.apply(&lock, UpdateKind::Erase(range)).await?,
                Action::CompareDigest if self.digests_match(&lock, range).await? => {}
                Action::CompareDigest | Action::Copy => lock = self.copy(lock, range).await?,
            }
        }
        Ok(())
    }

    async fn source_checksums(&self, lock: &RangeLock) -> Option<ExtentChecksums> {
        self.shard
            .query(async |source| self.shard.checksums(source, lock, self.extent.get()).await)
            .await
            .ok()
    }

    async fn source_digest(&self, range: Blocks) -> Option<Digest> {
        let lock = self.shard.lock(self.index, range, LockMode::Optimistic).await;
        for source in self.sources() {
            let digest = source.peer.digest(self.extent.get().scope(), self.index, range);
            if let Ok(digest) = self.shard.call(&source, &lock, digest).await {
                return Some(digest);
            }
        }
        None
    }

    /// Returns whether both sides have the same digest. Unreadable blocks count as a mismatch, which the copy then
    /// handles.
    async fn digests_match(&self, lock: &RangeLock, range: Blocks) -> Result<bool, ResyncError> {
        let shard = self.shard;
        if shard.world.bug(Bug::SkipHashProof) {
            return Ok(true);
        }
        let destination = shard.call(
            self.member,
            lock,
            self.member.peer.digest(self.extent.get().scope(), self.index, range),
        );
        // The source request runs concurrently under its own lock, because the watchdog tracks one request per lock.
        let (destination, source) = join(destination, self.source_digest(range)).await;
        match destination {
            Ok(destination) => Ok(source == Some(destination)),
            Err(error) if error.bad_blocks(range).is_some() => Ok(false),
            Err(error) => Err(ResyncError::Replica(error)),
        }
    }

    /// Copies blocks from any in-sync replica that has valid data.
    async fn copy(&self, lock: RangeLock, range: Blocks) -> Result<RangeLock, ResyncError> {
        let source = self.sources().into_iter().next();
        let (mut lock, data) = self.shard.read_and_repair(lock, self.extent.get(), range, source).await;
        match data {
            Ok(data) => {
                if self.shard.world.bug(Bug::CopyOvertakesWrite) {
                    drop(lock);
                    self.shard.world.sleep(RACE_WINDOW).await;
                    lock = self.shard.lock(self.index, range, LockMode::Optimistic).await;
                }
                self.progress.copied(u64::from(range.count()) * BLOCK_BYTES as u64);
                self.shard.group.counters.copied.add(u64::from(range.count()));
                self.store(&lock, range, data).await?;
                Ok(lock)
            }
            Err(ShardError::Unrecovered { blocks, .. }) => self.copy_around_lost(lock, range, &blocks).await,
            Err(error) => Err(ResyncError::Source(error)),
        }
    }

    /// Gives the destination the content that was read from a source.
    async fn store(
        &self,
        lock: &RangeLock,
        range: Blocks,
        data: ReadData<W::Buffer>,
    ) -> Result<(), ResyncError> {
        let extent = self.extent.get();
        if extent.delta.is_none() {
            let kind = match data {
                ReadData::Zeroes => UpdateKind::Zero(range),
                ReadData::Buffer(buffer) => self.shard.write_update(self.index, range, buffer.freeze()),
            };
            return self.apply(lock, kind).await;
        }
        let Some(copies) = self.shard.copies(lock, extent, range, &data, |_| true).await else {
            let unknown = ShardError::Failed { shard: self.shard.id, cause: PeerError::Detached };
            return Err(ResyncError::Source(unknown));
        };
        for (_, kind) in copies {
            self.apply(lock, kind).await?;
        }
        Ok(())
    }

    /// Copies the blocks of `range` that are not `lost`, and marks the others, so that reads from the destination fail
    /// too instead of returning outdated data. The read that failed has already looked for evidence there.
    async fn copy_around_lost(
        &self,
        mut lock: RangeLock,
        range: Blocks,
        lost: &[u32],
    ) -> Result<RangeLock, ResyncError> {
        let shard = self.shard;
        let extent = self.extent.get();
        for run in selected_runs(range, |block| !lost.contains(&block)) {
            let (returned, data) = shard.read_and_repair(lock, extent, run, None).await;
            lock = returned;
            // If this fails, the source is getting worse. The next attempt starts from what is readable then.
            self.store(&lock, run, data.map_err(ResyncError::Source)?).await?;
        }
        if shard.world.bug(Bug::StopResyncAtBadSector)
            && let Some(source) = shard.members.in_sync().first()
        {
            let read = source.peer.read_unverified(extent.scope(), self.index, range);
            let failed = |cause| ResyncError::Source(ShardError::Failed { shard: shard.id, cause });
            shard.call(source, &lock, read).await.map_err(failed)?;
        }
        for run in selected_runs(range, |block| lost.contains(&block)) {
            let marks = shard.marks(self.member, &lock, extent, run).await.map_err(ResyncError::Replica)?;
            self.apply(&lock, marks).await?;
        }
        Ok(lock)
    }
}
