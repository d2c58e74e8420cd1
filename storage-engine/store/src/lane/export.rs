//! The source side of a shard move: reads a shard in batches while it keeps changing (PROTOCOL V1).
//!
//! All blocks start as pending. A batch takes blocks off the pending set *before* it reads them, and a change adds its
//! blocks *when it completes*. A block that changes during its read is therefore read again. Once nothing is pending
//! and no change is in flight, the batches add up to an exact copy.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use ashlar_io::{BLOCK_BYTES, Buffer, Bug, Data, World};
use futures_util::future::try_join_all;

use super::layers::{DeletedSnapshots, Lineage};
use super::read::Unverified;
use super::tables::{ExtentInfo, Uncommitted};
use super::types::{DataOf, ExtentReport, LaneError, ShardMarks, ShardSlot, TailKind, Verdict};
use super::{Inner, Lane, ShardCondition};
use crate::checksum::{Checksum, Checksummer};
use crate::format::{PhysicalExtent, Tag, TagKind};
use crate::ids::{Blocks, ExtentId, ExtentIndex, LogicalBlock, ShardId};

/// Blocks per read (128 KiB). Fits the largest buffer of every [`World`].
const CHUNK_BLOCKS: u32 = 32;

/// A batch ends once it has this many blocks with data (256 KiB), which bounds its memory and the delay of host I/O.
const BATCH_BLOCKS: u32 = 64;

/// Maximum number of concurrent reads of a batch.
const BATCH_READS: usize = 32;

/// Reads of a range before an error or a mismatch counts as permanent.
const READ_ATTEMPTS: u32 = 3;

/// Failure to copy a shard between lanes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// A lane operation failed.
    #[error(transparent)]
    Lane(#[from] LaneError),
    /// The shard was deleted, or the move was aborted.
    #[error("the shard was deleted or its move was aborted")]
    Canceled,
    /// The destination lane already stores the shard.
    #[error("the destination already stores the shard")]
    Exists,
    /// Recovery found writes that did not land, and no primary has resolved them yet (PROTOCOL R8).
    #[error("the shard has in-doubt writes from a crash; its volume must be opened or resynced first")]
    InDoubt,
    /// The shard has uncertain blocks (PROTOCOL S22).
    #[error(
        "the shard has lost metadata; its blocks must first be repaired from another replica, overwritten or accepted"
    )]
    Damaged,
}

/// Handling of blocks that the source device cannot read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BadSectors {
    /// Fail, because the device may have the only copy.
    Fail,
    /// Copy them as corrupt blocks, so that they are repaired from another replica.
    MarkLost,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExportProgress {
    /// Number of reads and frees still to be exported.
    pub pending: usize,
    /// Number of completed passes over the shard.
    pub passes: u32,
}

/// Consecutive blocks that all hold data or are all zeroed, or cells of a pack that one tag describes.
#[derive(Debug)]
pub(super) struct Run<D> {
    pub(super) extent: ExtentIndex,
    pub(super) blocks: Blocks,
    pub(super) data: Option<(D, Vec<Checksum>)>,
    /// Set if the extent is a pack.
    pub(super) tag: Option<Tag>,
}

/// A part of a shard's data, for [`Lane::import`].
#[derive(Debug)]
pub struct Batch<D> {
    /// Extents to free before the runs are applied.
    pub(super) freed: BTreeSet<ExtentIndex>,
    pub(super) runs: Vec<Run<D>>,
}

impl<D: Data> Batch<D> {
    /// Returns the size of the data in bytes.
    pub fn bytes(&self) -> u64 {
        self.runs.iter().filter_map(|run| run.data.as_ref()).map(|(data, _)| data.len() as u64).sum()
    }
}

/// Everything that replication knows about a shard besides its data, for [`Lane::finish_import`].
#[derive(Debug)]
pub struct ShardMetadata {
    pub(super) marks: ShardMarks,
    pub(super) extents: Vec<ExtentReport>,
    pub(super) uncommitted: Vec<Uncommitted>,
    pub(super) deleted: Option<DeletedSnapshots>,
    pub(super) lineage: Lineage,
}

/// An aligned range of [`CHUNK_BLOCKS`] blocks of an extent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
struct Chunk {
    extent: ExtentIndex,
    number: u32,
}

/// A completed change that an export has to repeat.
#[derive(Debug, Clone, Copy)]
pub(super) enum ExportChange {
    Changed(Blocks),
    Freed,
}

/// The changes that have not been exported yet.
#[derive(Debug)]
pub(super) struct Export {
    slot: ShardSlot,
    /// The blocks of each chunk that have yet to be read. No range is empty.
    pending: BTreeMap<Chunk, Range<u32>>,
    freed: BTreeSet<ExtentIndex>,
    /// The next chunk, so that a hot range does not starve the others.
    cursor: Chunk,
    passes: u32,
}

