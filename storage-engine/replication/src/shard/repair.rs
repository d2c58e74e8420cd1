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
//! 9       mismatch after crash   the same bytes as a    reconstructed: written to both with a new checksum
//! 10      corrupt                corrupt, other bytes   lost: the read fails, but 7 to 9 are still repaired
//! ```
//!
//! A copy only restores what the shard already contains, so it needs no new version. A reconstruction (see `evidence`)
//! decides what the block contains, so it is a replicated update, and is flushed before any host sees it. Otherwise
//! another crash could lead to a different decision about a block that has already been read (R26).
//!
//! A lost block is left as it is, because a returning replica may still heal it (see `lost`).

use std::rc::Rc;

use ashlar_io::{BLOCK_BYTES, Buffer, Bug, World};
use ashlar_store::lane::ReadData;
use ashlar_store::{Blocks, EXTENT_BLOCKS, ExtentIndex, Layer};

use super::evidence::{self, BlockState, Mutability, Standing, StoredBlock};
use super::inspection::Inspection;
use super::lost::Loss;
use crate::history::DeltaExtent;
use crate::member::{Member, Role};
use crate::peer::{DataOf, Peer, PeerError, Scope, UpdateKind};
use crate::range_lock::{LockMode, RangeLock};
use crate::runs::group_runs;
use crate::shard::{Content, ShardError, ShardState};

/// Outcome for one block after all replicas were tried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BlockOutcome {
    /// An in-sync replica has valid data.
    Valid,
    /// None has, but the evidence of several replicas shows what the block contains (PROTOCOL R26).
    Reconstructed(Content),
    Lost,
}

