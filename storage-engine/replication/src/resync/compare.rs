//! Compares an extent with the resync source, one run of blocks at a time, and copies the differences.
//!
//! A run stays exclusively locked from the comparison until its copies complete (PROTOCOL R7).

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, Buffer, Bug, World};
use ashlar_store::lane::ReadData;
use ashlar_store::{Blocks, Checksum, EXTENT_BLOCKS};
use futures_util::future::{Either, join, select};

use super::progress::Progress;
use super::{EXTENT_BYTES, ResyncError, check_attached};
use crate::digest::{Digest, RUN_BLOCKS, chunks, group_runs, max_read_blocks};
use crate::member::Member;
use crate::peer::{Checksums, Peer, PeerError, UpdateKind};
use crate::range_lock::{LockMode, RangeLock};
use crate::shard::{ShardError, ShardState};

/// Length of the race window opened by the injected bugs.
const RACE_WINDOW: Duration = Duration::from_millis(10);

/// Resync action for one block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    /// The block reads as zeroes on both sides.
    Skip,
    /// The checksums match. Confirm with a digest that the data does too (PROTOCOL S13).
    CompareDigest,
    /// The bytes differ.
    Copy,
    /// The source has zeroes.
    Zero,
}

fn action_for(source: Checksum, destination: Checksum) -> Action {
    match (source.has_data(), destination.has_data()) {
        (true, _) if source == destination => Action::CompareDigest,
        (true, _) => Action::Copy,
        (false, true) => Action::Zero,
        // Preserve the difference between zeroed and never written (PROTOCOL S14).
        (false, false) if source == Checksum::ZERO && destination == Checksum::UNWRITTEN => Action::Zero,
        (false, false) => Action::Skip,
    }
}

/// State of the resync of one extent.
struct ExtentResync<'a, W: World, P> {
    shard: &'a Rc<ShardState<W, P>>,
    member: &'a Rc<Member<P>>,
    index: u32,
    progress: &'a Progress,
    /// Whether any update for this extent was sent to the destination.
    is_modified: Cell<bool>,
}

/// Makes one extent of `member` identical to the source.
pub(super) async fn resync_extent<W: World, P: Peer<W>>(
    shard: &Rc<ShardState<W, P>>,
    member: &Rc<Member<P>>,
    index: u32,
    progress: &Progress,
) -> Result<(), ResyncError> {
    let extent = ExtentResync { shard, member, index, progress, is_modified: Cell::new(false) };
    if !shard.is_present(index) {
        extent.apply_limit(BLOCK_BYTES as u64).await;
        if extent.free().await? {
            progress.compared(EXTENT_BYTES);
            return Ok(());
        }
    }
    let checksums =
        extent.source_checksums(&shard.lock(index, Blocks::ALL, LockMode::Optimistic).await).await;
    for blocks in chunks(Blocks::ALL, RUN_BLOCKS) {
        let bytes = u64::from(blocks.count()) * BLOCK_BYTES as u64;
        extent.apply_limit(bytes).await;
        extent.pace(blocks, checksums.as_deref()).await;
        check_attached(member)?;
        let lock = shard.lock(index, blocks, LockMode::Exclusive).await;
        extent.resync_run(lock, blocks).await?;
        progress.compared(bytes);
    }
    if let (false, Some(first_block)) = (extent.is_modified.get(), Blocks::new(0, 1)) {
        // The replica may have missed writes that later writes reverted. Copy one block to advance the extent's
        // version. Otherwise, as a future resync source, it would skip the extent for a replica that missed only the
        // revert (PROTOCOL R5).
        extent.copy(shard.lock(index, first_block, LockMode::Exclusive).await, first_block).await?;
    }
    Ok(())
}

