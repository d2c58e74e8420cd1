//! The versions of the blocks of one logical extent.
//!
//! Scattered writes have an entry per block, in a structure that is searched by block. Zero ranges and long runs of
//! cells have one entry each, in a list that is scanned from the newest layer down. An extent that was written
//! sequentially therefore takes a few entries instead of 1,024.

use ashlar_io::World;

use super::data_entries::DataEntries;
use super::entry::{Entry, Location, PerBlock, Run};
use crate::format::TagKind;
use crate::ids::{Blocks, Delta, Layer};

/// Cells from which a run has a single entry (32 KiB). This limits the list to 128 runs per layer.
const RUN_CELLS_MIN: u32 = 8;

/// Returns whether a run is stored as a whole.
fn is_range(run: Entry) -> bool {
    run.kind != TagKind::Data || run.blocks.count() >= RUN_CELLS_MIN
}

/// Returns the number of entries that a run takes.
pub(super) fn entry_count(run: Entry) -> u64 {
    if is_range(run) { 1 } else { run.blocks.count().into() }
}

/// The entries of one logical extent.
#[derive(Debug)]
pub(super) struct Versions {
    singles: DataEntries,
    /// Sorted.
    ranges: Vec<Entry>,
    /// No entry has a lower layer.
    pub(super) oldest: Layer,
}

impl Default for Versions {
    fn default() -> Self {
        Self { singles: DataEntries::default(), ranges: Vec::new(), oldest: Layer(u32::MAX) }
    }
}

impl Versions {
    /// Adds the result of [`Entry::of_run`].
    pub(super) fn insert(&mut self, run: Entry) {
        debug_assert!(run.kind != TagKind::Absent, "a free cell has no entry");
        self.oldest = self.oldest.min(run.layer);
        if is_range(run) {
            let position = self.ranges.partition_point(|other| *other < run);
            self.ranges.insert(position, run);
        } else {
            for cell in run.cells() {
                self.singles.insert(cell);
            }
        }
    }

    /// Reverses [`Self::insert`].
    pub(super) fn remove(&mut self, run: Entry) {
        if !is_range(run) {
            for cell in run.cells() {
                self.singles.remove(cell);
            }
            return;
        }
        let position = self.ranges.binary_search(&run);
        debug_assert!(position.is_ok(), "the index has an entry for each run");
        if let Ok(position) = position {
            self.ranges.remove(position);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.singles.is_empty() && self.ranges.is_empty()
    }

    /// Returns the allocated memory in bytes.
    pub(super) fn heap_bytes(&self) -> usize {
        self.singles.heap_bytes() + self.ranges.capacity() * size_of::<Entry>()
    }

    /// Prefetches the memory that inserting an entry for `block` will touch.
    pub(super) fn prefetch<W: World>(&self, block: u32) {
        self.singles.prefetch::<W>(block);
    }

    /// Iterates over the entries of all cells.
    pub(super) fn iter(&self) -> impl Iterator<Item = Entry> {
        self.singles.iter().chain(self.ranges.iter().flat_map(|range| range.cells()))
    }

    /// Iterates over the entries that are single data cells, by block, and within a block from the oldest.
    pub(super) fn singles(&self) -> impl Iterator<Item = Entry> {
        self.singles.iter()
    }

    pub(super) fn single_count(&self) -> usize {
        self.singles.len()
    }

    /// Returns the zero ranges and long runs, from the oldest.
    pub(super) fn ranges(&self) -> &[Entry] {
        &self.ranges
    }
}

impl Lookup for Versions {
    #[inline]
    fn newest_single(&self, block: u32, delta: Delta) -> Option<Entry> {
        self.singles.newest(block, delta)
    }

    #[inline]
    fn ranges_through(&self, last: Layer) -> impl Iterator<Item = Entry> {
        self.ranges[..self.ranges.partition_point(|range| range.layer <= last)].iter().rev().copied()
    }
}

/// Finds versions among the entries of one logical extent, whether they are loaded or compact.
pub(super) trait Lookup {
    /// Returns the newest entry of `block` within `delta` that is a single data cell.
    fn newest_single(&self, block: u32, delta: Delta) -> Option<Entry>;

    /// Iterates over the zero ranges and long runs up to the layer `last`, from the newest.
    fn ranges_through(&self, last: Layer) -> impl Iterator<Item = Entry>;