impl Export {
    fn add(&mut self, extent: ExtentIndex, blocks: Blocks) {
        for number in blocks.first() / CHUNK_BLOCKS..blocks.end().div_ceil(CHUNK_BLOCKS) {
            let first = blocks.first().max(number * CHUNK_BLOCKS);
            let end = blocks.end().min((number + 1) * CHUNK_BLOCKS);
            let range = self.pending.entry(Chunk { extent, number }).or_insert(first..end);
            *range = range.start.min(first)..range.end.max(end);
        }
    }

    /// Removes the ranges of the next batch.
    fn take(&mut self, may_have_data: impl Fn(ExtentIndex, Blocks) -> bool) -> Vec<(ExtentIndex, Blocks)> {
        let mut ranges = Vec::new();
        let mut blocks = 0;
        while blocks < BATCH_BLOCKS && ranges.len() < BATCH_READS {
            let Some((&chunk, pending)) = self.pending.range(self.cursor..).next() else {
                self.cursor = Chunk::default();
                self.passes = self.passes.saturating_add(1);
                break;
            };
            let range = Blocks::new(pending.start, pending.end - pending.start)
                .expect("a pending range lies within its chunk");
            debug_assert!(range.count() <= CHUNK_BLOCKS, "a pending range fits in one buffer");
            self.pending.remove(&chunk);
            self.cursor = Chunk { number: chunk.number + 1, ..chunk };
            if may_have_data(chunk.extent, range) {
                blocks += range.count();
            }
            ranges.push((chunk.extent, range));
        }
        ranges
    }
}

impl<W: World> Inner<W> {
    pub(super) fn is_exporting(&self, slot: ShardSlot) -> bool {
        self.exports.borrow().contains_key(&slot)
    }

    /// Records a change if the extent's shard is being exported.
    #[cold]
    pub(super) fn track_export(&self, extent: PhysicalExtent, change: ExportChange) {
        let &ExtentInfo { id, shard, .. } = self.tables.borrow().info(extent);
        let mut exports = self.exports.borrow_mut();
        let Some(export) = exports.get_mut(&shard) else { return };
        match change {
            ExportChange::Changed(_) if self.world.bug(Bug::MoveMissesWrites) => {}
            ExportChange::Changed(blocks) => export.add(id.index, blocks),
            ExportChange::Freed => {
                export.freed.insert(id.index);
            }
        }
    }

    fn with_export<T>(&self, id: ShardId, access: impl FnOnce(&mut Export) -> T) -> Result<T, TransferError> {
        self.journal.check()?;
        let slot = self.tables.borrow().slot(id).ok_or(TransferError::Canceled)?;
        let mut exports = self.exports.borrow_mut();
        let export = exports.get_mut(&slot).ok_or(TransferError::Canceled)?;
        Ok(access(export))
    }
}

impl<W: World> Lane<W> {
    /// Starts exporting a shard, or starts over. A lane can export several shards at once.
    ///
    /// # Errors
    /// Fails if the shard does not exist or has unresolved writes.
    pub fn begin_export(&self, id: ShardId) -> Result<(), TransferError> {
        let slot = self.slot(id).ok_or(TransferError::Canceled)?;
        if self.condition(id) != ShardCondition::Intact {
            return Err(TransferError::Damaged);
        }
        let committed = self.marks(slot).ok_or(TransferError::Canceled)?.committed;
        // The destination would report these records as valid.
        let tail = self.report(id).into_iter().flat_map(|report| &report.tail);
        for record in tail.filter(|record| record.version > committed) {
            if let TailKind::Write { checksums, .. } = &record.kind
                && checksums.iter().any(|(_, verdict)| *verdict != Verdict::Valid)
            {
                return Err(TransferError::InDoubt);
            }
        }
        let mut export = Export {
            slot,
            pending: BTreeMap::new(),
            freed: BTreeSet::new(),
            cursor: Chunk::default(),
            passes: 0,
        };
        for extent in self.extents_and_packs(slot) {
            export.add(extent.index, Blocks::ALL);
        }
        self.0.exports.borrow_mut().insert(slot, export);
        Ok(())
    }

    /// Stops tracking the changes of all shards.
    pub fn end_export(&self) {
        self.0.exports.take();
    }

    /// Returns the progress of a shard's export.
    ///
    /// # Errors
    /// Fails if the export has ended or the lane has stopped.
    pub fn export_progress(&self, id: ShardId) -> Result<ExportProgress, TransferError> {
        self.0.with_export(id, |export| ExportProgress {
            pending: export.pending.len() + export.freed.len(),
            passes: export.passes,
        })
    }

