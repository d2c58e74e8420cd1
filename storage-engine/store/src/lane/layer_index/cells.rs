//! The inverse of the pack maps: the versions of each logical block, and the free cells of each shard.
//!
//! The entries are a cache, which `loading` fills and evicts a shard at a time (SNAPSHOTS L15). A missing entry means
//! that a block is inherited, so lookups require a loaded shard or, for reads, its compact copy. The rest is small and
//! always in memory: the free cells, the totals with which a volume is measured, and the extents that a takeover lists.
//! After a lane opens, the root provides the latter, and a pack counts as full until its map is first read (L16).

use std::cell::Cell;
use std::collections::BTreeSet;
use std::iter;
use std::ops::Range;

use ashlar_io::World;
use rustc_hash::FxHashMap;

use super::compact::CompactIndex;
use super::entry::{Entry, PerBlock, Run};
use super::packs::Packs;
use super::versions::{Lookup, Versions, entry_count};
use crate::format::shard::ShardSlot;
use crate::format::{CellRun, CellSummary, ExtentSet, PackMap, TagKind};
use crate::ids::{Blocks, Delta, ExtentIndex, Layer};
use crate::lane::layer_types::Retention;

/// Typical memory of an entry and its part of a map, and of an extent that has any, in bytes.
const ENTRY_BYTES: usize = 40;
const EXTENT_BYTES: usize = 400;

/// How many times longer than a loaded shard an unused compact copy is kept. It takes about that much less memory, and
/// is as expensive to get back.
const COMPACT_LIFETIME_FACTOR: u64 = 8;

/// What [`Index::evict`] may drop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::lane) enum Evictable {
    Entries,
    EntriesAndCopies,
}

/// What [`Index::evict`] has dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::lane) enum Evicted {
    /// The entries of this shard, whose maps are no longer needed either.
    Entries(ShardSlot),
    CompactCopy,
}

/// What is known about the cells of a shard without its entries. After the loss of a map, the counts stay too high.
#[derive(Debug, Default)]
pub(in crate::lane) struct Totals {
    /// The number of data cells in each layer that has any.
    data_cells: FxHashMap<Layer, u64>,
    entries: u64,
    /// No cell has a higher layer.
    pub(in crate::lane) newest_layer: Option<Layer>,
}

impl Totals {
    #[inline]
    fn add(&mut self, run: Entry) {
        self.entries += entry_count(run);
        self.newest_layer = self.newest_layer.max(Some(run.layer));
        if run.kind == TagKind::Data {
            *self.data_cells.entry(run.layer).or_default() += u64::from(run.blocks.count());
        }
    }

    fn remove(&mut self, run: Entry) {
        debug_assert!(self.entries >= entry_count(run), "each entry has been counted");
        debug_assert!(
            run.kind != TagKind::Data || self.data_cells.contains_key(&run.layer),
            "each data cell has been counted"
        );
        self.entries -= entry_count(run);
        if run.kind == TagKind::Data
            && let Some(cells) = self.data_cells.get_mut(&run.layer)
        {
            *cells -= u64::from(run.blocks.count());
            if *cells == 0 {
                self.data_cells.remove(&run.layer);
            }
        }
    }

    /// Iterates over the numbers of data cells in the layers of `delta`.
    pub(in crate::lane) fn data_cells(&self, delta: Delta) -> impl Iterator<Item = u64> {
        self.data_cells.iter().filter(move |(layer, _)| delta.contains(**layer)).map(|(_, cells)| *cells)
    }
}

/// What the last complete run of reclamation has established.
#[derive(Debug, Default)]
pub(in crate::lane) struct LastReclaim {
    /// The head's delta. Hosts overwrite in place, so it still has no hidden data.
    pub(in crate::lane) head: Option<Delta>,
    /// The views for which the run found nothing to do.
    pub(in crate::lane) idle_for: Option<Retention>,
    /// Whether cells or zeroes have changed since the run began.
    pub(in crate::lane) is_outdated: bool,
}