    /// Iterates over the ranges that overlap `blocks`, from the layer `last` down to `first`.
    #[inline]
    fn ranges_over(&self, blocks: Blocks, first: Layer, last: Layer) -> impl Iterator<Item = Entry> {
        let older = self.ranges_through(last);
        older.take_while(move |range| range.layer >= first).filter(move |range| range.blocks.overlaps(blocks))
    }

    /// Returns how `delta` holds `blocks`, or `None` if they may differ in that or a zero range is their newest entry.
    #[inline]
    fn run(&self, delta: Delta, blocks: Blocks) -> Option<Run> {
        let single_at = |offset| self.newest_single(blocks.first() + offset, delta);
        // The run that a block would be part of.
        let run_at = |offset| match single_at(offset) {
            Some(Entry { layer, cell, .. }) => {
                Some(Run::Cells(Location { block: cell.block.checked_sub(offset)?, ..cell }, layer))
            }
            None => Some(Run::Absent),
        };
        let singles = run_at(0).filter(|run| (1..blocks.count()).all(|offset| run_at(offset) == Some(*run)));
        let first = if let Some(Run::Cells(_, layer)) = singles { layer } else { delta.first() };
        let Some(range) = self.ranges_over(blocks, first, delta.last()).next() else { return singles };
        if matches!(singles, Some(Run::Cells(..))) && single_at(0) > Some(range) {
            return singles;
        }
        let is_newest = range.kind == TagKind::Data
            && range.blocks.contains(blocks)
            && (singles == Some(Run::Absent)
                || (0..blocks.count()).all(|offset| single_at(offset) < Some(range)));
        is_newest.then(|| Run::Cells(range.cell_of(blocks.first()).cell, range.layer))
    }

    /// Returns the newest entry within `delta` for each of `blocks`.
    fn newest(&self, delta: Delta, blocks: Blocks) -> PerBlock<Option<Entry>> {
        let mut newest: PerBlock<_> =
            (blocks.first()..blocks.end()).map(|block| self.newest_single(block, delta)).collect();
        for range in self.ranges_over(blocks, delta.first(), delta.last()) {
            for block in range.blocks.first().max(blocks.first())..range.blocks.end().min(blocks.end()) {
                let newest = &mut newest[(block - blocks.first()) as usize];
                *newest = (*newest).max(Some(range.cell_of(block)));
            }
            if range.blocks.contains(blocks) {
                break;
            }
        }
        debug_assert!(
            newest.iter().flatten().all(|entry| delta.contains(entry.layer)),
            "a lookup sees only its own layers"
        );
        newest
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn any_blocks() -> impl Strategy<Value = Blocks> {
        (0..24_u32, 1..=16_u32).prop_map(|(first, count)| Blocks::new(first, count).expect("valid range"))
    }

    proptest! {
        #[test]
        fn lookups_agree_with_a_scan_of_all_cells(
            runs in prop::collection::vec((0..4_u32, prop::bool::weighted(0.2), any_blocks()), 1..6),
            (after, layers) in (prop::option::of(0..3_u32), 1..4_u32),
            blocks in any_blocks(),
        ) {
            let mut versions = Versions::default();
            let mut cells = Vec::new();
            for (pack, (layer, is_zero, blocks)) in (0..).zip(runs) {
                let kind = if is_zero { TagKind::Zero } else { TagKind::Data };
                let cell = Location { index: crate::ExtentIndex(pack), block: 40 };
                let run = Entry { layer: Layer(layer), kind, cell, blocks };
                versions.insert(run);
                cells.extend(run.cells());
            }
            let delta = Delta::new(after.map(Layer), Layer(after.unwrap_or(0) + layers)).expect("valid delta");
            let scan = |block: Blocks| {
                cells.iter().copied().filter(|cell| delta.contains(cell.layer) && cell.blocks.contains(block)).max()
            };
            let expected = Vec::from_iter(blocks.singles().map(scan));
            prop_assert_eq!(&versions.newest(delta, blocks)[..], &expected[..]);
            match versions.run(delta, blocks) {
                Some(Run::Absent) => prop_assert!(expected.iter().all(Option::is_none)),
                Some(Run::Cells(cell, layer)) => {
                    let run = Entry { layer, kind: TagKind::Data, cell, blocks };
                    prop_assert_eq!(Vec::from_iter(run.cells().map(Some)), expected);
                }
                None => prop_assert!(blocks.count() > 1 || expected[0].is_some_and(|cell| cell.kind == TagKind::Zero)),
            }
        }
    }
}
