//! In-memory state of a lane: slabs, extents and shards.
//!
//! This state may be ahead of the durable journal. Checkpoints write only [`ExtentInfo::entry`], which never is.

pub(super) mod extents;
pub(super) mod io_guard;
pub(super) mod shards;

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};

use ashlar_io::Buffer;
use rustc_hash::{FxHashMap, FxHashSet};

use self::extents::{ExtentInfo, ExtentState, SlabState, Slabs};
use self::shards::{ShardState, WriteChecksums};
use super::journal::MarkSource;
use super::pack_maps::PackMaps;
use super::types::{ExtentReport, Occupancy, Space};
use crate::checksum::Checksum;
use crate::format::shard::ShardSlot;
use crate::format::{Entry, JournalBuilder, Layout, PageRef, PhysicalExtent, Record, Slab, TablePage};
use crate::ids::{ExtentId, ShardId, Version};

/// Maximum number of checksum vectors kept for reuse by large writes.
const SPARE_CHECKSUM_VECTORS: usize = 1024;

impl<B: Buffer> MarkSource<B> for RefCell<Tables> {
    fn append(&self, block: &mut JournalBuilder<B>) -> u32 {
        let mut tables = self.borrow_mut();
        let mut added = 0;
        while let Some(slot) = tables.pending_marks.front().copied() {
            if let Some(shard) = tables.shards.get_mut(&slot) {
                let record = Record::Committed { shard: slot, version: shard.committed };
                if block.push(&record).is_none() {
                    break;
                }
                shard.mark_pending = false;
                added += 1;
            }
            tables.pending_marks.pop_front();
        }
        added
    }

    fn pending(&self) -> bool {
        !self.borrow().pending_marks.is_empty()
    }
}

/// Maps logical to physical extents and lists the extents of each shard.
#[derive(Debug, Default)]
struct ExtentMap {
    by_id: FxHashMap<ExtentId, PhysicalExtent>,
    by_shard: FxHashMap<ShardSlot, FxHashSet<PhysicalExtent>>,
    /// Number of times that an extent or a shard was added or removed.
    changes: u64,
    /// Number of extents in each slab that has any.
    by_slab: FxHashMap<Slab, u32>,
    extents_per_slab: u32,
}

impl ExtentMap {
    fn insert(&mut self, id: ExtentId, shard: ShardSlot, extent: PhysicalExtent) {
        self.changes += 1;
        self.by_id.insert(id, extent);
        if self.by_shard.entry(shard).or_default().insert(extent) {
            *self.by_slab.entry(Slab(extent.0 / self.extents_per_slab)).or_default() += 1;
        }
    }

    /// Removes the mapping for `id` if it still points to `extent`.
    fn remove(&mut self, id: ExtentId, shard: ShardSlot, extent: PhysicalExtent) {
        self.changes += 1;
        if self.by_id.get(&id) == Some(&extent) {
            self.by_id.remove(&id);
        }
        let slab = Slab(extent.0 / self.extents_per_slab);
        if self.by_shard.entry(shard).or_default().remove(&extent)
            && let Some(count @ 2..) = self.by_slab.remove(&slab)
        {
            self.by_slab.insert(slab, count - 1);
        }
    }
}

/// All in-memory tables of a lane.
#[derive(Debug)]
pub(super) struct Tables {
    pub(super) layout: Layout,
    pub(super) slabs: Slabs,
    index: ExtentMap,
    free: BTreeSet<PhysicalExtent>,
    pub(super) shards: FxHashMap<ShardSlot, ShardState>,
    by_shard: FxHashMap<ShardId, ShardSlot>,
    /// Shards whose commit watermark has yet to be journaled.
    pub(super) pending_marks: VecDeque<ShardSlot>,
    spare_checksums: Vec<WriteChecksums>,
    /// Number of extents reserved for the write log.
    log_extents: u64,
    pub(super) maps: PackMaps,
}

impl Tables {
    pub(super) fn new(layout: Layout) -> Self {
        Self {
            layout,
            slabs: Slabs::default(),
            index: ExtentMap { extents_per_slab: layout.extents_per_slab(), ..ExtentMap::default() },
            free: BTreeSet::new(),
            shards: FxHashMap::default(),
            by_shard: FxHashMap::default(),
            pending_marks: VecDeque::new(),
            spare_checksums: Vec::new(),
            log_extents: 0,
            maps: PackMaps::default(),
        }
    }

