//! The source side of a shard move: reads a shard in batches while it keeps changing (PROTOCOL V1).
//!
//! All blocks start as pending. A batch takes blocks off the pending set *before* it reads them, and a change adds its
//! blocks *when it completes*. A block that changes during its read is therefore read again. Once nothing is pending
//! and no change is in flight, the batches add up to an exact copy.

use ashlar_io::{BLOCK_BYTES, Buffer, Data, World};
use futures_util::future::try_join_all;

use super::{BadSectors, Batch, Run, ShardMetadata, Transfers};
use crate::checksum::{Checksum, Checksummer};
use crate::format::{Tag, TagKind};
use crate::ids::{Blocks, ExtentId, ExtentIndex, LogicalBlock, ShardId};
use crate::lane::damage::ShardCondition;
use crate::lane::exports::{PendingChanges, TransferError};
use crate::lane::read::Unverified;
use crate::lane::types::{DataOf, LaneError};

/// Reads of a range before an error or a mismatch counts as permanent.
const READ_ATTEMPTS: u32 = 3;

impl<W: World> Transfers<W> {
    /// Implements [`crate::lane::Lane::begin_export`].
    pub(in crate::lane) fn begin_export(&self, id: ShardId) -> Result<(), TransferError> {
        let slot = self.shards.slot(id).ok_or(TransferError::Canceled)?;
        self.check_exportable(id)?;
        self.exports.start_export(slot);
        Ok(())
    }

    /// A damaged shard is repaired before it moves. A read-only lane cannot store repairs, so there the uncertain
    /// blocks move with the shard, once they are listed (PROTOCOL S35).
    fn check_exportable(&self, id: ShardId) -> Result<(), TransferError> {
        match self.damage.condition(id) {
            ShardCondition::Intact => Ok(()),
            ShardCondition::Damaged if self.device.medium.is_read_only() => Ok(()),
            ShardCondition::Damaged | ShardCondition::Unlisted => Err(TransferError::Damaged),
        }
    }

    /// Implements [`crate::lane::Lane::export`].
    pub(in crate::lane) async fn export(
        &self,
        id: ShardId,
        bad_sectors: BadSectors,
    ) -> Result<Batch<DataOf<W>>, TransferError> {
        self.layers.wait_for_reclaim_step(id).await?;
        let slot = self.exports.export_slot(id)?;
        let _pin = self.index.pin_index(slot).await?;
        self.check_exportable(id)?;
        let may_have_data = |index, blocks| {
            let extent = self.tables.borrow().find(ExtentId { segment: id.segment, index });
            extent.is_some_and(|extent| self.checksums.has_data(extent, blocks) != Some(false))
        };
        let PendingChanges { freed, ranges } = self.exports.next_changes(id, may_have_data)?;
        let may_give_up = |extent, block| {
            bad_sectors == BadSectors::MarkLost
                || self.exports.is_accepted(slot, self.logical_address(extent, block))
        };
        let reads = ranges.into_iter().map(|(index, blocks)| async move {
            let extent = ExtentId { segment: id.segment, index };
            match self.read_runs(extent, blocks).await {
                Err(LaneError::Disk(_))
                    if (blocks.first()..blocks.end()).any(|block| may_give_up(extent, block)) =>
                {
                    self.salvage(extent, blocks, may_give_up).await
                }
                result => result,
            }
        });
        Ok(Batch { freed, runs: try_join_all(reads).await?.into_iter().flatten().collect() })
    }

    /// Implements [`crate::lane::Lane::export_metadata`].
    pub(in crate::lane) fn export_metadata(&self, id: ShardId) -> Result<ShardMetadata, TransferError> {
        let slot = self.exports.export_slot(id)?;
        let marks = self.shards.marks(slot).ok_or(TransferError::Canceled)?;
        let uncommitted = self.tables.borrow().shards[&slot].uncommitted.iter().cloned().collect();
        let deleted = self.layers.deleted_snapshots(slot);
        let extents = self.shards.extents_and_packs(slot);
        let lineage = self.layers.lineage(slot);
        let report = self.shards.report(id);
        self.check_exportable(id)?;
        let damage = self.damage.export_damage(id);
        Ok(ShardMetadata { marks, extents, uncommitted, report, deleted, lineage, damage })
    }

    /// Returns the block of the segment that a block of an extent or a pack holds.
    fn logical_address(&self, id: ExtentId, block: u32) -> LogicalBlock {
        self.index.tag(id, block).map_or(LogicalBlock { extent: id.index, block }, Tag::address)
    }

