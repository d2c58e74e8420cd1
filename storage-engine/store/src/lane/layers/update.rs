//! Writes, discards and erasures within a delta. None of them affects another delta (SNAPSHOTS L1).

use ashlar_io::{Bug, World};

use super::locks::RangeGuard;
use super::placement::{Mark, Reservation, redirect};
use super::{Layers, Refusals, logical_extent};
use crate::checksum::Checksum;
use crate::format::shard::Origin;
use crate::format::{PhysicalExtent, Record, Tag, TagKind};
use crate::ids::{Blocks, Delta, ExtentId, Layer, ShardId, Version};
use crate::lane::allocator::space_limit::Purpose;
use crate::lane::allocator::subject;
use crate::lane::journal::SpaceClass;
use crate::lane::journal::progress::Ticket;
use crate::lane::layer_index::entry::{Entry, Location, PerBlock, Run};
use crate::lane::layer_types::Lineage;
use crate::lane::shard_guard::ShardGuard;
use crate::lane::tables::shards::UncommittedKind;
use crate::lane::types::{Change, DataOf, LaneError, Write};

/// A write of at least this many blocks to the start of a clone's untouched extent is taken for part of a stream. Few
/// random writes hit that place, so they at most double the space that the clone needs.
const STREAM_BLOCKS_MIN: u32 = 4;

/// Keeps reclamation away from an update's blocks, and its shard from being deleted or evicted.
struct UpdateGuard<'a> {
    _range: RangeGuard<'a>,
    _preparing: ShardGuard<'a>,
}

/// Finds space for one update. A full lane waits for a slab before it refuses an allocation (PROTOCOL S7). Updates
/// that were queued meanwhile are refused at once, or their waits would add up to a replica timeout.
struct UpdateSpace<'a, W: World> {
    layers: &'a Layers<W>,
    shard: ShardId,
    change: Change,
    /// The lane's number of refusals when the update arrived.
    refusals: u64,
}

impl<'a, W: World> UpdateSpace<'a, W> {
    fn check_not_refused(&self) -> Result<(), LaneError> {
        let Refusals { count, is_temporary } = self.layers.refusals.get();
        if count == self.refusals || self.layers.allocator.has_free_extent() {
            return Ok(());
        }
        Err(LaneError::NoSpace { extent: self.change.extent, is_temporary })
    }

    async fn reserve_cells(&self, delta: Delta, count: usize) -> Result<Reservation<'a, W>, LaneError> {
        if let Some(reservation) = self.layers.try_reserve_cells(self.change, count) {
            return Ok(reservation);
        }
        self.check_not_refused()?;
        self.layers.reserve_cells(self.shard, self.change, count, self.purpose(delta)).await
    }

    /// Tells first writes, which a reservation covers, from copies on write (SNAPSHOTS F9).
    fn purpose(&self, delta: Delta) -> Purpose {
        let Change { shard, extent, .. } = self.change;
        let has_old_home = !delta.is_base() && self.layers.tables.borrow().find(extent).is_some();
        let cells = self.layers.index.cells();
        let has_old_cells = cells.entries(shard, extent.index).any(|entry| !delta.contains(entry.layer));
        if has_old_home || has_old_cells { Purpose::Other } else { Purpose::FirstWrite(extent.index) }
    }
}

impl<W: World> Layers<W> {
    /// Implements [`crate::lane::Lane::write_layer`].
    #[inline]
    pub(in crate::lane) async fn write_layer(
        &self,
        delta: Delta,
        write: &Write<'_, DataOf<W>>,
    ) -> Result<(), LaneError> {
        // This future is part of every write command, so it contains only the waits of the common case.
        let Some((_guard, placed, tag)) = self.try_begin_run(delta, write) else {
            return Box::pin(self.write_scattered(delta, write)).await;
        };
        // An error has stopped the lane, so the cells need not be released.
        self.place_data(&placed, tag).await
    }

