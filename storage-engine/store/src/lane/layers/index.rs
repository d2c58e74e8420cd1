//! The inverse of the pack maps: the versions of each logical block, and the free cells of each shard.

use std::collections::{BTreeMap, BTreeSet, hash_map};

use ashlar_io::World;
use rustc_hash::FxHashMap;
use smallvec::{SmallVec, smallvec};

use super::data_entries::DataEntries;
use super::types::PackUsage;
use crate::format::pack::PACK_CELLS;
use crate::format::{Tag, TagKind};
use crate::ids::{Blocks, Delta, ExtentId, Layer, ShardId};
use crate::lane::ShardSlot;

/// The low bits of a pack's extent index number the packs of a shard. The bits above hold the shard index, so that a
/// pack keeps its ID when it moves to a lane with other shards of the segment.
const PACK_NUMBER_BITS: u32 = 24;

/// Shard indices that fit in a pack's extent index. Segments have 32 shards.
pub(super) const SHARDS_MAX: u32 = ExtentId::FIRST_PACK >> PACK_NUMBER_BITS;

/// Iterates over the IDs that the packs of a shard may have, in ascending order.
pub(super) fn pack_ids(shard: ShardId) -> impl Iterator<Item = ExtentId> {
    let first = ExtentId::FIRST_PACK | shard.index << PACK_NUMBER_BITS;
    (0..1 << PACK_NUMBER_BITS).map(move |number| ExtentId { segment: shard.segment, index: first | number })
}

/// One value for each block of a request. Requests of up to 32 KiB need no allocation.
pub(super) type PerBlock<T> = SmallVec<[T; 8]>;

/// A cell of a pack or a block of a home, within a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Location {
    /// Extent index of the pack or home.
    pub(super) index: u32,
    pub(super) block: u32,
}

impl Location {
    /// Returns the range of `count` blocks that starts here.
    pub(super) fn blocks(self, count: usize) -> Blocks {
        Blocks::new(self.block, count as u32).expect("locations lie within their extent")
    }

    pub(super) fn is_followed_by(self, next: Self) -> bool {
        self.index == next.index && self.block + 1 == next.block
    }
}

/// A cell in use. Of two entries for a block, the greater hides the lesser. Data entries with the same layer exist only
/// after an interrupted move; their locations then decide, in the same way after every restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Entry {
    pub(super) layer: Layer,
    pub(super) kind: TagKind,
    pub(super) cell: Location,
    pub(super) blocks: Blocks,
}

impl Entry {
    /// Returns the cell's tag, given the index of the logical extent.
    pub(super) fn tag(self, index: u32) -> Tag {
        Tag { kind: self.kind, layer: self.layer, index, blocks: self.blocks }
    }
}

/// Blocks that one device I/O can serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Run {
    /// None has an entry.
    Absent,
    /// Their newest entries are the consecutive cells from this one on, all in this layer.
    Cells(Location, Layer),
}

/// The entries of one logical extent.
#[derive(Debug, Default)]
struct Versions {
    data: DataEntries,
    /// Sorted.
    zeroes: Vec<Entry>,
}

/// Iterates over sorted entries from the layer `last` down.
#[inline]
fn newest_first(entries: &[Entry], last: Layer) -> impl Iterator<Item = &Entry> {
    entries[..entries.partition_point(|entry| entry.layer <= last)].iter().rev()
}

/// For each layer, the number of blocks whose newest data entry is in it.
#[derive(Debug, Default)]
struct NewestCounts(FxHashMap<Layer, u64>);

