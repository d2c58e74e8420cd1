//! Read repair: reads each block from a replica where it is valid, and rewrites it where it is corrupt (design D4).
//!
//! Ordinary reads do not block writes, so a mismatch may only mean that the data changed during the read. Repair
//! therefore takes an exclusive lock and reads again (PROTOCOL S8). It holds the lock until the rewrite completes, or
//! its copy could overwrite a newer host write (R7).
//!
//! It first tries the whole range on each replica in turn, which almost always succeeds on the second. If none can
//! read all of it, it fetches the unverified bytes and stored checksums of all replicas and decides block by block:
//!
//! ```text
//! block   replica a              replica b              outcome
//! 7       corrupt                valid                  valid: copied to a
//! 8       valid                  unreadable             valid: copied to b
//! 9       checksum lost          corrupt                reconstructed if a's bytes match b's checksum
//! 10      corrupt                corrupt, other bytes   lost: the read fails, but 7 to 9 are still repaired
//! ```
//!
//! A copy only restores what the shard already contains, so it needs no new version. A reconstruction (see `evidence`)
//! decides what the block contains, so it is a replicated update, and is flushed before any host sees it. Otherwise
//! another crash could lead to a different decision about a block that has already been read (R27).
//!
//! A lost block is left as it is, because a returning replica may still heal it (see `lost`).

use std::rc::Rc;

use ashlar_io::{BLOCK_BYTES, Buffer, Bug, World};
use ashlar_store::lane::ReadData;
use ashlar_store::{Blocks, EXTENT_BLOCKS, ExtentIndex, Layer};

use super::content::Content;
use super::error::ShardError;
use super::evidence::{self, BlockState, StoredBlock};
use super::inspection::Inspection;
use super::state::ShardState;
use crate::history::DeltaExtent;
use crate::member::{Member, Role};
use crate::peer::{DataOf, Peer, PeerError, Scope, UpdateKind};
use crate::range_lock::{LockMode, RangeLock};
use crate::runs::group_runs;
use crate::standing::Standing;

/// Outcome for one block after all replicas were tried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BlockOutcome {
    /// An in-sync replica has valid data.
    Valid,
    /// None has, but the evidence of several replicas shows what the block contains (PROTOCOL R27).
    Reconstructed(Content),
    Lost,
}

/// Result of [`ShardState::verify_replica`].
pub(crate) struct Verification {
    /// Number of blocks with data that failed the first read.
    pub(crate) bad_blocks: u64,
    /// An error if some of them could not be recovered.
    pub(crate) result: Result<(), ShardError>,
}

impl Verification {
    const CLEAN: Self = Self { bad_blocks: 0, result: Ok(()) };
}

/// A replica and the blocks that it failed to read.
struct FailedRead<P> {
    member: Rc<Member<P>>,
    blocks: Vec<u32>,
}

fn in_sync_blocks<P>(replicas: &[Inspection<P>], block: u32) -> impl Iterator<Item = &StoredBlock> {
    replicas.iter().filter(|replica| replica.role.is_required()).map(move |replica| replica.block(block))
}

impl<W: World, P: Peer<W>> ShardState<W, P> {
    pub(crate) fn check_size(&self, blocks: Blocks) -> Result<(), ShardError> {
        let fits = blocks.count() as usize <= W::MAX_BUFFER_BLOCKS;
        if fits { Ok(()) } else { Err(ShardError::TooLarge { blocks: blocks.count() }) }
    }

    /// Converts read data into a mutable buffer.
    pub(crate) fn buffer_from(
        &self,
        blocks: Blocks,
        data: ReadData<W::Buffer>,
    ) -> Result<W::Buffer, ShardError> {
        match data {
            ReadData::Buffer(buffer) => Ok(buffer),
            ReadData::Zeroes => {
                self.check_size(blocks)?;
                let mut buffer = self.world.spare_buffer(blocks.count() as usize);
                buffer.fill(0);
                Ok(buffer)
            }
        }
    }

