//! Allocates cells, and journals what cells and homes hold.
//!
//! Data takes the ordinary write path with a record that also carries its tag, so a cell is exactly as durable as a
//! block of a volume without snapshots (SNAPSHOTS L3).

use std::rc::Rc;

use ashlar_io::{BLOCK_BYTES, Data, World};
use futures_util::future::join_all;

use super::{Layers, Refusals};
use crate::checksum::Checksum;
use crate::format::pack::PACK_CELLS;
use crate::format::{Record, Tag, TagKind};
use crate::ids::{Blocks, ExtentId, ExtentIndex, Layer, ShardId};
use crate::lane::allocator::space_limit::Purpose;
use crate::lane::allocator::subject;
use crate::lane::exports::ExportChange;
use crate::lane::journal::SpaceClass;
use crate::lane::layer_index::entry::{Entry, Location, PerBlock};
use crate::lane::layer_index::packs::pack_ids;
use crate::lane::types::{Change, DataOf, LaneError, Write};

/// Marks that are appended after one check for journal space: three journal blocks.
const MARKS_PER_BATCH: usize = 224;

/// A placement without data: zeroes or clears blocks of a home, stores a zero range in a cell, or releases cells.
#[derive(Debug, Clone, Copy)]
pub(in crate::lane) struct Mark {
    /// Extent index of the pack or home.
    pub(in crate::lane) index: ExtentIndex,
    pub(in crate::lane) blocks: Blocks,
    pub(in crate::lane) tag: Tag,
}

impl Mark {
    /// Gives a cell a tag that has no data.
    pub(super) fn cell(cell: Location, tag: Tag) -> Self {
        Self { index: cell.index, blocks: cell.blocks(1), tag }
    }

    /// Appends the mark to a list, as an extension of the last one if possible.
    pub(super) fn push_to(self, marks: &mut Vec<Self>) {
        if let Some(last) = marks.last_mut()
            && last.index == self.index
            && last.tag == self.tag
            && let Some(blocks) = last.blocks.join(self.blocks)
        {
            last.blocks = blocks;
        } else {
            marks.push(self);
        }
    }

    /// Appends the releases of `entries`, oldest first. Any prefix then leaves each block with its newest version or
    /// none (SNAPSHOTS L5).
    pub(super) fn push_releases(mut entries: Vec<Entry>, marks: &mut Vec<Self>) {
        entries.sort_unstable();
        for entry in entries {
            Self::cell(entry.cell, Tag::FREE).push_to(marks);
        }
    }
}

/// Cells that are set aside for one change. Those that have no tag are released on drop, so this must not outlive the
/// change's lock.
pub(super) struct Reservation<'a, W: World> {
    layers: &'a Layers<W>,
    change: Change,
    pub(super) cells: PerBlock<Location>,
}

impl<W: World> Drop for Reservation<'_, W> {
    fn drop(&mut self) {
        for cell in &self.cells {
            if self.layers.is_free_cell(self.change, *cell)
                && let Some(index) = self.layers.index.cells_mut().get_mut(self.change.shard)
            {
                index.packs.release(cell.index, cell.block..cell.block + 1);
            }
        }
    }
}

impl<W: World> Layers<W> {
    /// Returns whether the map of a pack in the segment of `change` has no tag for `cell`.
    pub(super) fn is_free_cell(&self, change: Change, cell: Location) -> bool {
        self.index.tag(ExtentId { index: cell.index, ..change.extent }, cell.block) == Some(Tag::FREE)
    }