/// The index of one shard.
#[derive(Debug, Default)]
pub(in crate::lane) struct ShardCells {
    pub(in crate::lane) packs: Packs,
    pub(in crate::lane) totals: Totals,
    pub(in crate::lane) last_reclaim: LastReclaim,
    /// The number of maps that turned out to be lost when they were loaded.
    pub(in crate::lane) lost_maps: u64,
    /// The entries of the loaded packs, by logical extent.
    extents: FxHashMap<ExtentIndex, Versions>,
    /// The sum of [`Versions::heap_bytes`].
    heap_bytes: usize,
    unloaded_packs: BTreeSet<ExtentIndex>,
    /// The logical extents in which the unloaded packs may have cells, and the oldest layer of those.
    unloaded_extents: FxHashMap<ExtentIndex, Layer>,
    /// The unloaded packs that are missing from `totals`, because their maps have not been read yet.
    unread_packs: BTreeSet<ExtentIndex>,
    /// The number of entries that the root has recorded. Used while any pack is unread.
    recorded_entries: u32,
    /// The last result of [`Self::cell_summary`], and whether it is still valid.
    summary: Option<CellSummary>,
    is_summarized: bool,
    /// The entries as of the last eviction. Any load or change drops them.
    compact: Option<Box<CompactIndex>>,
    /// The value of [`Index::lookups`] at the last lookup that needed the shard loaded.
    last_needed: Cell<u64>,
    /// The same for the last read, which a compact copy can serve as well.
    last_read: Cell<Option<u64>>,
}

impl ShardCells {
    fn bytes(&self) -> usize {
        // A hash table is at most seven eighths full.
        let table_bytes = self.extents.capacity() * (size_of::<(ExtentIndex, Versions)>() + 1) * 8 / 7;
        self.heap_bytes + table_bytes + self.compact_bytes()
    }

    fn compact_bytes(&self) -> usize {
        self.compact.as_ref().map_or(0, |compact| compact.bytes())
    }

    fn has_loaded_pack(&self) -> bool {
        self.unloaded_packs.len() < self.packs.len()
    }

    /// Returns the age of the entries at the lookup `now`. Eviction drops what is oldest.
    fn loaded_age(&self, now: u64) -> u64 {
        now - self.last_needed.get()
    }

    /// Like [`Self::loaded_age`] for a compact copy, or `None` if the shard has never been read.
    fn compact_age(&self, now: u64) -> Option<u64> {
        Some((now - self.last_read.get()?) / COMPACT_LIFETIME_FACTOR)
    }

    /// Drops the entries. Keeps a compact copy, unless that would be the next thing to be evicted.
    fn unload(&mut self, now: u64) {
        let is_in_demand = self.compact_age(now).is_some_and(|age| age <= self.loaded_age(now));
        if is_in_demand && self.unloaded_packs.is_empty() {
            self.compact = CompactIndex::new(&self.extents).map(Box::new);
        }
        for (extent, versions) in std::mem::take(&mut self.extents) {
            self.list_unloaded(extent, versions.oldest);
        }
        self.heap_bytes = 0;
        self.unloaded_packs = self.packs.iter().map(|(pack, _)| pack).collect();
    }

    /// Implements [`Index::run`] for a loaded shard.
    #[inline]
    fn run(&self, extent: ExtentIndex, delta: Delta, blocks: Blocks) -> Option<Run> {
        match self.extents.get(&extent) {
            Some(versions) => versions.run(delta, blocks),
            None => Some(Run::Absent),
        }
    }

    /// Estimates the memory that the entries and maps take when all are loaded, in bytes.
    pub(in crate::lane) fn full_bytes(&self) -> usize {
        let extents = self.extents.len().max(self.unloaded_extents.len());
        self.entries() as usize * ENTRY_BYTES + extents * EXTENT_BYTES
    }

    fn entries(&self) -> u64 {
        let recorded = if self.unread_packs.is_empty() { 0 } else { self.recorded_entries };
        self.totals.entries.max(recorded.into())
    }