    /// Asserts that the free list, the index and the counters agree with the state of each extent.
    pub(super) fn assert_consistent(&self) {
        let mut free = 0;
        let mut log = 0;
        let mut packs = 0;
        for (extent, info) in self.extents() {
            let is_free = info.state == ExtentState::Free;
            debug_assert_eq!(self.free.contains(&extent), is_free, "only free extents can be allocated");
            debug_assert!(!is_free || info.in_flight == 0, "a free extent has no I/O in flight");
            free += usize::from(is_free);
            log += u64::from(info.state == ExtentState::Log);
            packs += usize::from(info.state.has_page() && info.id.is_pack());
        }
        debug_assert_eq!(self.free.len(), free, "free extents lie in the lane's own slabs");
        debug_assert_eq!(self.log_extents, log, "each log extent is counted once");
        debug_assert_eq!(
            self.maps.states.len(),
            packs,
            "each pack has a map until its free record is durable"
        );
        for (id, extent) in &self.index.by_id {
            let info = self.info(*extent);
            debug_assert_eq!(info.id, *id, "the index leads to the extent that stores the data");
            debug_assert!(
                matches!(info.state, ExtentState::Allocating | ExtentState::Allocated),
                "the index has only allocated extents"
            );
        }
        for (slot, shard) in &self.shards {
            shard.assert_consistent();
            debug_assert!(
                !shard.mark_pending || self.pending_marks.contains(slot),
                "a new commit watermark is queued for the journal"
            );
        }
        self.maps.assert_consistent();
    }

    /// Adds a slab with its table entries. Missing entries are free.
    pub(super) fn add_slab(
        &mut self,
        slab: Slab,
        generation: u64,
        pages: Vec<Option<PageRef>>,
        entries: &[Entry],
    ) {
        debug_assert!(self.slabs.get(slab).is_none(), "a lane acquires only slabs that it does not own");
        debug_assert_eq!(pages.len(), self.layout.table_pages() as usize, "each table page has a reference");
        let count = self.layout.extents_per_slab() as usize;
        let free = Entry::default();
        let extents: Vec<_> =
            (0..count).map(|index| ExtentInfo::from_entry(entries.get(index).unwrap_or(&free))).collect();
        for (extent, info) in self.layout.extents_of(slab).zip(&extents) {
            match info.state {
                ExtentState::Free => {
                    self.free.insert(extent);
                }
                _ => {
                    self.index.insert(info.id, info.shard, extent);
                    if info.id.is_pack() {
                        self.maps.insert(extent);
                    }
                }
            }
        }
        let dirty = vec![false; self.layout.table_pages() as usize];
        self.slabs.set(slab, Some(SlabState { generation, extents, pages, dirty, writing: 0 }));
    }

    /// Removes a slab. All its extents must be free.
    pub(super) fn remove_slab(&mut self, slab: Slab) {
        for extent in self.layout.extents_of(slab) {
            let was_free = self.free.remove(&extent);
            assert!(was_free, "only an empty slab is released");
        }
        self.slabs.set(slab, None);
    }

    /// Returns whether the lane owns the slab that contains `extent`.
    #[inline]
    pub(super) fn owns(&self, extent: PhysicalExtent) -> bool {
        self.layout.has_extent(extent) && self.slabs.get(self.layout.slab_of(extent).0).is_some()
    }

    /// Returns whether the lane has owned `slab` ever since it acquired it at `generation`.
    pub(super) fn owns_slab(&self, slab: Slab, generation: u64) -> bool {
        self.slabs.get(slab).is_some_and(|state| state.generation == generation)
    }

    /// Returns the physical extent that stores `id`.
    #[inline(always)]
    pub(super) fn find(&self, id: ExtentId) -> Option<PhysicalExtent> {
        self.index.by_id.get(&id).copied()
    }

    /// Returns the state of an extent.
    ///
    /// # Panics
    /// If the lane does not own the extent's slab.
    #[inline]
    pub(super) fn info(&self, extent: PhysicalExtent) -> &ExtentInfo {
        let (slab, index) = self.layout.slab_of(extent);
        let state = self.slabs.get(slab).expect("extent belongs to a slab of this lane");
        &state.extents[index as usize]
    }

