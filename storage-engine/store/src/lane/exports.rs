//! Tracks which blocks the export of a shard still has to read (PROTOCOL V1).

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use ashlar_io::{Bug, World};

use super::base::LaneBase;
use super::device::LaneDevice;
use super::journal::Journal;
use super::tables::Tables;
use super::tables::extents::ExtentInfo;
use super::types::LaneError;
use crate::format::PhysicalExtent;
use crate::format::shard::ShardSlot;
use crate::ids::{Blocks, EXTENT_BLOCKS, ExtentIndex, LogicalBlock, ShardId};

/// Blocks per read (128 KiB). Fits the largest buffer of every [`World`].
const CHUNK_BLOCKS: u32 = 32;

/// A batch ends once it has this many blocks with data (256 KiB), which bounds its memory and the delay of host I/O.
const BATCH_BLOCKS: u32 = 64;

/// Maximum number of concurrent reads of a batch.
const BATCH_READS: usize = 32;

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
    /// Some of the copy is only in memory (PROTOCOL S34).
    #[error("the destination device has unwritable blocks; replace it")]
    Unwritable,
    /// The shard has uncertain blocks (PROTOCOL S22).
    #[error(
        "the shard has lost metadata; its blocks must first be repaired from another replica, overwritten or accepted"
    )]
    Damaged,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExportProgress {
    /// Number of reads and frees still to be exported.
    pub pending: usize,
    /// Number of completed passes over the shard.
    pub passes: u32,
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

/// The changes that one batch has to send.
pub(super) struct PendingChanges {
    /// Extents to free before the ranges are applied.
    pub(super) freed: BTreeSet<ExtentIndex>,
    pub(super) ranges: Vec<(ExtentIndex, Blocks)>,
}

/// The changes that have not been exported yet.
#[derive(Debug)]
struct Export {
    slot: ShardSlot,
    /// The blocks of each chunk that have yet to be read. No range is empty.
    pending: BTreeMap<Chunk, Range<u32>>,
    freed: BTreeSet<ExtentIndex>,
    /// The next chunk, so that a hot range does not starve the others.
    cursor: Chunk,
    passes: u32,
    /// The blocks that are given up if they are unreadable, counted from the start of the segment.
    accepted: Vec<Range<u64>>,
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

/// The changes that each shard which is being exported still has to send.
pub(super) struct Exports<W: World> {
    device: Rc<LaneDevice<W>>,
    journal: Rc<Journal<W>>,
    tables: Rc<RefCell<Tables>>,
    exports: RefCell<BTreeMap<ShardSlot, Export>>,
}

impl<W: World> Exports<W> {
    pub(super) fn new(base: &LaneBase<W>) -> Rc<Self> {
        Rc::new(Self {
            device: Rc::clone(&base.device),
            journal: Rc::clone(&base.journal),
            tables: Rc::clone(&base.tables),
            exports: RefCell::default(),
        })
    }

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
            ExportChange::Changed(_) if self.device.world.bug(Bug::MoveMissesWrites) => {}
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

    /// Implements [`crate::lane::Lane::end_export`].
    pub(super) fn end_export(&self) {
        self.exports.take();
    }

    /// Implements [`crate::lane::Lane::export_progress`].
    pub(super) fn export_progress(&self, id: ShardId) -> Result<ExportProgress, TransferError> {
        self.with_export(id, |export| ExportProgress {
            pending: export.pending.len() + export.freed.len(),
            passes: export.passes,
        })
    }

    /// Marks all blocks of a shard as pending, and tracks its changes from now on.
    pub(super) fn start_export(&self, slot: ShardSlot) {
        let mut export = Export {
            slot,
            pending: BTreeMap::new(),
            freed: BTreeSet::new(),
            cursor: Chunk::default(),
            passes: 0,
            accepted: Vec::new(),
        };
        for extent in self.tables.borrow().extent_reports(slot) {
            export.add(extent.index, Blocks::ALL);
        }
        self.exports.borrow_mut().insert(slot, export);
    }

    /// Implements [`crate::lane::Lane::accept_unreadable`].
    pub(super) fn accept_unreadable(
        &self,
        id: ShardId,
        blocks: Vec<Range<u64>>,
    ) -> Result<(), TransferError> {
        self.with_export(id, |export| export.accepted = blocks)
    }

    /// Returns whether [`Self::accept_unreadable`] has named a block.
    pub(super) fn is_accepted(&self, slot: ShardSlot, address: LogicalBlock) -> bool {
        let block = u64::from(address.extent.0) * u64::from(EXTENT_BLOCKS) + u64::from(address.block);
        let exports = self.exports.borrow();
        exports.get(&slot).is_some_and(|export| export.accepted.iter().any(|range| range.contains(&block)))
    }

    /// Stops tracking the changes of one shard.
    pub(super) fn cancel_export(&self, slot: ShardSlot) {
        self.exports.borrow_mut().remove(&slot);
    }

    /// Returns the slot of a shard. Fails if its export has ended or the lane has stopped.
    pub(super) fn export_slot(&self, id: ShardId) -> Result<ShardSlot, TransferError> {
        self.with_export(id, |export| export.slot)
    }

    /// Takes the changes for the next batch. Only ranges that `may_have_data` count toward its size.
    pub(super) fn next_changes(
        &self,
        id: ShardId,
        may_have_data: impl Fn(ExtentIndex, Blocks) -> bool,
    ) -> Result<PendingChanges, TransferError> {
        self.with_export(id, |export| PendingChanges {
            freed: std::mem::take(&mut export.freed),
            ranges: export.take(may_have_data),
        })
    }

    /// Returns whether any shard is being exported.
    #[inline]
    pub(super) fn has_exports(&self) -> bool {
        !self.exports.borrow().is_empty()
    }
}