    /// Summarizes the cells, unless their extents are too far apart. `is_stale` injects a bug.
    pub(in crate::lane) fn cell_summary(&mut self, is_stale: bool) -> Option<CellSummary> {
        let is_kept = self.is_summarized || (is_stale && self.summary.is_some());
        if !is_kept {
            let newest = self.totals.newest_layer.unwrap_or(Layer::BASE);
            self.summary =
                ExtentSet::new(self.oldest_layers().map(|(index, _)| index)).map(|extents| CellSummary {
                    extents,
                    oldest: self.oldest_layer().unwrap_or(newest),
                    newest,
                    entries: self.entries().try_into().unwrap_or(u32::MAX),
                });
            self.is_summarized = true;
        }
        self.summary.clone()
    }

    /// Adds a map to the totals and the free cells, if it is read for the first time.
    fn count(&mut self, pack: ExtentIndex, map: &PackMap) {
        if self.unread_packs.remove(&pack) {
            for run in map.iter() {
                self.totals.add(Entry::of_run(pack, run));
            }
            self.packs.insert(pack);
            self.packs.take(pack, map.iter().flat_map(CellRun::cells));
        }
    }

    #[inline]
    fn insert(&mut self, pack: ExtentIndex, run: CellRun) {
        let mut before = 0;
        let versions =
            self.extents.entry(run.tag.index).and_modify(|old| before = old.heap_bytes()).or_default();
        versions.insert(Entry::of_run(pack, run));
        self.heap_bytes += versions.heap_bytes();
        self.heap_bytes -= before;
    }

    fn remove(&mut self, pack: ExtentIndex, run: CellRun) {
        let Some(versions) = self.extents.get_mut(&run.tag.index) else { return };
        versions.remove(Entry::of_run(pack, run));
        if versions.is_empty() {
            self.heap_bytes -= versions.heap_bytes();
            self.extents.remove(&run.tag.index);
        }
    }

    #[inline]
    fn list_unloaded(&mut self, index: ExtentIndex, layer: Layer) {
        match self.unloaded_extents.get_mut(&index) {
            Some(oldest) => *oldest = layer.min(*oldest),
            None => {
                self.unloaded_extents.insert(index, layer);
            }
        }
    }

    fn mark_loaded(&mut self, pack: ExtentIndex) -> bool {
        let was_unloaded = self.unloaded_packs.remove(&pack);
        if self.unloaded_packs.is_empty() {
            self.unloaded_extents = FxHashMap::default();
        }
        was_unloaded
    }

    /// Iterates over the logical extents that may have cells and the oldest layer of those, with duplicates.
    fn oldest_layers(&self) -> impl Iterator<Item = (ExtentIndex, Layer)> + Clone {
        let loaded = self.extents.iter().map(|(index, versions)| (*index, versions.oldest));
        loaded.chain(self.unloaded_extents.iter().map(|(index, oldest)| (*index, *oldest)))
    }

    /// Returns a layer below which there is no cell. Needs no entries.
    pub(in crate::lane) fn oldest_layer(&self) -> Option<Layer> {
        self.oldest_layers().map(|(_, oldest)| oldest).min()
    }

    /// Returns the logical extents that may have a cell in a layer up to `last`. Needs no entries.
    pub(in crate::lane) fn extents_through(&self, last: Layer) -> BTreeSet<ExtentIndex> {
        self.oldest_layers().filter(|(_, oldest)| *oldest <= last).map(|(index, _)| index).collect()
    }

    /// Prefetches the memory that tagging a cell with a block of the logical extent `index` will touch.
    pub(in crate::lane) fn prefetch<W: World>(&self, index: ExtentIndex, block: u32) {
        if let Some(versions) = self.extents.get(&index) {
            versions.prefetch::<W>(block);
        }
    }
}

/// The indexes of the shards that have packs.
#[derive(Debug, Default)]
pub(in crate::lane) struct Index {
    shards: FxHashMap<ShardSlot, ShardCells>,
    /// The sum of [`ShardCells::bytes`].
    bytes: usize,
    /// The part of that which is in compact copies.
    compact_bytes: usize,
    lookups: Cell<u64>,
}

impl Index {
    pub(in crate::lane) fn get(&self, shard: ShardSlot) -> Option<&ShardCells> {
        self.shards.get(&shard)
    }