    /// Returns the mutable state of an extent and marks its table page dirty.
    ///
    /// # Panics
    /// See [`Tables::info`].
    #[inline(always)]
    pub(super) fn modify(&mut self, extent: PhysicalExtent) -> &mut ExtentInfo {
        let (slab, index) = self.layout.slab_of(extent);
        let state = self.slabs.get_mut(slab).expect("extent belongs to a slab of this lane");
        state.dirty[(index / crate::format::layout::ENTRIES_PER_PAGE) as usize] = true;
        &mut state.extents[index as usize]
    }

    /// Makes the next checkpoint write a table page, even if it is unchanged.
    pub(super) fn rewrite_page(&mut self, page: TablePage) {
        if let Some(state) = self.slabs.get_mut(page.slab) {
            state.dirty[page.number as usize] = true;
        }
    }

    /// Like [`Tables::modify`], but leaves the page clean. For changes that are not persisted.
    ///
    /// # Panics
    /// See [`Tables::info`].
    #[inline]
    pub(super) fn info_mut(&mut self, extent: PhysicalExtent) -> &mut ExtentInfo {
        let (slab, index) = self.layout.slab_of(extent);
        let state = self.slabs.get_mut(slab).expect("extent belongs to a slab of this lane");
        &mut state.extents[index as usize]
    }

    /// Returns the extent that will be allocated next.
    pub(super) fn next_free(&self) -> Option<PhysicalExtent> {
        self.free.first().copied()
    }

    fn take_free(&mut self) -> Option<PhysicalExtent> {
        let extent = self.free.pop_first()?;
        let info = self.info(extent);
        assert_eq!(
            info.state,
            ExtentState::Free,
            "an extent is reused only after its free record is durable"
        );
        assert_eq!(info.in_flight, 0, "an extent is reused only after its I/O has completed");
        Some(extent)
    }

    /// Allocates a free extent for `id`. Checkpoints include it after [`Tables::finish_allocation`].
    pub(super) fn allocate(&mut self, id: ExtentId, shard: ShardSlot) -> Option<PhysicalExtent> {
        debug_assert!(self.find(id).is_none(), "a logical extent is stored once");
        let extent = self.take_free()?;
        self.assign(extent, id, shard, ExtentState::Allocating);
        Some(extent)
    }

    /// Reserves a free extent for the write log (PROTOCOL S2).
    pub(super) fn reserve_for_log(&mut self) -> Option<PhysicalExtent> {
        let extent = self.take_free()?;
        self.info_mut(extent).state = ExtentState::Log;
        self.log_extents += 1;
        Some(extent)
    }

    /// Like [`Self::reserve_for_log`], with the free extent that is the least likely to have been used before.
    pub(super) fn reserve_last_free(&mut self) -> Option<PhysicalExtent> {
        let extent = self.free.pop_last()?;
        self.info_mut(extent).state = ExtentState::Log;
        self.log_extents += 1;
        Some(extent)
    }

    /// Frees an extent of the write log.
    pub(super) fn release_from_log(&mut self, extent: PhysicalExtent) {
        let before = std::mem::replace(&mut self.info_mut(extent).state, ExtentState::Free);
        assert_eq!(before, ExtentState::Log, "the log releases only its own extents");
        self.log_extents -= 1;
        self.free.insert(extent);
    }

    /// Returns the number of extents that the write log has.
    pub(super) fn log_extents(&self) -> u64 {
        self.log_extents
    }

    /// Returns whether only the write log keeps some slab from being empty.
    pub(super) fn has_slab_with_only_log(&self) -> bool {
        self.slabs.iter().any(|(_, slab)| {
            let is_unused = |info: &ExtentInfo| matches!(info.state, ExtentState::Free | ExtentState::Log);
            slab.extents.iter().all(is_unused)
                && slab.extents.iter().any(|info| info.state == ExtentState::Log)
        })
    }

    /// Assigns `extent` to `id`, with all blocks unwritten.
    pub(super) fn assign(
        &mut self,
        extent: PhysicalExtent,
        id: ExtentId,
        shard: ShardSlot,
        state: ExtentState,
    ) {
        self.free.remove(&extent);
        let &ExtentInfo { state: before, id: old, shard: old_shard, .. } = self.info(extent);
        debug_assert!(
            matches!(before, ExtentState::Free | ExtentState::Allocated),
            "only replay reassigns an extent, and nothing is in transition then"
        );
        if matches!(before, ExtentState::Allocated | ExtentState::Allocating) {
            self.index.remove(old, old_shard, extent);
        }
        let info = self.modify(extent);
        info.clear();
        info.state = state;
        info.id = id;
        info.shard = shard;
        self.index.insert(id, shard, extent);
        if id.is_pack() {
            self.maps.insert(extent);
        } else if old.is_pack() {
            self.maps.remove(extent);
        }
    }

