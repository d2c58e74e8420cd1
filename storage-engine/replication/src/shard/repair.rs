//! Read repair: reads each block from a replica where it is valid, and rewrites it where it is corrupt (design D4).
//!
//! Repair runs under an exclusive lock and only after a confirming reread (PROTOCOL S8), so an in-flight write is never
//! mistaken for corruption.

use std::rc::Rc;

use ashlar_io::{BLOCK_BYTES, Buffer, Bug, World};
use ashlar_store::lane::ReadData;
use ashlar_store::{Blocks, EXTENT_BLOCKS, Layer};

use crate::digest::group_runs;
use crate::history::DeltaExtent;
use crate::member::{Member, Role};
use crate::peer::{Peer, PeerError, Scope};
use crate::range_lock::{LockMode, RangeLock};
use crate::shard::{ShardError, ShardState};
use crate::status::BlockAddress;

/// Outcome for one block after all replicas were tried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BlockOutcome {
    Valid,
    /// The checksum fails on every replica, but a crash explains it, so one replica's data was selected (PROTOCOL S2).
    Arbitrated,
    Lost,
}

/// A replica and the blocks that it failed to read.
struct FailedRead<P> {
    member: Rc<Member<P>>,
    blocks: Vec<u32>,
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

    fn joining(&self) -> Vec<Rc<Member<P>>> {
        let members = self.members.borrow();
        members.iter().filter(|member| member.role.get() == Role::Joining).cloned().collect()
    }