    pub(in crate::lane) fn get_mut(&mut self, shard: ShardSlot) -> Option<&mut ShardCells> {
        self.shards.get_mut(&shard)
    }

    /// Returns the memory of the entries in bytes.
    pub(in crate::lane) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the part of [`Self::bytes`] that is in compact copies.
    pub(in crate::lane) fn compact_bytes(&self) -> usize {
        self.compact_bytes
    }

    /// Estimates the memory that the entries and maps of all shards would take together, in bytes.
    pub(in crate::lane) fn full_bytes(&self) -> usize {
        self.shards.values().map(ShardCells::full_bytes).sum()
    }

    /// Changes the entries of a shard, and drops its compact copy.
    #[inline]
    fn update(&mut self, shard: ShardSlot, change: impl FnOnce(&mut ShardCells)) {
        let Some(index) = self.shards.get_mut(&shard) else { return };
        self.bytes -= index.bytes();
        if let Some(compact) = index.compact.take() {
            self.compact_bytes -= compact.bytes();
        }
        change(index);
        debug_assert!(
            index.unloaded_packs.len() <= index.packs.len(),
            "an unloaded pack is one of the shard"
        );
        debug_assert!(index.unread_packs.len() <= index.unloaded_packs.len(), "an unread pack is not loaded");
        debug_assert!(!index.extents.is_empty() || index.heap_bytes == 0, "only entries take memory");
        index.is_summarized = false;
        self.bytes += index.bytes();
        self.compact_bytes += index.compact_bytes();
    }

    /// Adds a pack whose cells are all free.
    pub(in crate::lane) fn add_empty_pack(&mut self, shard: ShardSlot, pack: ExtentIndex) {
        let index = self.shards.entry(shard).or_default();
        debug_assert!(index.compact.is_none(), "only a loaded shard gets a new pack");
        index.packs.insert(pack);
    }

    /// Adds a pack of a lane that opens. Without a summary that covers it, its map must be counted next.
    pub(in crate::lane) fn add_unread_pack(
        &mut self,
        shard: ShardSlot,
        pack: ExtentIndex,
        summary: Option<&CellSummary>,
    ) {
        let index = self.shards.entry(shard).or_default();
        index.packs.insert_full(pack);
        index.unloaded_packs.insert(pack);
        index.unread_packs.insert(pack);
        if let Some(summary) = summary
            && index.totals.newest_layer.is_none()
        {
            index.unloaded_extents.extend(summary.extents.iter().map(|extent| (extent, summary.oldest)));
            index.totals.newest_layer = Some(summary.newest);
            index.recorded_entries = summary.entries;
        }
    }

    /// Takes the map of an unread pack into account, without loading its entries.
    pub(in crate::lane) fn count_unloaded_pack(
        &mut self,
        shard: ShardSlot,
        pack: ExtentIndex,
        map: &PackMap,
    ) {
        self.update(shard, |index| {
            index.count(pack, map);
            for run in map.iter() {
                index.list_unloaded(run.tag.index, run.tag.layer);
            }
        });
    }

    /// Removes a pack. Without its map, the pack must be empty or the shard about to be deleted.
    pub(in crate::lane) fn remove_pack(
        &mut self,
        shard: ShardSlot,
        pack: ExtentIndex,
        map: Option<&PackMap>,
    ) {
        self.update(shard, |index| {
            let is_loaded = !index.mark_loaded(pack);
            let is_counted = !index.unread_packs.remove(&pack);
            if is_counted && let Some(map) = map {
                for run in map.iter() {
                    index.totals.remove(Entry::of_run(pack, run));
                    if is_loaded {
                        index.remove(pack, run);
                    }
                }
            }
            index.packs.remove(pack);
        });
        if let Some(index) = self.shards.get(&shard)
            && index.packs.len() == 0
        {
            debug_assert!(index.extents.is_empty(), "a shard without packs has no entries");
            self.bytes -= index.bytes();
            self.shards.remove(&shard);
        }
    }

