//! Resolves in-doubt writes: finds the newest version of each block that the device has, in place or in the write log
//! (PROTOCOL S1, S2).

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use ashlar_io::{Buffer, Bug, Disk, World};
use rustc_hash::FxHashMap;

use super::Recovery;
use super::chain::{BlockSource, Candidate, Chain, Resolution};
use super::error::OpenError;
use super::losses::Losses;
use super::replay::{PendingRecord, WriteState, apply};
use crate::checksum::{Checksum, Checksummer};
use crate::format::shard::{Origin, ShardSlot};
use crate::format::{ChangeSubject, PhysicalExtent, Record};
use crate::lane::concurrency::try_for_each_concurrent;
use crate::lane::retry;
use crate::lane::spares::StoredSpares;
use crate::lane::tables::extents::ExtentState;
use crate::lane::tables::shards::{Uncommitted, UncommittedKind};
use crate::lane::types::{LaneError, ShardReport, TailKind, TailRecord, Verdict};

/// A block of a physical extent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BlockKey {
    extent: PhysicalExtent,
    block: u32,
}

/// The in-doubt records of a block.
#[derive(Default)]
struct InDoubtBlock {
    chain: Chain,
    /// The checksum that replay would assign if all these records counted as landed.
    replayed: Option<Checksum>,
}

/// The in-doubt blocks whose data matches no known checksum.
pub(super) type CorruptBlocks = BTreeSet<BlockKey>;

/// Reads the versions of an in-doubt block.
struct VersionReader<'a, W: World> {
    recovery: &'a Recovery<W>,
    key: BlockKey,
    checksummer: Checksummer,
    /// The block's number in its logical extent, which differs from that in `key` if it is stored in a pack.
    logical: u32,
    /// The address of the block, and the data of a spare that is read instead.
    stand_in: Option<(u64, &'a [u8])>,
    last_read: Option<W::Buffer>,
}

impl<W: World> BlockSource for VersionReader<'_, W> {
    type Error = LaneError;

    async fn read(&mut self, address: u64) -> Result<(), LaneError> {
        self.last_read = match self.stand_in {
            Some((place, bytes)) if place == address => {
                let mut buffer = self.recovery.device.world.spare_buffer(1);
                buffer.copy_from_slice(bytes);
                Some(buffer)
            }
            _ => self.recovery.read_block(address).await?,
        };
        Ok(())
    }

    fn actual_checksum(&self) -> Option<Checksum> {
        let bytes = self.last_read.as_ref()?;
        Some(self.checksummer.checksum(self.logical, bytes))
    }

    async fn landed_checksum(&self) -> Result<Checksum, LaneError> {
        self.recovery.checksums.stored_checksum(self.key.extent, self.key.block).await
    }
}