    /// Returns the replicas to read from under an exclusive lock, starting with `first`.
    pub(super) fn readers(&self, first: Option<Rc<Member<P>>>) -> Vec<Rc<Member<P>>> {
        let mut members = self.in_sync();
        if let Some(first) = first {
            members.sort_by_key(|member| !Rc::ptr_eq(member, &first));
        }
        // Try joining replicas last. Their addition may have committed without this core knowing (PROTOCOL R2), in
        // which case the others may already have been removed.
        members.extend(self.joining());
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
        if let Err(error) = self.check_size(blocks) {
            return (lock, Err(error));
        }
        let mut failed_reads = Vec::new();
        let mut cause = PeerError::Detached;
        for member in &self.readers(first) {
            match self.read_with_retry(member, &lock, extent.scope(), extent.index, blocks).await {
                Ok(data) => return self.repair(lock, (extent, blocks), data, failed_reads).await,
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
            return (lock, self.check_primary().and(Err(ShardError::Failed { shard: self.id, cause })));
        }
        self.read_per_block(lock, (extent, blocks), failed_reads).await
    }

    /// Reads blocks and retries once, so that a transient error is not treated as corruption.
    pub(super) async fn read_with_retry(
        self: &Rc<Self>,
        member: &Member<P>,
        lock: &RangeLock,
        scope: Scope,
        extent: u32,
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
        (extent, blocks): (DeltaExtent, Blocks),
        failed_reads: Vec<FailedRead<P>>,
    ) -> (RangeLock, Result<ReadData<W::Buffer>, ShardError>) {
        let mut buffer = self.world.spare_buffer(blocks.count() as usize);
        let mut outcomes = Vec::new();
        for (block, bytes) in (blocks.first()..blocks.end()).zip(buffer.chunks_exact_mut(BLOCK_BYTES)) {
            outcomes.push(self.recover_block(&lock, extent, block, &failed_reads, bytes).await);
        }
        let outcome_of = |block: u32| {
            outcomes.get((block - blocks.first()) as usize).copied().unwrap_or(BlockOutcome::Lost)
        };
        for (arbitrated, _) in group_runs(blocks, EXTENT_BLOCKS, outcome_of)
            .into_iter()
            .filter(|(_, outcome)| *outcome == BlockOutcome::Arbitrated)
        {
            tracing::debug!(
                shard = %self.id, extent = extent.index, blocks = %arbitrated,
                "checksum mismatch on all replicas after a crash; selected one replica's data"
            );
            self.group.counters.arbitrated.add(u64::from(arbitrated.count()));
            let kind =
                self.write_update(extent.index, arbitrated, self.copy_range(blocks, &buffer, arbitrated));
            let outcome = self.replicate(lock, extent, kind).await;
            self.record_repair();
            match outcome {
                Ok(changed) => lock = changed.lock,
                Err(error) => {
                    return (self.lock(extent.index, blocks, LockMode::Exclusive).await, Err(error));
                }
            }
        }
        let lost: Vec<u32> =
            (blocks.first()..blocks.end()).filter(|&block| outcome_of(block) == BlockOutcome::Lost).collect();
        let repairable = failed_reads.into_iter().map(|mut failed| {
            failed.blocks.retain(|&block| outcome_of(block) == BlockOutcome::Valid);
            failed
        });
        let (lock, data) =
            self.repair(lock, (extent, blocks), ReadData::Buffer(buffer), repairable.collect()).await;
        if lost.is_empty() {
            return (lock, data);
        }
        self.record_lost(extent.index, &lost);
        (lock, Err(ShardError::Unrecovered { shard: self.id, extent: extent.index, blocks: lost }))
    }

    pub(super) fn record_lost(&self, extent: u32, lost: &[u32]) {
        self.group.counters.lost.add(lost.len() as u64);
        let address = |&block| BlockAddress { segment: self.id.segment.index, extent, block };
        self.group.counters.lost_at.set(lost.first().map(address));
        tracing::debug!(shard = %self.id, extent, blocks = ?lost, "blocks are corrupt on all replicas");
    }

    async fn recover_block(
        self: &Rc<Self>,
        lock: &RangeLock,
        extent: DeltaExtent,
        block: u32,
        candidates: &[FailedRead<P>],
        bytes: &mut [u8],
    ) -> BlockOutcome {
        let Some(range) = Blocks::new(block, 1) else { return BlockOutcome::Lost };
        let (mut mismatched, mut any_suspect) = (Vec::new(), false);
        for FailedRead { member, .. } in candidates {
            match self.read_from(member, lock, extent.scope(), extent.index, range).await {
                Ok(ReadData::Zeroes) => {
                    bytes.fill(0);
                    return BlockOutcome::Valid;
                }
                Ok(ReadData::Buffer(data)) => {
                    bytes.copy_from_slice(&data);
                    return BlockOutcome::Valid;
                }
                Err(PeerError::Mismatch { suspect, .. }) => {
                    any_suspect |= suspect;
                    mismatched.push((member, suspect));
                }
                Err(_) => {}
            }
        }
        // No write to a sealed snapshot was in flight during a crash (SNAPSHOTS H9).
        if !any_suspect || self.is_sealed(extent) && !self.world.bug(Bug::ArbitrateSnapshot) {
            return BlockOutcome::Lost;
        }
        let mut versions = Vec::new();
        for (member, suspect) in mismatched {
            let unverified = self
                .call(member, lock, member.peer.read_unverified(extent.scope(), extent.index, range))
                .await;
            versions.extend(unverified.ok().map(|(data, sums)| (suspect, data, sums)));
        }
        // Prefer data that matches any replica's checksum: one replica may have only the data, another only the record.
        let is_known = |data: &W::Buffer| {
            let sum = self.checksummer.for_extent(extent.index).checksum(block, data);
            versions.iter().any(|(_, _, sums)| sums.contains(&sum))
        };
        let known = versions.iter().find(|(_, data, _)| is_known(data));
        match known.or_else(|| versions.iter().find(|(suspect, ..)| *suspect)) {
            Some((_, data, _)) => {
                bytes.copy_from_slice(data);
                BlockOutcome::Arbitrated
            }
            None => BlockOutcome::Lost,
        }
    }

    /// Rewrites corrupt blocks from the valid `data`, and returns `data`.
    async fn repair(
        self: &Rc<Self>,
        mut lock: RangeLock,
        (extent, whole): (DeltaExtent, Blocks),
        data: ReadData<W::Buffer>,
        failed_reads: Vec<FailedRead<P>>,
    ) -> (RangeLock, Result<ReadData<W::Buffer>, ShardError>) {
        for FailedRead { member, blocks } in failed_reads {
            self.group.counters.corrupted.add(blocks.len() as u64);
            let copies = self.copies(&lock, (extent, whole), &data, |block| blocks.contains(&block)).await;
            for (range, kind) in copies.into_iter().flatten() {
                let outcome;
                (lock, outcome) = self.apply_to_one(lock, &member, extent, kind).await;
                if outcome.is_ok() {
                    self.group.counters.repaired.add(u64::from(range.count()));
                    tracing::debug!(
                        shard = %self.id, extent = extent.index, blocks = %range, replica = %member.replica,
                        "repaired corrupt blocks"
                    );
                }
            }
        }
        (lock, Ok(data))
    }

    /// Copies `range` out of `bytes`, which holds the blocks of `whole`, into a new write buffer.
    pub(super) fn copy_range(
        &self,
        whole: Blocks,
        bytes: &[u8],
        range: Blocks,
    ) -> <W::Buffer as Buffer>::Data {
        let mut buffer = self.world.spare_buffer(range.count() as usize);
        let first = (range.first() - whole.first()) as usize * BLOCK_BYTES;
        let len = range.count() as usize * BLOCK_BYTES;
        buffer.copy_from_slice(&bytes[first..first + len]);
        buffer.freeze()
    }

    /// Repairs a whole extent in the background after a replica lost its checksum page (PROTOCOL S4).
    fn restore_extent(self: &Rc<Self>, extent: u32) {
        if self.restoring.borrow().contains(&extent) {
            return;
        }
        self.restoring.borrow_mut().push(extent);
        let shard = Rc::clone(self);
        self.world.spawn(async move {
            let outcome = shard.verify(extent).await;
            tracing::debug!(shard = %shard.id, extent, ok = outcome.is_ok(), "restored lost checksums");
            shard.restoring.borrow_mut().retain(|restoring| *restoring != extent);
        });
    }

    /// Verifies blocks in the delta of `layer` on one replica, and repairs them if needed. Returns the number of blocks
    /// that failed the first read, and an error if any could not be recovered.
    pub(crate) async fn verify_replica(
        self: &Rc<Self>,
        member: Rc<Member<P>>,
        (layer, index): (Layer, u32),
        range: Blocks,
    ) -> (u64, Result<(), ShardError>) {
        let lock = self.lock(index, range, LockMode::Shared).await;
        let Some(extent) = self.in_layer(layer, index) else { return (0, Ok(())) };
        let failed = match self.read_from(&member, &lock, extent.scope(), index, range).await {
            Ok(_) => return (0, Ok(())),
            Err(error) => error.bad_blocks(range).map_or(0, |blocks| blocks.len() as u64),
        };
        drop(lock);
        // Confirm the failure under an exclusive lock to rule out a concurrent write (PROTOCOL S8).
        let lock = self.lock(index, range, LockMode::Exclusive).await;
        let Some(extent) = self.in_layer(layer, index) else { return (0, Ok(())) };
        let (_lock, data) = self.read_and_repair(lock, extent, range, Some(member)).await;
        (failed, data.map(drop))
    }
}