    /// Reserves cells in the shard's existing packs.
    pub(super) fn try_reserve_cells(&self, change: Change, count: usize) -> Option<Reservation<'_, W>> {
        let cells = match count {
            0 => PerBlock::new(),
            _ => self.index.cells_mut().get_mut(change.shard)?.packs.reserve(count)?,
        };
        debug_assert_eq!(cells.len(), count, "a reservation is complete");
        debug_assert!(
            cells.iter().all(|cell| self.is_free_cell(change, *cell)),
            "a reserved cell has no tag"
        );
        Some(Reservation { layers: self, change, cells })
    }

    /// Reserves cells, and allocates packs as needed.
    pub(super) async fn reserve_cells(
        &self,
        shard: ShardId,
        change: Change,
        count: usize,
        purpose: Purpose,
    ) -> Result<Reservation<'_, W>, LaneError> {
        let mut failure = None;
        loop {
            if let Some(reservation) = self.try_reserve_cells(change, count) {
                return Ok(reservation);
            }
            if let Some(error) = failure {
                return Err(error);
            }
            // Writes that run out of cells at the same time choose the same ID, and so allocate only one pack.
            let pack = pack_ids(shard).find(|pack| self.tables.borrow().find(*pack).is_none());
            let pack = pack.ok_or(LaneError::NoSpace { extent: change.extent, is_temporary: false })?;
            // Cells may be released while the allocation waits for space, so a failure is followed by another attempt.
            failure = match Box::pin(self.begin_allocation(redirect(change, pack.index), purpose)).await {
                Err(LaneError::NoSpace { is_temporary, .. }) => {
                    Some(LaneError::NoSpace { extent: change.extent, is_temporary })
                }
                result => result.err(),
            };
        }
    }

    /// Allocates an extent unless it exists. Does not wait for the record, which can therefore share a journal block
    /// with the first write.
    pub(super) async fn begin_allocation(&self, change: Change, purpose: Purpose) -> Result<(), LaneError> {
        self.journal.wait_for_space(SpaceClass::Ordinary).await?;
        let allocated = self.allocator.allocate(change, purpose).await;
        if let Err(LaneError::NoSpace { is_temporary, .. }) = allocated {
            self.refusals.update(|old| Refusals { count: old.count + 1, is_temporary });
        }
        let Some(target) = allocated? else { return Ok(()) };
        let journal = Rc::clone(&self.journal);
        let allocator = Rc::clone(&self.allocator);
        self.tasks.spawn(async move {
            if let Some(ticket) = &target.allocation
                && journal.wait_durable(ticket).await.is_ok()
            {
                allocator.end_write(&target);
            }
        });
        Ok(())
    }

    /// Writes data to the pack or home that `write` names.
    pub(in crate::lane) fn place_data(
        &self,
        write: &Write<'_, DataOf<W>>,
        tag: Tag,
    ) -> impl Future<Output = Result<(), LaneError>> {
        debug_assert_eq!(tag.kind, TagKind::Data, "only data is written to the device");
        if write.change.extent.is_pack() {
            assert!(write.blocks.end() <= PACK_CELLS, "data never overwrites a pack map");
        } else {
            debug_assert!(
                tag.index == write.change.extent.index && tag.blocks == write.blocks,
                "a home stores each block at its own address"
            );
        }
        self.writer.write_with(write, tag)
    }

    /// Writes each block of a logical write to its target, in parallel. The target extents must be allocated.
    pub(super) async fn scatter(
        &self,
        write: &Write<'_, DataOf<W>>,
        targets: &[(Location, Layer)],
    ) -> Result<(), LaneError> {
        assert_eq!(targets.len(), write.blocks.count() as usize, "each block has a target");
        let index = write.change.extent.index;
        let mut offset = 0;
        let runs = targets.chunk_by(|(a, a_layer), (b, b_layer)| a.is_followed_by(*b) && a_layer == b_layer);
        let is_single = runs.clone().nth(1).is_none();
        let mut pieces = runs.map(|run| {
            let (target, layer) = run[0];
            let start = offset;
            offset += run.len();
            async move {
                let end = start + run.len();
                let piece = Write {
                    change: redirect(write.change, target.index),
                    blocks: target.blocks(run.len()),
                    checksums: &write.checksums[start..end],
                    data: &write.data.slice(start * BLOCK_BYTES..end * BLOCK_BYTES),
                };
                let blocks = Location { index, block: write.blocks.first() + start as u32 }.blocks(run.len());
                self.place_data(&piece, Tag { kind: TagKind::Data, layer, index, blocks }).await
            }
        });
        if is_single && let Some(piece) = pieces.next() {
            return piece.await;
        }
        join_all(pieces).await.into_iter().collect()
    }

    /// Journals and applies marks in order. A crash may keep any prefix of them.
    pub(in crate::lane) async fn place_marks(&self, change: Change, marks: &[Mark]) -> Result<(), LaneError> {
        for batch in marks.chunks(MARKS_PER_BATCH) {
            self.journal.wait_for_space(SpaceClass::Ordinary).await?;
            let mut records = Vec::with_capacity(batch.len());
            for &Mark { index, blocks, tag } in batch {
                let change = redirect(change, index);
                let Some(extent) = self.tables.borrow().find(change.extent) else { continue };
                let Some(marker) = tag.kind.marker() else { continue };
                let record = Record::Placed {
                    subject: subject(change, extent),
                    blocks,
                    tag,
                    checksums: [][..].into(),
                    log_address: None,
                };
                let ticket = self.journal.append(&record);
                ticket.mark_completed();
                records.push((ticket, change.extent, extent, blocks, tag, marker));
            }
            let Some((last, ..)) = records.last() else { continue };
            self.journal.wait_durable(last).await?;
            for (ticket, id, extent, blocks, tag, marker) in records {
                debug_assert!(ticket.is_written(), "a map reflects only written records");
                self.writer.publish_cleared(extent, change.version, blocks, marker);
                self.index.publish_tags(id, blocks, tag);
                if marker == Checksum::UNWRITTEN && !id.is_pack() {
                    // An export skips unwritten blocks, so it has to start the extent over.
                    self.exports.track_export(extent, ExportChange::Freed);
                    self.exports.track_export(extent, ExportChange::Changed(Blocks::ALL));
                }
                ticket.mark_applied();
            }
            if let Some(index) = self.index.cells_mut().get_mut(change.shard) {
                index.last_reclaim.is_outdated = true;
            }
        }
        Ok(())
    }
}

/// Returns `change` for another extent of the same segment.
pub(super) fn redirect(change: Change, index: ExtentIndex) -> Change {
    Change { extent: ExtentId { index, ..change.extent }, ..change }
}