    /// Follows a change to `cells` of a loaded pack, given the runs in and next to them before and after it.
    pub(in crate::lane) fn retag(
        &mut self,
        shard: ShardSlot,
        pack: ExtentIndex,
        cells: Range<u32>,
        old: &[CellRun],
        new: &[CellRun],
    ) {
        self.update(shard, |index| {
            // Adding first keeps an extent's memory when one of its runs grows.
            for &run in new.iter().filter(|run| !old.contains(run)) {
                index.totals.add(Entry::of_run(pack, run));
                index.insert(pack, run);
            }
            for &run in old.iter().filter(|run| !new.contains(run)) {
                index.totals.remove(Entry::of_run(pack, run));
                index.remove(pack, run);
            }
            let changed = |run: &CellRun| Some(run.within(cells.clone())?.cells());
            for released in old.iter().filter_map(changed) {
                index.packs.release(pack, released);
            }
            index.packs.take(pack, new.iter().filter_map(changed).flatten());
            index.last_reclaim.is_outdated = true;
        });
    }

    /// Returns the packs that must be loaded before the entries of a shard can be looked up.
    pub(in crate::lane) fn unloaded_packs(&self, shard: ShardSlot) -> Vec<ExtentIndex> {
        let Some(index) = self.get(shard) else { return Vec::new() };
        index.unloaded_packs.iter().copied().collect()
    }

    /// Returns whether a shard has packs and all are loaded. Does not count as a use.
    pub(in crate::lane) fn has_entries(&self, shard: ShardSlot) -> bool {
        self.get(shard).is_some_and(|index| index.unloaded_packs.is_empty())
    }

    /// Returns whether any pack of a shard remains to be loaded. Does not count as a use.
    pub(in crate::lane) fn has_unloaded_packs(&self, shard: ShardSlot) -> bool {
        self.get(shard).is_some_and(|index| !index.unloaded_packs.is_empty())
    }

    pub(in crate::lane) fn is_unloaded(&self, shard: ShardSlot, pack: ExtentIndex) -> bool {
        self.get(shard).is_some_and(|index| index.unloaded_packs.contains(&pack))
    }

    /// Adds the entries of a pack, unless it is loaded.
    pub(in crate::lane) fn load_pack(&mut self, shard: ShardSlot, pack: ExtentIndex, map: &PackMap) {
        self.update(shard, |index| {
            if index.mark_loaded(pack) {
                index.count(pack, map);
                for run in map.iter() {
                    index.insert(pack, run);
                }
            }
        });
    }

    /// Drops the entries of a shard that is not pinned, or a compact copy, whichever is oldest. Reads do not keep a
    /// shard loaded, so they cannot displace the shards that are being written. No request relies on a compact copy
    /// across an await, so pins do not apply to those.
    pub(in crate::lane) fn evict(
        &mut self,
        evictable: Evictable,
        is_pinned: impl Fn(ShardSlot) -> bool,
    ) -> Option<Evicted> {
        let now = self.lookups.get();
        let candidates = self.shards.iter().filter_map(|(&shard, index)| {
            if evictable == Evictable::EntriesAndCopies && index.compact.is_some() {
                return Some((shard, index.compact_age(now)?));
            }
            let can_unload = index.has_loaded_pack() && !is_pinned(shard);
            can_unload.then(|| (shard, index.loaded_age(now)))
        });
        let (shard, _) = candidates.max_by_key(|(_, age)| *age)?;
        if !self.shards[&shard].has_loaded_pack() {
            // Any update drops the copy.
            self.update(shard, |_| {});
            return Some(Evicted::CompactCopy);
        }
        self.update(shard, |index| index.unload(now));
        Some(Evicted::Entries(shard))
    }

    /// Counts a lookup, and returns its number.
    #[inline]
    fn next_lookup(&self) -> u64 {
        self.lookups.update(|count| count + 1);
        self.lookups.get()
    }

    /// Returns whether the entries of a shard can be looked up and changed, and counts that as a use.
    #[inline]
    pub(in crate::lane) fn is_loaded(&self, shard: ShardSlot) -> bool {
        self.get(shard).is_none_or(|index| self.touch(index))
    }