    /// Reads blocks of one delta under an exclusive lock, trying `first` before other replicas, and repairs any
    /// corruption found.
    pub(crate) async fn read_and_repair(
        self: &Rc<Self>,
        lock: RangeLock,
        extent: DeltaExtent,
        blocks: Blocks,
        first: Option<Rc<Member<P>>>,
    ) -> (RangeLock, Result<ReadData<W::Buffer>, ShardError>) {
        assert!(self.is_exclusive(&lock, extent.index, blocks), "no write overtakes a repair");
        if let Err(error) = self.check_size(blocks) {
            return (lock, Err(error));
        }
        let mut failed_reads = Vec::new();
        let mut cause = PeerError::Detached;
        for member in &self.members.readers(first) {
            match self.read_with_retry(member, &lock, extent.scope(), extent.index, blocks).await {
                Ok(data) => {
                    self.lost.remove(extent, blocks);
                    self.repair(&lock, extent, blocks, &data, failed_reads).await;
                    return (lock, Ok(data));
                }
                Err(error) => {
                    match self.locate(member, &lock, extent, blocks, &error).await {
                        Some(blocks) => failed_reads.push(FailedRead { member: Rc::clone(member), blocks }),
                        None => self.member_failed(member, error.clone()),
                    }
                    cause = error;
                }
            }
        }
        if failed_reads.is_empty() {
            return (lock, Err(self.no_replica_error(cause)));
        }
        self.read_per_block(lock, extent, blocks, failed_reads).await
    }

    /// Returns the blocks that have made a read of `range` fail with `error`, or `None` if the replica has failed. A
    /// device error does not name its sector, so each block is then read by itself.
    async fn locate(
        self: &Rc<Self>,
        member: &Member<P>,
        lock: &RangeLock,
        extent: DeltaExtent,
        range: Blocks,
        error: &PeerError,
    ) -> Option<Vec<u32>> {
        if !matches!(error, PeerError::Device { .. }) || range.count() == 1 {
            return error.bad_blocks(range);
        }
        let mut bad = Vec::new();
        for block in range.singles() {
            if let Err(single) =
                Box::pin(self.read_from(member, lock, extent.scope(), extent.index, block)).await
            {
                let Some(blocks) = single.bad_blocks(block) else { return error.bad_blocks(range) };
                bad.extend(blocks);
            }
        }
        Some(bad)
    }

    /// Reads blocks and retries once, so that a transient error is not treated as corruption.
    pub(super) async fn read_with_retry(
        self: &Rc<Self>,
        member: &Member<P>,
        lock: &RangeLock,
        scope: Scope,
        extent: ExtentIndex,
        blocks: Blocks,
    ) -> Result<ReadData<W::Buffer>, PeerError> {
        match self.read_from(member, lock, scope.clone(), extent, blocks).await {
            Err(error) if error.bad_blocks(blocks).is_some() && !self.world.bug(Bug::RepairWithoutReread) => {
                self.read_from(member, lock, scope, extent, blocks).await
            }
            result => result,
        }
    }