    /// Implements [`Lane::write_layer`] for writes that have to wait or need several device I/Os.
    ///
    /// [`Lane::write_layer`]: crate::lane::Lane::write_layer
    async fn write_scattered(&self, delta: Delta, write: &Write<'_, DataOf<W>>) -> Result<(), LaneError> {
        let change = write.change;
        let (space, _guard) = self.begin_update(change, write.blocks).await?;
        self.record_delta(change.shard, delta);
        self.allocator.require_log(change).await?;
        let existing = self.existing_targets(delta, change, write.blocks);
        let missing = existing.iter().filter(|target| target.is_none()).count();
        let reservation = space.reserve_cells(delta, missing).await?;
        let mut new = reservation.cells.iter().map(|cell| (*cell, delta.last()));
        let targets: PerBlock<_> =
            existing.iter().filter_map(|target| target.or_else(|| new.next())).collect();
        debug_assert!(
            targets.iter().all(|(_, layer)| self.overwritable(delta).contains(*layer)),
            "a write changes only its own delta"
        );
        let needs_home = targets.iter().any(|(target, _)| target.index == change.extent.index);
        if needs_home && self.home(change, delta).is_none() {
            space.check_not_refused()?;
            Box::pin(self.begin_allocation(change, Purpose::of(change))).await?;
        }
        self.journal_update(change, tag(TagKind::Data, delta, change, write.blocks), write.checksums).await?;
        self.scatter(write, &targets).await
    }

    /// Implements [`crate::lane::Lane::zero_layer`].
    pub(in crate::lane) async fn zero_layer(
        &self,
        delta: Delta,
        change: Change,
        blocks: Blocks,
    ) -> Result<(), LaneError> {
        let (space, _guard) = self.begin_update(change, Blocks::ALL).await?;
        let tag = tag(TagKind::Zero, delta, change, blocks);
        self.record_delta(change.shard, delta);
        let mut obsolete = self.overlapping_entries(delta, change, blocks);
        let covering = obsolete
            .iter()
            .copied()
            .find(|old| old.kind == TagKind::Zero && old.layer == tag.layer && old.blocks.contains(blocks));
        obsolete.retain(|old| blocks.contains(old.blocks) && Some(*old) != covering);
        let has_home = self.home(change, delta).is_some();
        let reservation = match (covering, has_home) {
            (Some(_), _) => None,
            (None, false) => Some(space.reserve_cells(delta, 1).await?),
            // One cell can replace the whole home, but a discard must not fail for lack of that cell.
            (None, true) if blocks != Blocks::ALL => None,
            (None, true) if self.allocator.has_free_extent() => space.reserve_cells(delta, 1).await.ok(),
            (None, true) => self.try_reserve_cells(change, 1),
        };
        let mark = match (covering, &reservation) {
            // The tag is unchanged, but the record updates the pack's version for resync.
            (Some(range), _) => Mark::cell(range.cell, range.tag(tag.index)),
            (None, Some(reservation)) => Mark::cell(reservation.cells[0], tag),
            (None, None) => Mark { index: tag.index, blocks, tag },
        };
        let mut marks = Vec::new();
        if !self.device.world.bug(Bug::DiscardExposesInherited) {
            marks.push(mark);
        }
        Mark::push_releases(obsolete, &mut marks);
        self.journal_update(change, tag, &[]).await?;
        self.place_marks(change, &marks).await?;
        if has_home && blocks == Blocks::ALL && mark.index != tag.index {
            self.free_unreported(change).await?;
        }
        Ok(())
    }

    /// Implements [`crate::lane::Lane::erase_layer`].
    pub(in crate::lane) async fn erase_layer(
        &self,
        delta: Delta,
        change: Change,
        blocks: Blocks,
    ) -> Result<(), LaneError> {
        let index = change.extent.index;
        let (space, _guard) = self.begin_update(change, Blocks::ALL).await?;
        let mut entries = self.overlapping_entries(delta, change, blocks);
        if self.device.world.bug(Bug::RemoveNewestVersionOnly) {
            let newest = self.index.cells().newest(change.shard, index, delta, blocks);
            entries.retain(|entry| newest.contains(&Some(*entry)));
        }
        self.record_delta(change.shard, delta);
        let splits = entries.iter().filter(|entry| remainders(entry.blocks, blocks).count() == 2).count();
        let reservation = space.reserve_cells(delta, splits).await?;
        let mut spare = reservation.cells.iter();
        let update = self.journal_update(change, tag(TagKind::Absent, delta, change, blocks), &[]).await?;
        // Oldest first, starting with the home, so that a crash cannot expose an older version (SNAPSHOTS L5).
        let mut marks = Vec::new();
        match self.home(change, delta) {
            Some(_) if blocks == Blocks::ALL => self.free_unreported(change).await?,
            Some(_) => marks.push(Mark { index, blocks, tag: Tag::FREE }),
            None => {}
        }
        entries.sort_unstable();
        for entry in entries {
            let mut kept = remainders(entry.blocks, blocks).map(|blocks| Tag { blocks, ..entry.tag(index) });
            let first = kept.next().unwrap_or(Tag::FREE);
            if let Some(second) = kept.next()
                && let Some(cell) = spare.next()
            {
                marks.push(Mark::cell(*cell, second));
            }
            debug_assert!(delta.contains(entry.layer), "an erasure changes only its own delta");
            Mark::cell(entry.cell, first).push_to(&mut marks);
        }
        debug_assert!(spare.next().is_none(), "each split zero range takes one cell");
        self.place_marks(change, &marks).await?;
        match update {
            Some(ticket) => self.journal.wait_durable(&ticket).await,
            None => Ok(()),
        }
    }