    /// Reads the next batch. If this fails or is canceled, or the batch is not imported, the move must be aborted.
    ///
    /// # Errors
    /// Fails if the export has ended or a read fails.
    pub async fn export(
        &self,
        id: ShardId,
        bad_sectors: BadSectors,
    ) -> Result<Batch<DataOf<W>>, TransferError> {
        self.0.wait_for_reclaim_step(id).await?;
        let slot = self.0.with_export(id, |export| export.slot)?;
        let _pin = self.0.pin_index(slot).await?;
        if self.condition(id) != ShardCondition::Intact {
            return Err(TransferError::Damaged);
        }
        let may_have_data = |index, blocks| {
            let extent = self.0.tables.borrow().find(ExtentId { segment: id.segment, index });
            extent.is_some_and(|extent| self.0.has_data(extent, blocks) != Some(false))
        };
        let (freed, ranges) = self
            .0
            .with_export(id, |export| (std::mem::take(&mut export.freed), export.take(may_have_data)))?;
        let reads = ranges.into_iter().map(|(index, blocks)| async move {
            let extent = ExtentId { segment: id.segment, index };
            match self.read_runs(extent, blocks).await {
                Err(LaneError::Disk(_)) if bad_sectors == BadSectors::MarkLost => {
                    self.salvage(extent, blocks).await
                }
                result => result,
            }
        });
        Ok(Batch { freed, runs: try_join_all(reads).await?.into_iter().flatten().collect() })
    }

    /// Returns a shard's metadata. No change may be in flight.
    ///
    /// # Errors
    /// Fails if the export has ended or the lane has stopped.
    pub fn export_metadata(&self, id: ShardId) -> Result<ShardMetadata, TransferError> {
        let slot = self.0.with_export(id, |export| export.slot)?;
        let marks = self.marks(slot).ok_or(TransferError::Canceled)?;
        let uncommitted = self.0.tables.borrow().shards[&slot].uncommitted.iter().cloned().collect();
        let deleted = self.0.layers.deleted.borrow().get(&slot).cloned();
        let extents = self.extents_and_packs(slot);
        let lineage = self.0.lineage(slot);
        Ok(ShardMetadata { marks, extents, uncommitted, deleted, lineage })
    }

    /// Reads blocks with their stored checksums. Corrupt blocks are copied as they are, so they stay detectable.
    async fn read_runs(&self, id: ExtentId, blocks: Blocks) -> Result<Vec<Run<DataOf<W>>>, LaneError> {
        let checksummer = Checksummer::accelerated::<W>(id);
        let mut attempts = 0;
        loop {
            let stored = self.checksums(id).await?;
            if !stored[blocks.indices()].iter().any(|checksum| checksum.has_data()) {
                return Ok(self.split(id, blocks, &stored[blocks.indices()], None));
            }
            attempts += 1;
            let Unverified { buffer, checksums } = match self.read_unverified(id, blocks).await {
                Ok(Some(read)) => read,
                // The blocks were zeroed meanwhile.
                Ok(None) => continue,
                Err(LaneError::Disk(_)) if attempts < READ_ATTEMPTS => continue,
                Err(error) => return Err(error),
            };
            let matches = |block, bytes: &[u8], checksum: Checksum| {
                let address =
                    self.0.tag(id, block).map_or(LogicalBlock { extent: id.index, block }, Tag::address);
                !checksum.has_data() || checksummer.checksum_at(address, bytes) == checksum
            };
            let mut all = (blocks.first()..).zip(buffer.chunks_exact(BLOCK_BYTES)).zip(&checksums);
            if attempts >= READ_ATTEMPTS
                || all.all(|((block, bytes), checksum)| matches(block, bytes, *checksum))
            {
                return Ok(self.split(id, blocks, &checksums, Some(&buffer.freeze())));
            }
        }
    }

    /// Reads block by block, and replaces the unreadable ones with zeroes that fail their checksums. Those can still
    /// prove that a returning replica has the current data (PROTOCOL R27).
    async fn salvage(&self, id: ExtentId, blocks: Blocks) -> Result<Vec<Run<DataOf<W>>>, LaneError> {
        let mut runs = Vec::new();
        for block in blocks.singles() {
            let salvaged = match self.read_runs(id, block).await {
                Err(LaneError::Disk(error)) => {
                    tracing::warn!(extent = %id, %error, "moved unreadable block; a read or scrub will repair it");
                    let mut zeroes = self.0.world.spare_buffer(1);
                    zeroes.fill(0);
                    let stored =
                        self.checksums(id).await.map_or(Checksum::LOST, |all| all[block.first() as usize]);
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
            let Some(tag) = self.0.tag(id, cell.first()) else { break };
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

/// Splits a range into runs, omitting blocks that were never written (PROTOCOL S14).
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