    /// Assembles a range block by block when no single replica can read all of it.
    async fn read_per_block(
        self: &Rc<Self>,
        mut lock: RangeLock,
        extent: DeltaExtent,
        blocks: Blocks,
        mut failed_reads: Vec<FailedRead<P>>,
    ) -> (RangeLock, Result<ReadData<W::Buffer>, ShardError>) {
        let failed = failed_reads.iter().map(|failed| Rc::clone(&failed.member));
        let members = Vec::from_iter(failed.chain(self.members.with_role(Role::Attached)));
        let replicas = self.inspect_all(members, &lock, extent, blocks).await;
        if !replicas.iter().any(|replica| replica.role.is_required()) {
            return (lock, Err(self.no_replica_error(PeerError::Detached)));
        }
        let mut buffer = self.world.spare_buffer(blocks.count() as usize);
        let mut outcomes = Vec::new();
        for (block, bytes) in (blocks.first()..).zip(buffer.as_chunks_mut::<BLOCK_BYTES>().0) {
            outcomes.push(self.recover_block(&replicas, extent, block, bytes));
        }
        let outcome_of = |block: u32| outcomes[(block - blocks.first()) as usize];
        for (run, outcome) in group_runs(blocks, EXTENT_BLOCKS, outcome_of) {
            let BlockOutcome::Reconstructed(content) = outcome else { continue };
            let write = || self.write_update(extent.index, run, self.copy_range(blocks, &buffer, run));
            match self.reconstruct(lock, extent, content.update(run).unwrap_or_else(write)).await {
                Ok(returned) => lock = returned,
                Err(error) => {
                    return (self.lock(extent.index, blocks, LockMode::Exclusive).await, Err(error));
                }
            }
            if content == Content::Data {
                self.count_reconstructed(&replicas, run);
            }
        }
        let lost = Vec::from_iter(
            (blocks.first()..blocks.end()).filter(|&block| outcome_of(block) == BlockOutcome::Lost),
        );
        for failed in &mut failed_reads {
            failed.blocks.retain(|&block| {
                blocks.indices().contains(&(block as usize)) && outcome_of(block) == BlockOutcome::Valid
            });
        }
        let data = ReadData::Buffer(buffer);
        self.repair(&lock, extent, blocks, &data, failed_reads).await;
        self.lost.remove(extent, blocks);
        if lost.is_empty() {
            return (lock, Ok(data));
        }
        self.record_lost(extent, &lost);
        (lock, Err(self.unrecovered(extent.index, lost)))
    }

    /// Returns whether none of `replicas` provably has the content of a block.
    pub(super) fn is_lost(&self, replicas: &[Inspection<P>], extent: DeltaExtent, block: u32) -> bool {
        self.recover_block(replicas, extent, block, &mut [0; BLOCK_BYTES]) == BlockOutcome::Lost
    }

    /// Determines the content of one block from what all `replicas` have, and copies it to `bytes`.
    fn recover_block(
        &self,
        replicas: &[Inspection<P>],
        extent: DeltaExtent,
        block: u32,
        bytes: &mut [u8],
    ) -> BlockOutcome {
        let in_sync = || in_sync_blocks(replicas, block);
        if let Some(valid) = in_sync().find(|stored| matches!(stored.state, BlockState::Valid(_))) {
            bytes.copy_from_slice(&valid.bytes);
            return BlockOutcome::Valid;
        }
        let standings = self.standings(replicas, extent, block);
        debug_assert_eq!(standings.len(), replicas.len(), "each replica has a standing");
        let candidates: Vec<(Standing, _)> =
            standings.into_iter().zip(replicas.iter().map(|replica| replica.block(block))).collect();
        let mut selected = evidence::select(&candidates);
        if selected.is_none() && self.world.bug(Bug::AcceptWithoutEvidence) {
            let corrupt = in_sync().find(|stored| stored.state == BlockState::Corrupt);
            selected = corrupt.map(|corrupt| (corrupt, Content::Data));
        }
        let Some((selected, content)) = selected else {
            bytes.fill(0);
            return BlockOutcome::Lost;
        };
        bytes.copy_from_slice(&selected.bytes);
        BlockOutcome::Reconstructed(content)
    }

    /// Stores reconstructed blocks on all replicas. They are flushed before any host sees them, because the evidence
    /// that remains after another crash might support a different version.
    pub(super) async fn reconstruct(
        self: &Rc<Self>,
        mut lock: RangeLock,
        extent: DeltaExtent,
        kind: UpdateKind<DataOf<W>>,
    ) -> Result<RangeLock, ShardError> {
        if self.check_writable().is_err() {
            // The blocks cannot be stored, but the resync that has brought the evidence must be able to copy them.
            return Ok(lock);
        }
        if let UpdateKind::Erase(_) = kind {
            // An erasure leaves no version, so it cannot be a replicated update.
            for member in self.members.readers(None) {
                self.apply_to_one(&lock, &member, extent, kind.clone()).await?;
            }
        } else {
            lock = self.replicate(lock, extent, kind).await?.lock;
            self.record_repair();
        }
        self.flush().await?;
        Ok(lock)
    }