    /// Frees a home or pack with a record that recovery does not report to replication.
    pub(super) async fn free_unreported(&self, change: Change) -> Result<(), LaneError> {
        self.writer.free(Change { version: Version::ZERO, origin: Origin::Copy, ..change }).await
    }

    /// Validates an update, and returns its shard and logical extent.
    #[inline]
    fn check_update(&self, change: Change) -> Result<(ShardId, ExtentId), LaneError> {
        let segment = change.extent.segment;
        let shard = self.tables.borrow().shards.get(&change.shard).map(|state| state.id);
        let Some(shard) = shard.filter(|shard| shard.segment == segment) else {
            return Err(LaneError::MissingShard { segment });
        };
        Ok((shard, logical_extent(shard, change.extent.index)?))
    }

    /// Validates an update and locks `blocks`. Updates that edit zero ranges lock the whole extent.
    async fn begin_update<'a>(
        &'a self,
        change: Change,
        blocks: Blocks,
    ) -> Result<(UpdateSpace<'a, W>, UpdateGuard<'a>), LaneError> {
        self.device.check_writable()?;
        let (shard, extent) = self.check_update(change)?;
        let space = UpdateSpace { layers: self, shard, change, refusals: self.refusals.get().count };
        let waiting = self.index.begin_waiting(change.shard);
        self.index.wait_for_index_room().await;
        drop(waiting);
        let preparing = self.index.begin_preparing(change.shard);
        let range = self.locks.lock(extent, blocks).await;
        self.journal.wait_for_recovery_result().await?;
        self.index.load_index(change.shard).await?;
        Ok((space, UpdateGuard { _range: range, _preparing: preparing }))
    }

    /// Locks and journals a write, if that needs no waiting and its blocks go to consecutive locations. Returns the
    /// write to these locations and their tag.
    #[inline(never)]
    fn try_begin_run<'a>(
        &self,
        delta: Delta,
        write: &Write<'a, DataOf<W>>,
    ) -> Option<(UpdateGuard<'_>, Write<'a, DataOf<W>>, Tag)> {
        let Write { change, blocks, .. } = *write;
        let must_wait = self.allocator.lacks_log() || self.journal.is_in_doubt() || self.index.lacks_room();
        if must_wait || !self.journal.has_space(SpaceClass::Ordinary) {
            return None;
        }
        self.journal.check().ok()?;
        let (_, extent) = self.check_update(change).ok()?;
        let range = self.locks.try_lock(extent, blocks)?;
        self.record_delta(change.shard, delta);
        let overwritten = self.overwritable(delta);
        let run = self.index.cells().run(change.shard, extent.index, overwritten, blocks)?;
        let (first, layer) = match run {
            Run::Cells(first, layer) => (first, layer),
            Run::Absent if self.uses_home(change, overwritten, blocks) => {
                self.home(change, overwritten)?;
                (Location { index: extent.index, block: blocks.first() }, Layer::BASE)
            }
            Run::Absent => {
                let mut index = self.index.cells_mut();
                let index = index.get_mut(change.shard)?;
                index.prefetch::<W>(extent.index, blocks.first());
                (index.packs.reserve_run(blocks.count())?, delta.last())
            }
        };
        assert!(overwritten.contains(layer), "a write changes only its own delta");
        let tag = tag(TagKind::Data, delta, change, blocks);
        self.append_update(change, tag, write.checksums);
        let guard = UpdateGuard { _range: range, _preparing: self.index.begin_preparing(change.shard) };
        let change = redirect(change, first.index);
        let blocks = first.blocks(blocks.count() as usize);
        Some((guard, Write { change, blocks, ..*write }, Tag { layer, ..tag }))
    }

    /// Returns the layers whose data a write to `delta` overwrites in place.
    fn overwritable(&self, delta: Delta) -> Delta {
        if self.device.world.bug(Bug::OverwriteSnapshotBlock) { Delta::through(delta.last()) } else { delta }
    }

    /// Returns the extent's home, if it is allocated and part of `delta`.
    fn home(&self, change: Change, delta: Delta) -> Option<PhysicalExtent> {
        if delta.is_base() { self.tables.borrow().find(change.extent) } else { None }
    }

    /// Returns whether the blocks of a write that have no cell in `delta` go to the home (SNAPSHOTS L1).
    fn uses_home(&self, change: Change, delta: Delta, blocks: Blocks) -> bool {
        let starts_stream = || {
            blocks.first() == 0
                && blocks.count() >= STREAM_BLOCKS_MIN
                && !self.index.cells().contains(change.shard, change.extent.index)
        };
        delta.is_base()
            && (self.lineage(change.shard) == Lineage::Original
                || self.home(change, delta).is_some()
                || starts_stream())
    }

    /// Returns for each block where the delta can overwrite it, or `None` if it needs a new cell.
    fn existing_targets(
        &self,
        delta: Delta,
        change: Change,
        blocks: Blocks,
    ) -> PerBlock<Option<(Location, Layer)>> {
        let delta = self.overwritable(delta);
        let index = change.extent.index;
        let newest = self.index.cells().newest(change.shard, index, delta, blocks);
        let uses_home = self.uses_home(change, delta, blocks);
        let target = |(block, newest): (u32, Option<Entry>)| match newest {
            Some(entry) => (entry.kind == TagKind::Data).then_some((entry.cell, entry.layer)),
            None => uses_home.then_some((Location { index, block }, Layer::BASE)),
        };
        (blocks.first()..).zip(newest).map(target).collect()
    }

    fn overlapping_entries(&self, delta: Delta, change: Change, blocks: Blocks) -> Vec<Entry> {
        let index = self.index.cells();
        let entries = index.entries(change.shard, change.extent.index);
        entries.filter(|entry| delta.contains(entry.layer) && entry.blocks.overlaps(blocks)).collect()
    }

    /// Journals a replicated change as a whole, ahead of its placements, and retains it until it is committed.
    async fn journal_update(
        &self,
        change: Change,
        tag: Tag,
        checksums: &[Checksum],
    ) -> Result<Option<Ticket>, LaneError> {
        self.journal.wait_for_space(SpaceClass::Ordinary).await?;
        Ok(self.append_update(change, tag, checksums))
    }

    /// Like [`Self::journal_update`], if the journal has space.
    #[inline]
    fn append_update(&self, change: Change, tag: Tag, checksums: &[Checksum]) -> Option<Ticket> {
        debug_assert!(self.locks.is_requested(change.extent, tag.blocks), "an update locks its blocks");
        debug_assert!(!self.journal.is_in_doubt(), "no later recovery can revive a freed cell");
        if change.origin != Origin::Shard {
            return None;
        }
        let subject = subject(change, PhysicalExtent(0));
        let Tag { kind, layer, blocks, .. } = tag;
        let ticket = self.journal.append(&Record::Updated { subject, tag, checksums: checksums.into() });
        ticket.done();
        let checksums = self.tables.borrow_mut().copy_checksums(checksums);
        self.writer.track_uncommitted(
            &ticket,
            subject,
            UncommittedKind::Layered { kind, layer, blocks, checksums },
        );
        Some(ticket)
    }
}

fn tag(kind: TagKind, delta: Delta, change: Change, blocks: Blocks) -> Tag {
    Tag { kind, layer: delta.last(), index: change.extent.index, blocks }
}

/// Iterates over the parts of `range` before and after `removed`, which overlaps it.
fn remainders(range: Blocks, removed: Blocks) -> impl Iterator<Item = Blocks> {
    let before = Blocks::new(range.first(), removed.first().saturating_sub(range.first()));
    let after = Blocks::new(removed.end(), range.end().saturating_sub(removed.end()));
    before.into_iter().chain(after)
}