impl NewestCounts {
    /// Counts a block in the layer `new` instead of `old`.
    fn transfer(&mut self, old: Option<Layer>, new: Option<Layer>) {
        if let Some(new) = new {
            *self.0.entry(new).or_default() += 1;
        }
        if let Some(hash_map::Entry::Occupied(mut count)) = old.map(|old| self.0.entry(old)) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

impl Versions {
    fn insert(&mut self, entry: Entry, counts: &mut NewestCounts) {
        if entry.kind == TagKind::Data {
            let before = self.data.insert(entry);
            counts.transfer(before, before.max(Some(entry.layer)));
        } else {
            self.zeroes.insert(self.zeroes.partition_point(|other| *other < entry), entry);
        }
    }

    fn remove(&mut self, entry: Entry, counts: &mut NewestCounts) {
        if entry.kind == TagKind::Data {
            let before = self.data.highest_layer(entry.blocks.first());
            self.data.remove(entry);
            counts.transfer(before, self.data.highest_layer(entry.blocks.first()));
        } else if let Ok(position) = self.zeroes.binary_search(&entry) {
            self.zeroes.remove(position);
        }
    }
}

/// The cells of a pack that are neither in use nor reserved.
#[derive(Debug, Default)]
struct FreeCells([u64; PACK_CELLS.div_ceil(64) as usize]);

impl FreeCells {
    fn all() -> Self {
        Self(std::array::from_fn(|word| u64::MAX >> (64 * (word as u32 + 1)).saturating_sub(PACK_CELLS)))
    }

    fn count(&self) -> u32 {
        self.0.iter().map(|word| word.count_ones()).sum()
    }

    fn iter(&self) -> impl Iterator<Item = u32> {
        (0..).step_by(64).zip(self.0.iter().copied()).flat_map(|(first, mut word)| {
            std::iter::from_fn(move || {
                let bit = (word != 0).then(|| word.trailing_zeros())?;
                word &= word - 1;
                Some(first + bit)
            })
        })
    }

    /// Returns the first of `count` consecutive free cells.
    fn find_run(&self, count: u32) -> Option<u32> {
        let mut run = 0..0;
        self.iter().find_map(|cell| {
            run = if cell == run.end { run.start } else { cell }..cell + 1;
            (run.end - run.start == count).then_some(run.start)
        })
    }
}

/// The index of one shard.
#[derive(Debug, Default)]
pub(super) struct ShardIndex {
    extents: FxHashMap<u32, Versions>,
    newest_counts: NewestCounts,
    packs: BTreeSet<u32>,
    /// The packs that have free cells.
    with_space: BTreeMap<u32, FreeCells>,
    /// A pack that is being emptied, whose cells are not handed out.
    pub(super) draining: Option<u32>,
}

impl ShardIndex {
    pub(super) fn add_pack(&mut self, pack: u32) {
        self.packs.insert(pack);
        self.with_space.insert(pack, FreeCells::all());
    }

    /// Changes the tag of a cell from `old` to `new`.
    pub(super) fn retag(&mut self, cell: Location, old: Tag, new: Tag) {
        let entry = |tag: Tag| Entry { layer: tag.layer, kind: tag.kind, cell, blocks: tag.blocks };
        if old.kind != TagKind::Absent
            && let Some(versions) = self.extents.get_mut(&old.index)
        {
            versions.remove(entry(old), &mut self.newest_counts);
            if versions.data.is_empty() && versions.zeroes.is_empty() {
                self.extents.remove(&old.index);
            }
        }
        if new.kind == TagKind::Absent {
            return self.release(cell);
        }
        self.take(cell);
        self.extents.entry(new.index).or_default().insert(entry(new), &mut self.newest_counts);
    }

    /// Prefetches the memory that tagging a cell with a block of the logical extent `index` will touch.
    pub(super) fn prefetch<W: World>(&self, index: u32, block: u32) {
        if let Some(versions) = self.extents.get(&index) {
            versions.data.prefetch::<W>(block);
        }
    }

    /// Returns the number of blocks whose newest data entry is in `delta`.
    pub(super) fn newest_blocks(&self, delta: Delta) -> u64 {
        self.newest_counts.0.iter().filter(|(layer, _)| delta.contains(**layer)).map(|(_, count)| count).sum()
    }

    fn take(&mut self, cell: Location) {
        let Some(free) = self.with_space.get_mut(&cell.index) else { return };
        let word = &mut free.0[cell.block as usize / 64];
        *word &= !(1 << (cell.block % 64));
        if *word == 0 && free.count() == 0 {
            self.with_space.remove(&cell.index);
        }
    }

    /// Makes a cell available again.
    pub(super) fn release(&mut self, cell: Location) {
        if self.packs.contains(&cell.index) {
            self.with_space.entry(cell.index).or_default().0[cell.block as usize / 64] |=
                1 << (cell.block % 64);
        }
    }

    fn available_packs(&self) -> impl Iterator<Item = (u32, &FreeCells)> {
        self.with_space
            .iter()
            .map(|(pack, free)| (*pack, free))
            .filter(|(pack, _)| Some(*pack) != self.draining)
    }

    /// Reserves `count` consecutive cells, and returns the first.
    pub(super) fn reserve_run(&mut self, count: u32) -> Option<Location> {
        let (index, first) =
            self.available_packs().find_map(|(pack, free)| Some((pack, free.find_run(count)?)))?;
        (first..first + count).for_each(|block| self.take(Location { index, block }));
        Some(Location { index, block: first })
    }

    /// Reserves `count` cells, consecutive ones if possible. Reserves none if there are too few.
    pub(super) fn reserve(&mut self, count: usize) -> Option<PerBlock<Location>> {
        if let Some(first) = self.reserve_run(count as u32) {
            return Some((first.block..).take(count).map(|block| Location { block, ..first }).collect());
        }
        let all = self
            .available_packs()
            .flat_map(|(index, free)| free.iter().map(move |block| Location { index, block }));
        let cells: PerBlock<_> = all.take(count).collect();
        if cells.len() < count {
            return None;
        }
        cells.iter().for_each(|cell| self.take(*cell));
        Some(cells)
    }

    /// Iterates over the packs and their numbers of free cells.
    pub(super) fn packs(&self) -> impl Iterator<Item = (u32, u32)> {
        self.packs.iter().map(|pack| (*pack, self.with_space.get(pack).map_or(0, FreeCells::count)))
    }

    pub(super) fn usage(&self) -> PackUsage {
        let (packs, free_cells) =
            (self.packs.len() as u64, self.packs().map(|(_, free)| u64::from(free)).sum());
        PackUsage { packs, used_cells: packs * u64::from(PACK_CELLS) - free_cells, free_cells }
    }
}

/// The indexes of the shards that have packs.
#[derive(Debug, Default)]
pub(super) struct Index(FxHashMap<ShardSlot, ShardIndex>);

impl Index {
    pub(super) fn get(&self, shard: ShardSlot) -> Option<&ShardIndex> {
        self.0.get(&shard)
    }

    pub(super) fn get_mut(&mut self, shard: ShardSlot) -> Option<&mut ShardIndex> {
        self.0.get_mut(&shard)
    }

    pub(super) fn get_or_insert(&mut self, shard: ShardSlot) -> &mut ShardIndex {
        self.0.entry(shard).or_default()
    }

    /// Removes a pack that has no entries.
    pub(super) fn remove_pack(&mut self, shard: ShardSlot, pack: u32) {
        let Some(index) = self.0.get_mut(&shard) else { return };
        index.packs.remove(&pack);
        index.with_space.remove(&pack);
        if index.packs.is_empty() {
            self.0.remove(&shard);
        }
    }

    /// Returns the indices of the logical extents that have entries, in ascending order.
    pub(super) fn extents(&self, shard: ShardSlot) -> Vec<u32> {
        let mut indices =
            Vec::from_iter(self.get(shard).into_iter().flat_map(|index| index.extents.keys().copied()));
        indices.sort_unstable();
        indices
    }

    /// Returns whether a logical extent has any entry.
    pub(super) fn contains(&self, shard: ShardSlot, index: u32) -> bool {
        self.get(shard).is_some_and(|shard| shard.extents.contains_key(&index))
    }

    /// Iterates over all entries of a logical extent.
    pub(super) fn entries(&self, shard: ShardSlot, index: u32) -> impl Iterator<Item = Entry> {
        let versions = self.get(shard).and_then(|shard| shard.extents.get(&index)).into_iter();
        versions.flat_map(|all| all.data.iter().chain(all.zeroes.iter().copied()))
    }

    /// Returns how `delta` holds `blocks`, or `None` if they differ in that or a zero range is their newest entry.
    #[inline]
    pub(super) fn run(&self, shard: ShardSlot, index: u32, delta: Delta, blocks: Blocks) -> Option<Run> {
        let Some(Versions { data, zeroes }) = self.get(shard).and_then(|shard| shard.extents.get(&index))
        else {
            return Some(Run::Absent);
        };
        // The run that a block would be part of.
        let run_at = |offset| match data.newest(blocks.first() + offset, delta) {
            Some(Entry { layer, cell, .. }) => {
                Some(Run::Cells(Location { block: cell.block.checked_sub(offset)?, ..cell }, layer))
            }
            None => Some(Run::Absent),
        };
        let run = run_at(0).filter(|run| (1..blocks.count()).all(|offset| run_at(offset) == Some(*run)))?;
        let is_newer = |zero: &&Entry| match run {
            Run::Cells(_, layer) => zero.layer > layer,
            Run::Absent => zero.layer >= delta.first(),
        };
        let is_hidden =
            newest_first(zeroes, delta.last()).take_while(is_newer).any(|zero| zero.blocks.overlaps(blocks));
        (!is_hidden).then_some(run)
    }

    /// Returns the newest entry within `delta` for each of `blocks`. Data takes one search per block, whatever
    /// the number of layers.
    pub(super) fn newest(
        &self,
        shard: ShardSlot,
        index: u32,
        delta: Delta,
        blocks: Blocks,
    ) -> PerBlock<Option<Entry>> {
        let mut newest: PerBlock<_> = smallvec![None; blocks.count() as usize];
        let Some(Versions { data, zeroes }) = self.get(shard).and_then(|shard| shard.extents.get(&index))
        else {
            return newest;
        };
        for (block, newest) in (blocks.first()..).zip(&mut newest) {
            *newest = data.newest(block, delta);
        }
        for zero in newest_first(zeroes, delta.last()).take_while(|zero| delta.contains(zero.layer)) {
            for block in zero.blocks.first().max(blocks.first())..zero.blocks.end().min(blocks.end()) {
                let newest = &mut newest[(block - blocks.first()) as usize];
                *newest = (*newest).max(Some(*zero));
            }
            if zero.blocks.contains(blocks) {
                break;
            }
        }
        newest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_newer_zero_range_interrupts_a_run() {
        let (mut index, shard, blocks) =
            (Index::default(), ShardSlot(0), Blocks::new(7, 1).expect("valid range"));
        let cell = |block| Location { index: ExtentId::FIRST_PACK, block };
        for (number, (kind, layer)) in
            (0..).zip([(TagKind::Zero, 1), (TagKind::Zero, 2), (TagKind::Data, 2), (TagKind::Zero, 4)])
        {
            index.get_or_insert(shard).retag(
                cell(number),
                Tag::FREE,
                Tag { kind, layer: Layer(layer), index: 0, blocks },
            );
        }
        let (absent, data) = (Some(Run::Absent), Some(Run::Cells(cell(2), Layer(2))));
        let views = [0, 1, 2, 3, 4].map(|last| index.run(shard, 0, Delta::through(Layer(last)), blocks));
        assert_eq!(views, [absent, None, data, data, None]);
        let deltas = [1, 2, 3, 4, 5]
            .map(|layer| Delta::new(Some(Layer(layer - 1)), Layer(layer)).expect("valid delta"));
        assert_eq!(
            deltas.map(|delta| index.run(shard, 0, delta, blocks)),
            [None, data, absent, None, absent]
        );
    }
}