    fn count_reconstructed(&self, replicas: &[Inspection<P>], run: Blocks) {
        let counters = &self.group.counters;
        for block in run.first()..run.end() {
            let failed = in_sync_blocks(replicas, block).count() as u64;
            counters.corrupted.add(failed);
            counters.repaired.add(failed);
        }
    }

    /// Rewrites corrupt blocks from `data`, the valid content of the range `whole`.
    async fn repair(
        self: &Rc<Self>,
        lock: &RangeLock,
        extent: DeltaExtent,
        whole: Blocks,
        data: &ReadData<W::Buffer>,
        failed_reads: Vec<FailedRead<P>>,
    ) {
        for FailedRead { member, blocks } in failed_reads {
            let corrupt = self.with_data(lock, extent, &blocks).await;
            self.group.counters.corrupted.add(corrupt.len() as u64);
            let copies = self.copies(lock, extent, whole, data, |block| blocks.contains(&block)).await;
            let Some(copies) = copies else { continue };
            for (range, kind) in copies {
                if self.apply_to_one(lock, &member, extent, kind).await.is_ok() {
                    let repaired =
                        corrupt.iter().filter(|block| range.indices().contains(&(**block as usize)));
                    self.group.counters.repaired.add(repaired.count() as u64);
                    tracing::debug!(
                        shard = %self.id, extent = extent.index.0, blocks = %range, replica = %member.replica,
                        "repaired corrupt blocks"
                    );
                }
            }
        }
    }

    /// Returns those of `blocks` that hold data or may do so. Only they count as corrupt. Lost metadata also makes the
    /// holes of whole extents fail, which can be a thousand times as many.
    async fn with_data(self: &Rc<Self>, lock: &RangeLock, extent: DeltaExtent, blocks: &[u32]) -> Vec<u32> {
        if blocks.is_empty() {
            return Vec::new();
        }
        let contents = self.contents(lock, extent).await;
        let is_hole = |block: u32| {
            matches!(contents.get(block as usize), Some(Some(Content::Zeroes | Content::Inherited)))
        };
        blocks.iter().copied().filter(|block| !is_hole(*block)).collect()
    }

    /// Copies `range` out of `bytes`, which holds the blocks of `whole`, into a new write buffer.
    pub(super) fn copy_range(
        &self,
        whole: Blocks,
        bytes: &[u8],
        range: Blocks,
    ) -> <W::Buffer as Buffer>::Data {
        debug_assert!(whole.contains(range), "only blocks that were read are copied");
        let mut buffer = self.world.spare_buffer(range.count() as usize);
        let first = (range.first() - whole.first()) as usize * BLOCK_BYTES;
        let len = range.count() as usize * BLOCK_BYTES;
        buffer.copy_from_slice(&bytes[first..first + len]);
        buffer.freeze()
    }

    /// Verifies blocks in the delta of `layer` on one replica, and repairs them if needed.
    pub(crate) async fn verify_replica(
        self: &Rc<Self>,
        member: Rc<Member<P>>,
        layer: Layer,
        index: ExtentIndex,
        range: Blocks,
    ) -> Verification {
        let lock = self.lock(index, range, LockMode::Shared).await;
        let Some(extent) = self.in_layer(layer, index) else { return Verification::CLEAN };
        let failed = match self.read_from(&member, &lock, extent.scope(), index, range).await {
            Ok(_) => {
                self.lost.remove(extent, range);
                return Verification::CLEAN;
            }
            Err(error) => self.locate(&member, &lock, extent, range, &error).await.unwrap_or_default(),
        };
        let bad_blocks = self.with_data(&lock, extent, &failed).await.len() as u64;
        drop(lock);
        // Confirm the failure under an exclusive lock to rule out a concurrent write (PROTOCOL S8).
        let lock = self.lock(index, range, LockMode::Exclusive).await;
        let Some(extent) = self.in_layer(layer, index) else { return Verification::CLEAN };
        let (_lock, data) = self.read_and_repair(lock, extent, range, Some(member)).await;
        Verification { bad_blocks, result: data.map(drop) }
    }
}