/// Result of [`ShardState::verify_replica`].
pub(crate) struct Verification {
    /// Number of blocks that failed the first read.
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

/// Returns whether a crash may explain why `block` fails verification on some in-sync replica.
fn is_suspect<P>(replicas: &[Inspection<P>], block: u32) -> bool {
    in_sync_blocks(replicas, block).any(|stored| stored.state == BlockState::Suspect)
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

    /// Returns the replicas to read from under an exclusive lock, starting with `first`.
    pub(super) fn readers(&self, first: Option<Rc<Member<P>>>) -> Vec<Rc<Member<P>>> {
        let mut members = self.in_sync();
        if let Some(first) = first {
            members.sort_by_key(|member| !Rc::ptr_eq(member, &first));
        }
        // Try joining replicas last. Their addition may have committed without this core knowing (PROTOCOL R2), in
        // which case the others may already have been removed.
        members.extend(self.with_role(Role::Joining));
        members.retain(|member| !member.is_ahead.get());
        members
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
        for member in &self.readers(first) {
            match self.read_with_retry(member, &lock, extent.scope(), extent.index, blocks).await {
                Ok(data) => {
                    self.lost.remove(extent, blocks);
                    self.repair(&lock, extent, blocks, &data, failed_reads).await;
                    return (lock, Ok(data));
                }
                Err(error) => {
                    match error.bad_blocks(blocks) {
                        Some(blocks) => failed_reads.push(FailedRead { member: Rc::clone(member), blocks }),
                        None => self.member_failed(member, error.clone()),
                    }
                    if matches!(error, PeerError::BadPage { .. }) {
                        self.restore_extent(extent.index);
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
        let members = Vec::from_iter(failed.chain(self.with_role(Role::Attached)));
        let replicas = self.inspect_all(members, &lock, extent, blocks).await;
        if !replicas.iter().any(|replica| replica.role.is_required()) {
            return (lock, Err(self.no_replica_error(PeerError::Detached)));
        }
        let mut buffer = self.world.spare_buffer(blocks.count() as usize);
        let mut outcomes = Vec::new();
        for (block, bytes) in (blocks.first()..).zip(buffer.chunks_exact_mut(BLOCK_BYTES)) {
            outcomes.push(self.recover_block(&replicas, &lock, extent, block, bytes).await);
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
            self.count_reconstructed(&replicas, run);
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
        let is_awaited = self.awaits_replica() && lost.iter().all(|block| is_suspect(&replicas, *block));
        let loss = if is_awaited { Loss::AwaitingReplica } else { Loss::Damage };
        self.record_lost(extent, &lost, loss);
        (lock, Err(self.unrecovered(extent.index, lost, loss)))
    }

    /// Determines the content of one block from what all `replicas` have, and copies it to `bytes`.
    async fn recover_block(
        self: &Rc<Self>,
        replicas: &[Inspection<P>],
        lock: &RangeLock,
        extent: DeltaExtent,
        block: u32,
        bytes: &mut [u8],
    ) -> BlockOutcome {
        let in_sync = || in_sync_blocks(replicas, block);
        if let Some(valid) = in_sync().find(|stored| matches!(stored.state, BlockState::Valid(_))) {
            bytes.copy_from_slice(&valid.bytes);
            return BlockOutcome::Valid;
        }
        let standings = self.standings(replicas, lock, extent, block).await;
        debug_assert_eq!(standings.len(), replicas.len(), "each replica has a standing");
        let candidates: Vec<(Standing, _)> =
            standings.into_iter().zip(replicas.iter().map(|replica| replica.block(block))).collect();
        let is_sealed = self.is_sealed(extent) && !self.world.bug(Bug::ArbitrateSnapshot);
        let mutability = if is_sealed { Mutability::Sealed } else { Mutability::Writable };
        let mut selected = evidence::select(&candidates, mutability);
        if selected.is_none() && self.world.bug(Bug::AcceptWithoutEvidence) {
            let suspect = in_sync().find(|stored| stored.state == BlockState::Suspect);
            selected = suspect.map(|suspect| (suspect, Content::Data));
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
        if let UpdateKind::Erase(_) = kind {
            // An erasure leaves no version, so it cannot be a replicated update.
            for member in self.readers(None) {
                self.apply_to_one(&lock, &member, extent, kind.clone()).await?;
            }
        } else {
            lock = self.replicate(lock, extent, kind).await?.lock;
            self.record_repair();
        }
        self.flush_repairs().await?;
        Ok(lock)
    }

    fn count_reconstructed(&self, replicas: &[Inspection<P>], run: Blocks) {
        let counters = &self.group.counters;
        for block in run.first()..run.end() {
            if is_suspect(replicas, block) {
                counters.arbitrated.add(1);
            } else {
                let failed = in_sync_blocks(replicas, block).count() as u64;
                counters.corrupted.add(failed);
                counters.repaired.add(failed);
            }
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
            self.group.counters.corrupted.add(blocks.len() as u64);
            let copies = self.copies(lock, extent, whole, data, |block| blocks.contains(&block)).await;
            let Some(copies) = copies else { continue };
            for (range, kind) in copies {
                if self.apply_to_one(lock, &member, extent, kind).await.is_ok() {
                    self.group.counters.repaired.add(u64::from(range.count()));
                    tracing::debug!(
                        shard = %self.id, extent = extent.index.0, blocks = %range, replica = %member.replica,
                        "repaired corrupt blocks"
                    );
                }
            }
        }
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

    /// Repairs a whole extent in the background after a replica lost its checksum page (PROTOCOL S4).
    fn restore_extent(self: &Rc<Self>, extent: ExtentIndex) {
        if self.restoring.borrow().contains(&extent) {
            return;
        }
        self.restoring.borrow_mut().push(extent);
        let shard = Rc::clone(self);
        self.world.spawn(async move {
            let outcome = shard.verify(extent).await;
            tracing::debug!(shard = %shard.id, extent = extent.0, ok = outcome.is_ok(), "restored lost checksums");
            shard.restoring.borrow_mut().retain(|restoring| *restoring != extent);
        });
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
        let bad_blocks = match self.read_from(&member, &lock, extent.scope(), index, range).await {
            Ok(_) => {
                self.lost.remove(extent, range);
                return Verification::CLEAN;
            }
            Err(error) => error.bad_blocks(range).map_or(0, |blocks| blocks.len() as u64),
        };
        drop(lock);
        // Confirm the failure under an exclusive lock to rule out a concurrent write (PROTOCOL S8).
        let lock = self.lock(index, range, LockMode::Exclusive).await;
        let Some(extent) = self.in_layer(layer, index) else { return Verification::CLEAN };
        let (_lock, data) = self.read_and_repair(lock, extent, range, Some(member)).await;
        Verification { bad_blocks, result: data.map(drop) }
    }
}