    /// Reads blocks with their stored checksums. Corrupt blocks are copied as they are, so they stay detectable. So
    /// are uncertain ones: a plain read would tell the lane that the volume has no layers in which they are uncertain.
    async fn read_runs(&self, id: ExtentId, blocks: Blocks) -> Result<Vec<Run<DataOf<W>>>, LaneError> {
        let checksummer = Checksummer::new(id);
        let mut attempts = 0;
        loop {
            let stored = self.checksums.stored_checksums(id).await?;
            if !stored[blocks.indices()].iter().any(|checksum| checksum.has_data()) {
                return Ok(self.split(id, blocks, &stored[blocks.indices()], None));
            }
            attempts += 1;
            let Unverified { buffer, checksums } = match self.reader.read_stored(id, blocks).await {
                Ok(Some(read)) => read,
                // The blocks were zeroed meanwhile.
                Ok(None) => continue,
                Err(LaneError::Disk(_)) if attempts < READ_ATTEMPTS => continue,
                Err(error) => return Err(error),
            };
            let matches = |block, bytes: &[u8], checksum: Checksum| {
                let address = self.logical_address(id, block);
                !checksum.has_data()
                    || checksummer.for_extent(address.extent).verify(address.block, bytes, checksum)
            };
            let mut all = (blocks.first()..).zip(buffer.as_chunks::<BLOCK_BYTES>().0).zip(&checksums);
            if attempts >= READ_ATTEMPTS
                || all.all(|((block, bytes), checksum)| matches(block, bytes, *checksum))
            {
                return Ok(self.split(id, blocks, &checksums, Some(&buffer.freeze())));
            }
        }
    }

    /// Reads block by block, and replaces the unreadable ones with zeroes that fail their checksums. Those can still
    /// prove that a returning replica has the current data (PROTOCOL R27). Fails at one that must not be given up.
    async fn salvage(
        &self,
        id: ExtentId,
        blocks: Blocks,
        may_give_up: impl Fn(ExtentId, u32) -> bool,
    ) -> Result<Vec<Run<DataOf<W>>>, LaneError> {
        let mut runs = Vec::new();
        for block in blocks.singles() {
            let salvaged = match self.read_runs(id, block).await {
                Err(LaneError::Disk(error)) if may_give_up(id, block.first()) => {
                    tracing::warn!(extent = %id, %error, "moved unreadable block; a read or scrub will repair it");
                    let mut zeroes = self.device.world.spare_buffer(1);
                    zeroes.fill(0);
                    let stored = self
                        .checksums
                        .stored_checksums(id)
                        .await
                        .map_or(Checksum::LOST, |all| all[block.first() as usize]);
                    self.split(id, block, &[stored], Some(&zeroes.freeze()))
                }
                result => result?,
            };
            runs.extend(salvaged);
        }
        Ok(runs)
    }

    /// Splits a range into runs. The checksums must be current, because those of a pack are paired with its tags.
    fn split<D: Data>(
        &self,
        id: ExtentId,
        range: Blocks,
        checksums: &[Checksum],
        data: Option<&D>,
    ) -> Vec<Run<D>> {
        if !id.is_pack() {
            return split(id.index, range, checksums, data);
        }
        debug_assert_eq!(checksums.len(), range.count() as usize, "each cell has a checksum");
        let mut runs: Vec<(Blocks, Tag)> = Vec::new();
        for cell in range.singles() {
            let Some(tag) = self.index.tag(id, cell.first()) else { break };
            if let Some((cells, last)) = runs.last_mut()
                && let Some(joined_cells) = cells.join(cell)
                && let Some(joined_tag) = last.join(tag)
            {
                *cells = joined_cells;
                *last = joined_tag;
            } else {
                runs.push((cell, tag));
            }
        }
        let run = |(blocks, tag): (Blocks, Tag)| {
            let start = (blocks.first() - range.first()) as usize;
            let end = (blocks.end() - range.first()) as usize;
            let data = if tag.kind == TagKind::Data { data } else { None };
            let data = data.map(|data| {
                (data.slice(start * BLOCK_BYTES..end * BLOCK_BYTES), checksums[start..end].to_vec())
            });
            Run { extent: id.index, blocks, data, tag: Some(tag) }
        };
        runs.into_iter().map(run).collect()
    }
}

/// Splits a range into runs, omitting blocks that were never written (PROTOCOL S3).
fn split<D: Data>(
    extent: ExtentIndex,
    range: Blocks,
    checksums: &[Checksum],
    data: Option<&D>,
) -> Vec<Run<D>> {
    debug_assert_eq!(checksums.len(), range.count() as usize, "each block has a checksum");
    let mut runs = Vec::new();
    let mut start = 0;
    for sums in checksums.chunk_by(|a, b| a == b || (a.has_data() && b.has_data())) {
        let end = start + sums.len();
        if sums[0] != Checksum::UNWRITTEN
            && let Some(blocks) = Blocks::new(range.first() + start as u32, sums.len() as u32)
        {
            let data = if sums[0].has_data() { data } else { None };
            let data = data.map(|data| (data.slice(start * BLOCK_BYTES..end * BLOCK_BYTES), sums.to_vec()));
            runs.push(Run { extent, blocks, data, tag: None });
        }
        start = end;
    }
    runs
}
