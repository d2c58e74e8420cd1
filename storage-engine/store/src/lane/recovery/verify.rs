//! Resolves in-doubt writes by comparing each block's data with all of its journaled checksums (PROTOCOL S1).

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use ashlar_io::{BLOCK_BYTES, Buffer, Bug, World};
use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use super::OpenError;
use super::losses::Losses;
use super::replay::{PendingRecord, WriteState, apply};
use crate::checksum::{Checksum, Checksummer};
use crate::format::{ChangeSubject, PhysicalExtent, Record};
use crate::ids::ExtentId;
use crate::lane::concurrency::try_for_each_concurrent;
use crate::lane::tables::{ExtentState, Uncommitted, UncommittedKind};
use crate::lane::types::{LaneError, Origin, ShardReport, ShardSlot, TailKind, TailRecord, Verdict};
use crate::lane::{Inner, retry};

/// A block of a physical extent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BlockKey {
    extent: PhysicalExtent,
    block: u32,
}

/// The checksums that an in-doubt block may have: a floor (the oldest acceptable state) and newer candidates, oldest
/// first.
#[derive(Default)]
struct Chain {
    /// Checksum of the newest committed write, if it is among the in-doubt records (PROTOCOL S1).
    floor: Option<Checksum>,
    candidates: SmallVec<[Checksum; 4]>,
    /// The checksum that replay would assign if all these records counted as landed.
    replayed: Option<Checksum>,
    /// Addresses of staged copies, oldest first (PROTOCOL S9).
    staged: SmallVec<[u64; 1]>,
}

/// Blocks whose data matches no known checksum.
pub(super) type CorruptBlocks = BTreeSet<BlockKey>;

impl<W: World> Inner<W> {
    /// Applies the in-doubt records, choosing for each block the checksum that matches its data. A block that matches
    /// none gets the newest checksum, so that reads report a mismatch. Also returns the records that a later
    /// replay needs to reach the same result without reading the data.
    pub(super) async fn resolve_in_doubt(
        &self,
        window: VecDeque<(u64, PendingRecord)>,
        losses: &mut Losses,
    ) -> Result<(CorruptBlocks, Vec<Record<'static>>), OpenError> {
        let mut chains: BTreeMap<BlockKey, Chain> = BTreeMap::new();
        {
            let mut tables = self.tables.borrow_mut();
            let mut cache = self.cache.borrow_mut();
            for (_, record) in &window {
                let extent = record.extent();
                let allocated = tables.owns(extent) && tables.info(extent).state == ExtentState::Allocated;
                match record {
                    PendingRecord::Write { subject, blocks, checksums } if allocated => {
                        let shard = tables.shards.get(&subject.shard);
                        let committed = subject.origin == Origin::Shard
                            && shard.is_some_and(|shard| subject.version <= shard.committed);
                        for (block, checksum) in (blocks.first()..).zip(checksums) {
                            let chain = chains.entry(BlockKey { extent, block }).or_default();
                            if committed {
                                *chain = Chain { floor: Some(*checksum), ..Chain::default() };
                            } else {
                                chain.candidates.push(*checksum);
                            }
                            chain.replayed = Some(*checksum);
                        }
                    }
                    // Left by an interrupted recovery, whose result may differ from this one's.
                    PendingRecord::Resolved { block, checksum, .. } if allocated => {
                        chains.entry(BlockKey { extent, block: *block }).or_default().replayed =
                            Some(*checksum);
                    }
                    PendingRecord::Staged { blocks, address, .. } if allocated => {
                        for (block, address) in (blocks.first()..blocks.end()).zip(*address..) {
                            chains.entry(BlockKey { extent, block }).or_default().staged.push(address);
                        }
                    }
                    // A zero record has no data that could be missing, so it becomes the new floor.
                    PendingRecord::Zero { blocks, .. } => {
                        for block in blocks.first()..blocks.end() {
                            chains.remove(&BlockKey { extent, block });
                        }
                    }
                    PendingRecord::Allocate { .. } | PendingRecord::Free { .. } => {
                        let blocks = BlockKey { extent, block: 0 }..=BlockKey { extent, block: u32::MAX };
                        let old: Vec<BlockKey> = chains.range(blocks).map(|(key, _)| *key).collect();
                        for key in old {
                            chains.remove(&key);
                        }
                    }
                    _ => {}
                }
                apply(&mut tables, &mut cache, record, WriteState::InDoubt);
            }
        }
        // Only now is it known which of the checkpointed packs still exist.
        let extents = BTreeSet::from_iter(chains.keys().map(|key| key.extent));
        self.recover_maps(extents, &mut losses.maps, drop).await?;
        let corrupt = RefCell::new(CorruptBlocks::new());
        let resolved = RefCell::new(Vec::new());
        let chains: Vec<(BlockKey, Chain)> = chains.into_iter().collect();
        try_for_each_concurrent(&chains, async |(key, chain): &(BlockKey, Chain)| {
            let BlockKey { extent, block } = *key;
            let (checksum, is_intact) = self.resolve_block(extent, block, chain).await?;
            debug_assert!(
                chain.floor.is_none_or(|floor| checksum == floor || chain.candidates.contains(&checksum)),
                "a committed write is never undone"
            );
            self.cache.borrow_mut().set(extent, block, checksum);
            if !self.world.bug(Bug::KeepUnlandedCell) {
                self.tables.borrow_mut().free_unlanded_cell(extent, block, checksum);
            }
            if chain.replayed != Some(checksum) && !self.world.bug(Bug::ForgetRecoveryResult) {
                resolved.borrow_mut().push(Record::Resolved { extent, block: block as u16, checksum });
            }
            if !is_intact {
                corrupt.borrow_mut().insert(*key);
            }
            Ok::<_, LaneError>(())
        })
        .await?;
        Ok((corrupt.into_inner(), resolved.into_inner()))
    }