    #[inline]
    fn touch(&self, index: &ShardCells) -> bool {
        index.last_needed.set(self.next_lookup());
        index.unloaded_packs.is_empty()
    }

    /// Returns how `delta` holds `blocks`, or `None` if [`Lookup::run`] does or the shard is not loaded.
    #[inline]
    pub(in crate::lane) fn run(
        &self,
        shard: ShardSlot,
        extent: ExtentIndex,
        delta: Delta,
        blocks: Blocks,
    ) -> Option<Run> {
        let Some(index) = self.get(shard) else { return Some(Run::Absent) };
        if !self.touch(index) {
            return None;
        }
        index.run(extent, delta, blocks)
    }

    /// Returns whether a shard is loaded or has a compact copy, and counts that as a read.
    pub(in crate::lane) fn is_readable(&self, shard: ShardSlot) -> bool {
        let Some(index) = self.get(shard) else { return true };
        index.last_read.set(Some(self.next_lookup()));
        index.unloaded_packs.is_empty() || index.compact.is_some()
    }

    /// Like [`Self::run`] for a read, which can also use a compact copy.
    #[inline]
    pub(in crate::lane) fn run_for_read(
        &self,
        shard: ShardSlot,
        extent: ExtentIndex,
        delta: Delta,
        blocks: Blocks,
    ) -> Option<Run> {
        let Some(index) = self.get(shard) else { return Some(Run::Absent) };
        index.last_read.set(Some(self.next_lookup()));
        if index.unloaded_packs.is_empty() {
            return index.run(extent, delta, blocks);
        }
        index.compact.as_ref()?.run(extent, delta, blocks)
    }

    /// Like [`Self::newest`], for a shard that [`Self::is_readable`].
    pub(in crate::lane) fn newest_for_read(
        &self,
        shard: ShardSlot,
        extent: ExtentIndex,
        delta: Delta,
        blocks: Blocks,
    ) -> PerBlock<Option<Entry>> {
        match self.get(shard).and_then(|index| index.compact.as_ref()) {
            Some(compact) => compact.newest(extent, delta, blocks),
            None => self.newest(shard, extent, delta, blocks),
        }
    }

    /// Returns the entries of a loaded shard by logical extent, if it has packs.
    fn loaded(&self, shard: ShardSlot) -> Option<&FxHashMap<ExtentIndex, Versions>> {
        let index = self.get(shard)?;
        debug_assert!(index.unloaded_packs.is_empty(), "the shard is loaded before lookups");
        Some(&index.extents)
    }

    /// Returns the logical extents of a loaded shard that have entries, in ascending order.
    pub(in crate::lane) fn extents(&self, shard: ShardSlot) -> Vec<ExtentIndex> {
        let Some(extents) = self.loaded(shard) else { return Vec::new() };
        let mut indices = Vec::from_iter(extents.keys().copied());
        indices.sort_unstable();
        indices
    }

    /// Returns whether a logical extent of a loaded shard has any entry.
    pub(in crate::lane) fn contains(&self, shard: ShardSlot, index: ExtentIndex) -> bool {
        self.loaded(shard).is_some_and(|extents| extents.contains_key(&index))
    }

    /// Iterates over the entries of all cells of a logical extent of a loaded shard.
    pub(in crate::lane) fn entries(
        &self,
        shard: ShardSlot,
        index: ExtentIndex,
    ) -> impl Iterator<Item = Entry> {
        self.loaded(shard).and_then(|extents| extents.get(&index)).into_iter().flat_map(Versions::iter)
    }

    /// Returns the newest entry within `delta` for each of `blocks` of a loaded shard.
    pub(in crate::lane) fn newest(
        &self,
        shard: ShardSlot,
        index: ExtentIndex,
        delta: Delta,
        blocks: Blocks,
    ) -> PerBlock<Option<Entry>> {
        match self.loaded(shard).and_then(|extents| extents.get(&index)) {
            Some(versions) => versions.newest(delta, blocks),
            None => iter::repeat_n(None, blocks.count() as usize).collect(),
        }
    }
}