impl<W: World> Recovery<W> {
    /// Applies the in-doubt records, choosing for each block the newest version that the device has. Also returns the
    /// records that a later replay needs to reach the same result without reading the data.
    pub(super) async fn resolve_in_doubt(
        &self,
        window: VecDeque<(u64, PendingRecord)>,
        spares: &StoredSpares,
        losses: &mut Losses,
    ) -> Result<(CorruptBlocks, Vec<Record<'static>>), OpenError> {
        let mut chains: BTreeMap<BlockKey, InDoubtBlock> = BTreeMap::new();
        {
            let mut tables = self.tables.borrow_mut();
            let mut cache = self.checksums.cache_mut();
            for (_, record) in &window {
                let extent = record.extent();
                let allocated = tables.owns(extent) && tables.info(extent).state == ExtentState::Allocated;
                match record {
                    PendingRecord::Write { subject, blocks, checksums, log_address } if allocated => {
                        let committed = tables.shards.get(&subject.shard).map(|shard| shard.committed);
                        for (offset, &checksum) in checksums.iter().enumerate() {
                            let block = blocks.first() + offset as u32;
                            let log_address = log_address.map(|first| first + offset as u64);
                            let candidate = Candidate { subject: *subject, checksum, log_address };
                            let in_doubt = chains.entry(BlockKey { extent, block }).or_default();
                            in_doubt.chain.push(candidate, committed);
                            in_doubt.replayed = Some(checksum);
                        }
                    }
                    // Left by an interrupted recovery, whose result may differ from this one's.
                    PendingRecord::Resolved { block, checksum, .. } if allocated => {
                        chains.entry(BlockKey { extent, block: *block }).or_default().replayed =
                            Some(*checksum);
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
        self.index.recover_maps(extents, &mut losses.maps, drop).await?;
        let corrupt = RefCell::new(CorruptBlocks::new());
        let resolved = RefCell::new(Vec::new());
        let chains: Vec<(BlockKey, InDoubtBlock)> = chains.into_iter().collect();
        try_for_each_concurrent(&chains, async |(key, in_doubt): &(BlockKey, InDoubtBlock)| {
            let BlockKey { extent, block } = *key;
            let Resolution { checksum, is_intact, .. } =
                self.resolve_block(*key, &in_doubt.chain, spares).await?;
            self.checksums.cache_mut().set(extent, block, checksum);
            if !self.device.world.bug(Bug::KeepUnlandedCell) {
                self.tables.borrow_mut().free_unlanded_cell(extent, block, checksum);
            }
            if in_doubt.replayed != Some(checksum) && !self.device.world.bug(Bug::ForgetRecoveryResult) {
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

    /// Determines the version of one block, and restores it from the write log if it is not in place.
    async fn resolve_block(
        &self,
        key: BlockKey,
        chain: &Chain,
        spares: &StoredSpares,
    ) -> Result<Resolution, LaneError> {
        let address = self.device.site.layout.extent_block(key.extent, key.block);
        let (id, logical) = self.tables.borrow().logical_address(key.extent, key.block);
        let checksummer = Checksummer::new(id);
        let new_reader =
            |stand_in| VersionReader { recovery: self, key, checksummer, logical, stand_in, last_read: None };
        let mut reader = new_reader(None);
        let mut resolution = chain.resolve(&self.device.world, &mut reader, address).await?;
        for bytes in spares.of(key.extent, key.block) {
            let mut spare_reader = new_reader(Some((address, bytes)));
            let with_spare = Box::pin(chain.resolve(&self.device.world, &mut spare_reader, address)).await?;
            if chain.rank(with_spare) > chain.rank(resolution) {
                reader = spare_reader;
                resolution = with_spare;
            }
        }
        if resolution.is_logged {
            let copy = reader.last_read.expect("the matching copy was read last");
            self.redo(address, copy).await?;
        }
        Ok(resolution)
    }

    /// Serves blocks from the spares that have their current version, unless their places are writable again. Frees
    /// the other spares (PROTOCOL S34).
    pub(super) async fn restore_stranded(
        &self,
        spares: &StoredSpares,
        losses: &mut Losses,
    ) -> Result<(), LaneError> {
        for spare in spares.iter() {
            let is_allocated = {
                let tables = self.tables.borrow();
                tables.owns(spare.extent) && tables.info(spare.extent).state == ExtentState::Allocated
            };
            if !is_allocated {
                continue;
            }
            self.index.recover_maps([spare.extent], &mut losses.maps, drop).await?;
            let stored = self.checksums.stored_checksum(spare.extent, spare.block).await?;
            let (id, logical) = self.tables.borrow().logical_address(spare.extent, spare.block);
            let actual = Checksummer::new(id).checksum(logical, &spare.bytes);
            let address = self.device.site.layout.extent_block(spare.extent, spare.block);
            let is_current = stored == actual || stored == actual.withheld();
            if is_current
                && self.stranded.get(address).is_none()
                && !self.try_in_place(address, &spare.bytes).await
            {
                self.stranded.keep(address, &spare.bytes);
                self.device.medium.add_bad_block(address);
            }
        }
        self.stranded.spares.retain(|address| self.stranded.get(address).is_some());
        Ok(())
    }

    /// Returns whether a block has become writable again. Recovery flushes it before its spare can be reused.
    async fn try_in_place(&self, address: u64, bytes: &[u8]) -> bool {
        let mut buffer = self.device.world.spare_buffer(1);
        buffer.copy_from_slice(bytes);
        !self.device.medium.is_read_only() && self.device.disk.write(address, buffer.freeze()).await.is_ok()
    }

    /// Writes a logged block in place, or keeps it in memory. The copy stays in the log until the result of recovery is
    /// durable, which it never becomes on a device that takes no writes (PROTOCOL S34).
    async fn redo(&self, address: u64, copy: W::Buffer) -> Result<(), LaneError> {
        if self.device.medium.is_read_only() {
            self.stranded.keep(address, &copy);
            return Ok(());
        }
        let data = copy.freeze();
        if let Err(error) = self.device.disk.write(address, data.clone()).await {
            self.stranded.retry_or_keep(address, &data, error).await?;
        }
        Ok(())
    }

    /// Reads one block, or returns `None` for a bad sector. Only a device failure keeps the lane from opening.
    async fn read_block(&self, address: u64) -> Result<Option<W::Buffer>, LaneError> {
        let (result, buffer) =
            retry::read(&self.device.world, &self.device.disk, address, self.device.world.spare_buffer(1))
                .await;
        let Err(error) = result else { return Ok(Some(buffer)) };
        match self.device.read_failed(error).await {
            stopped @ LaneError::Stopped(_) => Err(stopped),
            _ => Ok(None),
        }
    }

    /// Builds the per-shard reports of uncommitted records for replication (PROTOCOL S1). The records stay in the
    /// journal until they are committed.
    pub(super) async fn build_reports(
        &self,
        mut tails: FxHashMap<ShardSlot, Vec<Uncommitted>>,
        corrupt: &CorruptBlocks,
    ) -> Result<Vec<ShardReport>, LaneError> {
        let slots = self.checkpointer.shard_slots().to_vec();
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
            if self.device.world.bug(Bug::HideInvalidTail) {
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
            let key = BlockKey { extent: subject.extent, block };
            let verdict = if !still_allocated {
                Verdict::NotLanded
            } else if corrupt.contains(&key) {
                Verdict::Corrupt
            } else {
                let stored = self.checksums.stored_checksum(subject.extent, block).await?;
                if stored == *checksum { Verdict::Valid } else { Verdict::NotLanded }
            };
            verdicts.push((*checksum, verdict));
        }
        Ok(TailKind::Write { blocks: *blocks, checksums: verdicts })
    }
}