    /// Returns the stored checksum of a block, loading its page if necessary.
    async fn stored_checksum(&self, extent: PhysicalExtent, block: u32) -> Result<Checksum, LaneError> {
        loop {
            if let Some(checksum) = self.cache.borrow_mut().get(extent, block) {
                return Ok(checksum);
            }
            let _guard = self.io_guard(extent);
            self.load_page(extent).await?;
        }
    }

    /// Determines the checksum of one block, and whether the data on disk is valid for it.
    async fn resolve_block(
        &self,
        extent: PhysicalExtent,
        block: u32,
        chain: &Chain,
    ) -> Result<(Checksum, bool), LaneError> {
        let (id, logical) = self.tables.borrow().logical_address(extent, block);
        let address = self.site.layout.extent_block(extent, block);
        let (result, buffer) =
            retry::read(&self.world, &self.disk, address, self.world.spare_buffer(1)).await;
        let found = Checksummer::new(id).checksum(logical, &buffer[..BLOCK_BYTES]);
        // Most writes have landed, and then the checksum page is not needed.
        if result.is_ok() && chain.candidates.last() == Some(&found) {
            return Ok((found, true));
        }
        let floor = match chain.floor {
            Some(floor) => floor,
            None => self.stored_checksum(extent, block).await?,
        };
        let newest = chain.candidates.last().copied().unwrap_or(floor);
        if let Err(error) = result {
            // A bad sector must not prevent the lane from opening; only a device failure does.
            if let stopped @ LaneError::Stopped(_) = self.read_failed(error).await {
                return Err(stopped);
            }
            // A power failure during the write can leave the sector unreadable.
            let repaired = self.repair_torn(address, id, logical, chain).await?;
            return Ok((repaired.unwrap_or(newest), repaired.is_some()));
        }
        let chosen = if self.world.bug(Bug::CheckNewestRecordOnly) {
            (found == newest).then_some(newest)
        } else if chain.candidates.contains(&found) || floor == found {
            Some(found)
        } else if let Some(repaired) = self.repair_torn(address, id, logical, chain).await? {
            Some(repaired)
        } else if floor.has_data() {
            None
        } else {
            // If the floor reads as zeroes, any on-disk content is acceptable.
            Some(floor)
        };
        // If the previous checksum was lost, keep it so: the mismatch must not be attributed to the crash.
        let fallback = if floor == Checksum::LOST { floor } else { newest };
        Ok((chosen.unwrap_or(fallback), chosen.is_some()))
    }