    /// Completes an allocation once its record is durable.
    pub(super) fn finish_allocation(&mut self, extent: PhysicalExtent) {
        let info = self.modify(extent);
        debug_assert!(info.in_flight > 0, "an allocation counts as I/O until it is finished");
        if info.state == ExtentState::Allocating {
            info.state = ExtentState::Allocated;
        }
    }

    /// Starts freeing an extent by removing it from the index.
    pub(super) fn begin_free(&mut self, extent: PhysicalExtent) {
        let &ExtentInfo { id, shard, state, .. } = self.info(extent);
        assert!(matches!(state, ExtentState::Allocating | ExtentState::Allocated), "an extent is freed once");
        self.index.remove(id, shard, extent);
        self.info_mut(extent).state = ExtentState::Freeing;
    }

    /// Completes a free once its record is durable (PROTOCOL S7). The extent is reusable when its in-flight I/O
    /// finishes.
    pub(super) fn finish_free(&mut self, extent: PhysicalExtent) {
        let &ExtentInfo { id, shard, state, .. } = self.info(extent);
        // Replay frees an allocated extent in one step.
        assert!(matches!(state, ExtentState::Freeing | ExtentState::Allocated), "an extent is freed once");
        self.index.remove(id, shard, extent);
        if id.is_pack() {
            self.maps.remove(extent);
        }
        let info = self.modify(extent);
        info.clear();
        info.state = if info.in_flight == 0 { ExtentState::Free } else { ExtentState::Draining };
        if info.state == ExtentState::Free {
            self.free.insert(extent);
        }
    }

    /// Counts an I/O as in flight on the extent.
    #[inline]
    pub(super) fn begin_io(&mut self, extent: PhysicalExtent) {
        let info = self.info_mut(extent);
        debug_assert!(
            !matches!(info.state, ExtentState::Free | ExtentState::Log),
            "I/O starts only on an extent that stores data"
        );
        info.in_flight += 1;
    }

    /// Records a write at `version`.
    #[inline]
    pub(super) fn record_write(&mut self, extent: PhysicalExtent, version: Version) {
        self.modify(extent).record_write(version);
    }

    /// Counts an I/O on the extent as finished.
    #[inline(always)]
    pub(super) fn end_io(&mut self, extent: PhysicalExtent) {
        let info = self.info_mut(extent);
        info.end_io();
        if info.state == ExtentState::Draining {
            self.free_if_drained(extent);
        }
    }

    /// Combines [`Tables::record_write`] and [`Tables::end_io`] in one lookup.
    #[inline(always)]
    pub(super) fn finish_write(&mut self, extent: PhysicalExtent, version: Version) {
        let info = self.modify(extent);
        info.record_write(version);
        info.end_io();
        if info.state == ExtentState::Draining {
            self.free_if_drained(extent);
        }
    }

    /// Makes a draining extent reusable if it has no more I/O in flight.
    #[cold]
    fn free_if_drained(&mut self, extent: PhysicalExtent) {
        let info = self.info_mut(extent);
        if info.in_flight == 0 {
            info.state = ExtentState::Free;
            self.free.insert(extent);
        }
    }

    /// Returns the space in the lane's own slabs. The extents of the write log count as neither used nor free.
    pub(super) fn space(&self) -> Space {
        let all = self.slabs.iter().count() as u64 * u64::from(self.layout.extents_per_slab());
        let free = self.free.len() as u64;
        Space { used: all - free - self.log_extents, free }
    }

    pub(super) fn occupancy(&self) -> Occupancy {
        Occupancy { extents: self.index.by_id.len() as u64, slabs: self.index.by_slab.len() as u64 }
    }

    /// Returns an empty slab that can be released, with its owner generation. Skips slabs with table writes in flight,
    /// which could overwrite the next owner's pages.
    pub(super) fn empty_slab(&self) -> Option<(Slab, u64)> {
        let idle = |state: &SlabState| {
            state.writing == 0 && state.extents.iter().all(|info| info.state == ExtentState::Free)
        };
        self.slabs.iter().rev().find(|(_, state)| idle(state)).map(|(slab, state)| (slab, state.generation))
    }