impl<W: World, P: Peer<W>> ExtentResync<'_, W, P> {
    /// Waits until the volume's resync limit allows another `bytes`. A new limit replaces the wait, which can
    /// take minutes.
    async fn apply_limit(&self, bytes: u64) {
        let group = &self.shard.group;
        loop {
            let Some(limit) = group.resync_limit.borrow().clone() else { return };
            let (acquired, changed) =
                (limit.acquire(&group.world, bytes), group.resync_limit_changed.notified());
            if let Either::Left(_) = select(pin!(acquired), pin!(changed)).await {
                return;
            }
        }
    }

    /// Reserves time for a run on both devices (PROTOCOL Q3). The source's `checksums` show how sparse it is.
    async fn pace(&self, run: Blocks, checksums: Option<&[Checksum; EXTENT_BLOCKS as usize]>) {
        let has_data = |block: &usize| checksums.is_none_or(|checksums| checksums[*block].has_data());
        // One block stands for the checksum page.
        let blocks = run.indices().filter(has_data).count() as u32 + 1;
        if let Some(source) = self.shard.in_sync().first() {
            self.shard.pace(source, blocks).await;
        }
        self.shard.pace(self.member, blocks).await;
    }

    /// Frees an extent that the source does not have. Returns `false` if a concurrent write has allocated it.
    async fn free(&self) -> Result<bool, ResyncError> {
        let racing = self.shard.world.bug(Bug::FreeRacingWrite);
        let mode = if racing { LockMode::Optimistic } else { LockMode::Exclusive };
        let lock = self.shard.lock(self.index, Blocks::ALL, mode).await;
        if !racing && self.shard.is_present(self.index) {
            return Ok(false);
        }
        if racing {
            self.shard.world.sleep(RACE_WINDOW).await;
        }
        self.apply(lock, UpdateKind::Free).await?;
        Ok(true)
    }

    /// Applies an update to the destination only.
    async fn apply(
        &self,
        lock: RangeLock,
        kind: UpdateKind<<W::Buffer as Buffer>::Data>,
    ) -> Result<RangeLock, ResyncError> {
        check_attached(self.member)?;
        self.is_modified.set(true);
        let (lock, outcome) = self.shard.apply_to_one(lock, self.member, self.index, kind).await;
        match (outcome, lock) {
            (Ok(()), Some(lock)) => Ok(lock),
            (Err(ShardError::Failed { cause, .. }), _) => {
                let recorded = self.member.failure.borrow().clone();
                Err(ResyncError::Replica(recorded.unwrap_or(cause)))
            }
            (Err(ShardError::NoSpace { extent, is_temporary, .. }), _) => {
                Err(ResyncError::Replica(PeerError::NoSpace { extent, is_temporary }))
            }
            _ => Err(ResyncError::Replica(PeerError::Detached)),
        }
    }

    async fn resync_run(&self, mut lock: RangeLock, blocks: Blocks) -> Result<(), ResyncError> {
        let destination = self.shard.call(self.member, &lock, self.member.peer.checksums(self.index)).await;
        let destination = match destination {
            Ok(sums) => Some(sums),
            // Without checksums to compare, copy the whole run.
            Err(PeerError::BadPage { .. }) => None,
            Err(error) => return Err(ResyncError::Replica(error)),
        };
        let source = self.source_checksums(&lock).await;
        let block_action = |block: u32| {
            let checksum_in = |sums: &[Checksum; EXTENT_BLOCKS as usize]| sums.get(block as usize).copied();
            match (source.as_deref().and_then(checksum_in), destination.as_deref().and_then(checksum_in)) {
                (Some(source), Some(destination)) => action_for(source, destination),
                (Some(source), None) if !source.has_data() => Action::Zero,
                _ => Action::Copy,
            }
        };
        for (range, action) in group_runs(blocks, max_read_blocks::<W>(), block_action) {
            lock = match action {
                Action::Skip => lock,
                Action::Zero if self.shard.world.bug(Bug::ForgetDeallocations) => lock,
                Action::Zero => self.apply(lock, UpdateKind::Zero(range)).await?,
                Action::Copy => self.copy(lock, range).await?,
                Action::CompareDigest if self.digests_match(&lock, range).await? => lock,
                Action::CompareDigest => self.copy(lock, range).await?,
            };
        }
        Ok(())
    }

    async fn source_checksums(&self, lock: &RangeLock) -> Option<Box<[Checksum; EXTENT_BLOCKS as usize]>> {
        for source in self.shard.in_sync() {
            let sums = self.shard.call(&source, lock, source.peer.checksums(self.index)).await;
            if let Ok(sums) = sums {
                return Some(sums);
            }
        }
        None
    }

    async fn source_digest(&self, range: Blocks) -> Option<Digest> {
        let lock = self.shard.lock(self.index, range, LockMode::Optimistic).await;
        for source in self.shard.in_sync() {
            let digest = source.peer.digest(self.index, range);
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
        let destination = shard.call(self.member, lock, self.member.peer.digest(self.index, range));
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
        let (mut lock, data) = self.shard.read_and_repair(lock, self.index, range, None).await;
        match data {
            Ok(data) => {
                if self.shard.world.bug(Bug::CopyOvertakesWrite) {
                    drop(lock);
                    self.shard.world.sleep(RACE_WINDOW).await;
                    lock = self.shard.lock(self.index, range, LockMode::Optimistic).await;
                }
                let kind = match data {
                    ReadData::Zeroes => UpdateKind::Zero(range),
                    ReadData::Buffer(buffer) => self.shard.write_update(self.index, range, buffer.freeze()),
                };
                self.progress.copied(u64::from(range.count()) * BLOCK_BYTES as u64);
                self.shard.group.counters.copied.add(u64::from(range.count()));
                self.apply(lock, kind).await
            }
            Err(ShardError::Unrecovered { .. }) => {
                for block in (range.first()..range.end()).filter_map(|block| Blocks::new(block, 1)) {
                    lock = self.copy_corrupt_block(lock, block).await?;
                }
                Ok(lock)
            }
            Err(error) => Err(ResyncError::Source(error)),
        }
    }

    /// Copies a block that may be corrupt on all sources. If the destination has the expected data, the source is
    /// repaired from it. Otherwise the corrupt data and its checksum are copied, so that reads fail instead of
    /// returning stale data (design D2, D4).
    async fn copy_corrupt_block(&self, lock: RangeLock, block: Blocks) -> Result<RangeLock, ResyncError> {
        let (mut lock, data) = self.shard.read_and_repair(lock, self.index, block, None).await;
        match data {
            Ok(ReadData::Zeroes) => return self.apply(lock, UpdateKind::Zero(block)).await,
            Ok(ReadData::Buffer(buffer)) => {
                let kind = self.shard.write_update(self.index, block, buffer.freeze());
                return self.apply(lock, kind).await;
            }
            Err(ShardError::Unrecovered { .. }) => {}
            Err(error) => return Err(ResyncError::Source(error)),
        }
        let Some(source) = self.shard.in_sync().into_iter().next() else {
            return Err(ResyncError::Source(ShardError::Failed {
                shard: self.shard.id,
                cause: PeerError::Detached,
            }));
        };
        let unverified =
            self.shard.call(&source, &lock, source.peer.read_unverified(self.index, block)).await;
        let failed = |cause| ResyncError::Source(ShardError::Failed { shard: self.shard.id, cause });
        let (bytes, sums) = unverified.map_err(failed)?;
        // The source may have lost only the checksum, with its data intact.
        let is_lost = sums.first() == Some(&Checksum::LOST);
        let repair = match self.shard.read_from(self.member, &lock, self.index, block).await {
            Ok(ReadData::Buffer(destination)) => {
                let is_same = is_lost && *destination == *bytes;
                let kind = self.shard.write_update(self.index, block, destination.freeze());
                let checksum_matches =
                    matches!(&kind, UpdateKind::Write { checksums, .. } if checksums.first() == sums.first());
                (is_same || checksum_matches).then_some(kind)
            }
            Ok(ReadData::Zeroes) if is_lost && bytes.iter().all(|byte| *byte == 0) => {
                Some(UpdateKind::Zero(block))
            }
            _ => None,
        };
        if let Some(kind) = repair {
            let (returned_lock, outcome) = self.shard.apply_to_one(lock, &source, self.index, kind).await;
            outcome.map_err(ResyncError::Source)?;
            self.shard.group.counters.repaired.add(1);
            return returned_lock.ok_or(ResyncError::Replica(PeerError::Detached));
        }
        let checksums: Checksums = sums.into_iter().collect();
        lock = self.apply(lock, UpdateKind::Write { blocks: block, checksums, data: bytes.freeze() }).await?;
        Ok(lock)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn action_is_derived_from_checksums() {
        let (one, other) = (Checksum(7), Checksum(8));
        assert_eq!(action_for(one, one), Action::CompareDigest);
        assert_eq!(action_for(one, other), Action::Copy);
        assert_eq!(action_for(one, Checksum::UNWRITTEN), Action::Copy);
        assert_eq!(action_for(Checksum::UNWRITTEN, one), Action::Zero);
        assert_eq!(action_for(Checksum::ZERO, Checksum::UNWRITTEN), Action::Zero);
        assert_eq!(action_for(Checksum::UNWRITTEN, Checksum::ZERO), Action::Skip);
    }
}