    /// Restores a torn block from its newest intact staged copy, if any, and returns the checksum (PROTOCOL S9).
    async fn repair_torn(
        &self,
        address: u64,
        id: ExtentId,
        block: u32,
        chain: &Chain,
    ) -> Result<Option<Checksum>, LaneError> {
        for copy in chain.staged.iter().rev() {
            let (read, buffer) =
                retry::read(&self.world, &self.disk, *copy, self.world.spare_buffer(1)).await;
            if let Err(error) = read {
                if let stopped @ LaneError::Stopped(_) = self.read_failed(error).await {
                    return Err(stopped);
                }
                continue;
            }
            let checksum = Checksummer::new(id).checksum(block, &buffer[..BLOCK_BYTES]);
            if chain.candidates.contains(&checksum) {
                retry::write(&self.world, &self.disk, address, &buffer.freeze()).await?;
                return Ok(Some(checksum));
            }
        }
        Ok(None)
    }

    /// Builds the per-shard reports of uncommitted records for replication (PROTOCOL S1). The records stay in the
    /// journal until they are committed.
    pub(super) async fn report(
        &self,
        mut tails: FxHashMap<ShardSlot, Vec<Uncommitted>>,
        corrupt: &CorruptBlocks,
    ) -> Result<Vec<ShardReport>, LaneError> {
        let slots = self.shard_slots().to_vec();
        let mut reports = Vec::with_capacity(slots.len());
        for slot in slots {
            let tail = tails.remove(&slot).unwrap_or_default();
            let mut records = Vec::with_capacity(tail.len());
            for record in &tail {
                let ChangeSubject { index, version, origin, .. } = record.subject;
                let kind = self.tail_kind(record, corrupt).await?;
                records.push(TailRecord { extent: index, version, origin, kind });
            }
            let mut tables = self.tables.borrow_mut();
            let Some(shard) = tables.shards.get_mut(&slot) else { continue };
            if self.world.bug(Bug::HideInvalidTail) {
                records.retain(|record| match &record.kind {
                    TailKind::Write { checksums, .. } => {
                        checksums.iter().all(|(_, verdict)| *verdict == Verdict::Valid)
                    }
                    _ => true,
                });
            }
            reports.push(ShardReport {
                shard: shard.id,
                slot,
                committed: shard.committed,
                base: shard.base,
                single: shard.single,
                tail: records,
                layer_updates: tail.iter().filter_map(Uncommitted::layer_update).collect(),
            });
            // Resync copies and repairs have no sequence number of their own; the next resync compares them anyway
            // (R5).
            for record in tail {
                if record.subject.origin == Origin::Shard {
                    shard.track_uncommitted(record);
                }
            }
        }
        Ok(reports)
    }

    async fn tail_kind(&self, record: &Uncommitted, corrupt: &CorruptBlocks) -> Result<TailKind, LaneError> {
        let UncommittedKind::Write { blocks, checksums } = &record.kind else {
            return Ok(record.report().kind);
        };
        let subject = &record.subject;
        // If the physical extent was freed or reused, a later record superseded this one.
        let still_allocated = {
            let tables = self.tables.borrow();
            tables.owns(subject.extent) && {
                let info = tables.info(subject.extent);
                info.state == ExtentState::Allocated
                    && info.shard == subject.shard
                    && info.id.index == subject.index
            }
        };
        let mut verdicts = Vec::with_capacity(checksums.len());
        for (block, checksum) in (blocks.first()..).zip(checksums) {
            let verdict = if !still_allocated {
                Verdict::NotLanded
            } else if corrupt.contains(&BlockKey { extent: subject.extent, block }) {
                Verdict::Corrupt
            } else {
                let stored = self.stored_checksum(subject.extent, block).await?;
                if stored == *checksum { Verdict::Valid } else { Verdict::NotLanded }
            };
            verdicts.push((*checksum, verdict));
        }
        Ok(TailKind::Write { blocks: *blocks, checksums: verdicts })
    }
}