    /// Returns the slot of a shard.
    pub(super) fn slot(&self, shard: ShardId) -> Option<ShardSlot> {
        self.by_shard.get(&shard).copied()
    }

    /// Returns the shard in a slot.
    pub(super) fn shard_id(&self, slot: ShardSlot) -> Option<ShardId> {
        Some(self.shards.get(&slot)?.id)
    }

    /// Adds a shard under a slot.
    pub(super) fn add_shard(&mut self, slot: ShardSlot, state: ShardState) {
        // The slot is still in use if replay has yet to reach the removal of its shard, or if that record was lost.
        self.remove_shard(slot);
        self.by_shard.insert(state.id, slot);
        self.shards.insert(slot, state);
    }

    /// Returns an unused shard slot, without a search unless shards have been removed.
    pub(super) fn unused_slot(&self) -> ShardSlot {
        let mut slot = ShardSlot(self.shards.len() as u32);
        while self.shards.contains_key(&slot) {
            slot.0 -= 1;
        }
        slot
    }

    /// Copies the checksums of a write, reusing the memory of a committed one if they do not fit inline.
    #[inline(always)]
    pub(super) fn copy_checksums(&mut self, checksums: &[Checksum]) -> WriteChecksums {
        match checksums {
            [checksum] => WriteChecksums::inline([*checksum]),
            _ => self.copy_many_checksums(checksums),
        }
    }

    fn copy_many_checksums(&mut self, checksums: &[Checksum]) -> WriteChecksums {
        let mut copy = WriteChecksums::new();
        if checksums.len() > WriteChecksums::inline_size() {
            copy = self.spare_checksums.pop().unwrap_or_default();
            copy.clear();
        }
        copy.extend_from_slice_copy(checksums);
        copy
    }

    pub(super) fn remove_shard(&mut self, slot: ShardSlot) {
        self.index.changes += 1;
        if let Some(state) = self.shards.remove(&slot)
            && self.slot(state.id) == Some(slot)
        {
            self.by_shard.remove(&state.id);
        }
    }

    /// Advances a shard's commit watermark and queues it for journaling.
    pub(super) fn mark_committed(&mut self, slot: ShardSlot, version: Version) {
        let Some(shard) = self.shards.get_mut(&slot) else { return };
        let release = |checksums: WriteChecksums| {
            if self.spare_checksums.len() < SPARE_CHECKSUM_VECTORS {
                self.spare_checksums.push(checksums);
            }
        };
        let has_advanced = shard.commit_with(version, release);
        if has_advanced && !shard.mark_pending {
            shard.mark_pending = true;
            self.pending_marks.push_back(slot);
        }
    }

    pub(super) fn size_changes(&self) -> u64 {
        self.index.changes
    }

    /// Returns the number of extents allocated to a shard.
    pub(super) fn extent_count(&self, slot: ShardSlot) -> u64 {
        self.index.by_shard.get(&slot).map_or(0, |extents| extents.len() as u64)
    }

    /// Iterates over a shard's extents in no particular order.
    pub(super) fn extents_of(&self, slot: ShardSlot) -> impl Iterator<Item = &ExtentInfo> {
        self.index.by_shard.get(&slot).into_iter().flatten().map(|extent| self.info(*extent))
    }

    /// Lists a shard's extents and packs in the order of their indices.
    pub(super) fn extent_reports(&self, slot: ShardSlot) -> Vec<ExtentReport> {
        let report =
            |info: &ExtentInfo| ExtentReport { index: info.id.index, last: info.last, is_uncertain: false };
        let mut extents: Vec<_> = self.extents_of(slot).map(report).collect();
        extents.sort_unstable_by_key(|extent| extent.index);
        extents
    }

    /// Iterates over all extents of the lane's slabs in disk order.
    pub(super) fn extents(&self) -> impl Iterator<Item = (PhysicalExtent, &ExtentInfo)> {
        self.slabs.iter().flat_map(|(slab, state)| self.layout.extents_of(slab).zip(&state.extents))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slab_with_page_write_in_flight_is_not_released() {
        let mut tables = Tables::new(Layout::plan(1 << 18, 1).expect("plan layout"));
        tables.add_slab(Slab(0), 1, vec![None], &[]);
        assert_eq!(tables.empty_slab(), Some((Slab(0), 1)));
        tables.slabs.get_mut(Slab(0)).expect("slab exists").writing = 1;
        assert_eq!(tables.empty_slab(), None);
    }
}
