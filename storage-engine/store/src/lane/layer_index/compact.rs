//! A read-only copy of a shard's entries in about a tenth of the memory, which serves reads after the shard has been
//! evicted (SNAPSHOTS L15).
//!
//! Each entry is an integer of as few bits as the shard needs. Its layer and pack are replaced by their *ranks*, their
//! positions among the layers and packs that occur in the shard. With 24 layers and nine packs, a single cell takes
//! 10 + 5 + 4 + 10 bits. From the highest bits down:
//!
//! ```text
//! single cell   block | layer | pack | cell
//! range                 layer | pack | cell | first block | count - 1 | is zero
//! ```
//!
//! Ranks preserve order, so the entries of an extent are in the same order as in [`Versions`].

use std::hash::Hash;
use std::iter;
use std::ops::Range;

use rustc_hash::FxHashMap;

use super::entry::{Entry, Location, PerBlock, Run};
use super::versions::{Lookup, Versions};
use crate::format::TagKind;
use crate::ids::{Blocks, Delta, EXTENT_BLOCKS, ExtentIndex, Layer};

/// The size of a block number within an extent, or of a cell number within a pack.
const BLOCK_BITS: u32 = EXTENT_BLOCKS.ilog2();

/// The size of the fields that follow the cell of a range.
const RANGE_BITS: u32 = 2 * BLOCK_BITS + 1;

/// Returns `bits` bits of `value`, starting at bit `shift`.
#[inline]
fn field(value: u64, shift: u32, bits: u32) -> u32 {
    ((value >> shift) & ((1 << bits) - 1)) as u32
}

/// An array of integers of 1 to 64 bits each, without padding.
#[derive(Debug)]
struct PackedArray {
    /// Has one word to spare, so that every value can be accessed through two words.
    words: Box<[u64]>,
    bits: u32,
    len: usize,
}

impl PackedArray {
    fn with_capacity(capacity: usize, bits: u32) -> Self {
        let words = (capacity * bits as usize).div_ceil(64) + 1;
        Self { words: vec![0; words].into(), bits, len: 0 }
    }

    fn push(&mut self, value: u64) {
        debug_assert!(u128::from(value) >> self.bits == 0, "the value fits its bits");
        let offset = self.len * self.bits as usize;
        let shifted = u128::from(value) << (offset % 64);
        self.words[offset / 64] |= shifted as u64;
        self.words[offset / 64 + 1] |= (shifted >> 64) as u64;
        self.len += 1;
    }

    #[inline]
    fn get(&self, position: usize) -> u64 {
        let offset = position * self.bits as usize;
        let pair = u128::from(self.words[offset / 64 + 1]) << 64 | u128::from(self.words[offset / 64]);
        (pair >> (offset % 64)) as u64 & (u64::MAX >> (64 - self.bits))
    }

    /// Returns the positions at the start of `sorted` whose values satisfy `is_included`.
    #[inline]
    fn prefix(&self, sorted: Range<usize>, is_included: impl Fn(u64) -> bool) -> Range<usize> {
        let mut candidates = sorted.clone();
        while !candidates.is_empty() {
            let middle = candidates.start.midpoint(candidates.end);
            if is_included(self.get(middle)) {
                candidates.start = middle + 1;
            } else {
                candidates.end = middle;
            }
        }
        sorted.start..candidates.start
    }
}

/// Replaces the values of `ranks` with the positions of their keys in ascending order, and returns the sorted keys.
fn assign_ranks<T: Copy + Ord + Hash>(ranks: &mut FxHashMap<T, u64>) -> Box<[T]> {
    let mut sorted: Box<[T]> = ranks.keys().copied().collect();
    sorted.sort_unstable();
    ranks.extend(sorted.iter().copied().zip(0..));
    sorted
}

/// Where the entries of a logical extent end. They start where those of the previous extent end.
#[derive(Debug, Clone, Copy, Default)]
struct Ends {
    singles: u32,
    ranges: u32,
}

/// The entries of all logical extents of a shard.
#[derive(Debug)]
pub(super) struct CompactIndex {
    /// The layers and packs by rank.
    layers: Box<[Layer]>,
    packs: Box<[ExtentIndex]>,
    layer_bits: u32,
    pack_bits: u32,
    /// The logical extents that have entries, in ascending order, and the [`Ends`] of each.
    extents: Box<[ExtentIndex]>,
    ends: Vec<Ends>,
    singles: PackedArray,
    ranges: PackedArray,
}

impl CompactIndex {
    /// Copies the entries of a shard. Returns `None` if it has too many layers and packs for entries of 64 bits, or
    /// too many entries for positions of 32 bits. Such a shard is evicted without a copy.
    pub(super) fn new(extents: &FxHashMap<ExtentIndex, Versions>) -> Option<Self> {
        let mut layer_ranks = FxHashMap::default();
        let mut pack_ranks = FxHashMap::default();
        let mut single_count = 0;
        let mut range_count = 0;
        for versions in extents.values() {
            for entry in versions.singles().chain(versions.ranges().iter().copied()) {
                layer_ranks.insert(entry.layer, 0);
                pack_ranks.insert(entry.cell.index, 0);
            }
            single_count += versions.single_count();
            range_count += versions.ranges().len();
        }
        let layer_bits = layer_ranks.len().next_power_of_two().ilog2();
        let pack_bits = pack_ranks.len().next_power_of_two().ilog2();
        let version_bits = layer_bits + pack_bits + BLOCK_BITS;
        if version_bits + RANGE_BITS > u64::BITS || single_count + range_count > u32::MAX as usize {
            return None;
        }
        let mut index = Self {
            layers: assign_ranks(&mut layer_ranks),
            packs: assign_ranks(&mut pack_ranks),
            layer_bits,
            pack_bits,
            extents: extents.keys().copied().collect(),
            ends: Vec::with_capacity(extents.len()),
            singles: PackedArray::with_capacity(single_count, BLOCK_BITS + version_bits),
            ranges: PackedArray::with_capacity(range_count, version_bits + RANGE_BITS),
        };
        index.extents.sort_unstable();
        let version = |entry: Entry| {
            let ranks = layer_ranks[&entry.layer] << pack_bits | pack_ranks[&entry.cell.index];
            ranks << BLOCK_BITS | u64::from(entry.cell.block)
        };
        for extent in &index.extents {
            let versions = &extents[extent];
            for single in versions.singles() {
                index.singles.push(u64::from(single.blocks.first()) << version_bits | version(single));
            }
            for &range in versions.ranges() {
                let blocks = range.blocks.first() << BLOCK_BITS | (range.blocks.count() - 1);
                let is_zero = range.kind == TagKind::Zero;
                index.ranges.push(version(range) << RANGE_BITS | u64::from(blocks) << 1 | u64::from(is_zero));
            }
            index.ends.push(Ends { singles: index.singles.len as u32, ranges: index.ranges.len as u32 });
        }
        Some(index)
    }

    /// Returns the allocated memory in bytes, for an index that is boxed.
    pub(super) fn bytes(&self) -> usize {
        size_of::<Self>()
            + size_of_val(&*self.layers)
            + size_of_val(&*self.packs)
            + size_of_val(&*self.extents)
            + size_of_val(&*self.ends)
            + size_of_val(&*self.singles.words)
            + size_of_val(&*self.ranges.words)
    }

    /// Implements [`Lookup::run`] for a logical extent. Not inlined, to keep the read path of loaded shards short.
    #[inline(never)]
    pub(super) fn run(&self, extent: ExtentIndex, delta: Delta, blocks: Blocks) -> Option<Run> {
        match self.get(extent) {
            Some(versions) => versions.run(delta, blocks),
            None => Some(Run::Absent),
        }
    }

    /// Implements [`Lookup::newest`] for a logical extent.
    pub(super) fn newest(
        &self,
        extent: ExtentIndex,
        delta: Delta,
        blocks: Blocks,
    ) -> PerBlock<Option<Entry>> {
        match self.get(extent) {
            Some(versions) => versions.newest(delta, blocks),
            None => iter::repeat_n(None, blocks.count() as usize).collect(),
        }
    }

    /// Returns the entries of a logical extent, if it has any.
    fn get(&self, extent: ExtentIndex) -> Option<CompactVersions<'_>> {
        let position = self.extents.binary_search(&extent).ok()?;
        let start = self.ends[..position].last().copied().unwrap_or_default();
        let end = self.ends[position];
        Some(CompactVersions {
            index: self,
            singles: start.singles as usize..end.singles as usize,
            ranges: start.ranges as usize..end.ranges as usize,
        })
    }

    /// Returns the layer of an entry whose cell is in the lowest bits of `version`.
    #[inline]
    fn layer(&self, version: u64) -> Layer {
        self.layers[field(version, self.pack_bits + BLOCK_BITS, self.layer_bits) as usize]
    }

    /// Like [`Self::layer`], for the pack and cell.
    #[inline]
    fn cell(&self, version: u64) -> Location {
        let index = self.packs[field(version, BLOCK_BITS, self.pack_bits) as usize];
        Location { index, block: field(version, 0, BLOCK_BITS) }
    }

    fn decode_range(&self, value: u64) -> Entry {
        let first = field(value, 1 + BLOCK_BITS, BLOCK_BITS);
        let count = field(value, 1, BLOCK_BITS) + 1;
        Entry {
            layer: self.layer(value >> RANGE_BITS),
            kind: if value & 1 == 1 { TagKind::Zero } else { TagKind::Data },
            cell: self.cell(value >> RANGE_BITS),
            blocks: Blocks::new(first, count).expect("entries are built from valid ranges"),
        }
    }
}

/// The entries of one logical extent, as positions in the arrays of its shard.
struct CompactVersions<'a> {
    index: &'a CompactIndex,
    singles: Range<usize>,
    ranges: Range<usize>,
}

impl Lookup for CompactVersions<'_> {
    fn newest_single(&self, block: u32, delta: Delta) -> Option<Entry> {
        let index = self.index;
        let location_bits = index.pack_bits + BLOCK_BITS;
        let first_of_block = u64::from(block) << (index.layer_bits + location_bits);
        let visible_layers = index.layers.partition_point(|layer| *layer <= delta.last()) as u64;
        let first_invisible = first_of_block + (visible_layers << location_bits);
        let position =
            index.singles.prefix(self.singles.clone(), |value| value < first_invisible).next_back()?;
        let value = index.singles.get(position);
        let layer = index.layer(value);
        if value < first_of_block || !delta.contains(layer) {
            return None;
        }
        let blocks = Blocks::new(block, 1).expect("the block has an entry");
        Some(Entry { layer, kind: TagKind::Data, cell: index.cell(value), blocks })
    }

    fn ranges_through(&self, last: Layer) -> impl Iterator<Item = Entry> {
        let index = self.index;
        let older =
            index.ranges.prefix(self.ranges.clone(), |value| index.layer(value >> RANGE_BITS) <= last);
        older.rev().map(move |position| index.decode_range(index.ranges.get(position)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::format::pack::PACK_CELLS;

    /// Blocks at both ends of an extent, or all of it.
    fn any_blocks() -> impl Strategy<Value = Blocks> {
        let first = prop_oneof![0..12_u32, EXTENT_BLOCKS - 12..EXTENT_BLOCKS];
        let count = prop_oneof![4 => Just(1), 4 => 1..=12_u32, 1 => Just(EXTENT_BLOCKS)];
        (first, count).prop_map(|(first, count)| {
            Blocks::new(first, count.min(EXTENT_BLOCKS - first)).expect("valid range")
        })
    }

    fn any_run() -> impl Strategy<Value = Entry> {
        let fields = (0..9_u32, prop::bool::weighted(0.2), 0..5_u32, 0..=PACK_CELLS - 12, any_blocks());
        fields.prop_map(|(layer, is_zero, pack, cell, blocks)| Entry {
            layer: Layer(3 * layer),
            kind: if is_zero || blocks.count() > 12 { TagKind::Zero } else { TagKind::Data },
            cell: Location { index: ExtentIndex(ExtentIndex::FIRST_PACK.0 + 7 * pack), block: cell },
            blocks,
        })
    }

    proptest! {
        #[test]
        fn lookups_agree_with_the_loaded_entries(
            runs in prop::collection::vec((0..3_u32, any_run()), 0..40),
            after in prop::option::of(0..26_u32),
            layers in 1..28_u32,
            blocks in any_blocks(),
        ) {
            let mut extents = FxHashMap::<ExtentIndex, Versions>::default();
            for (extent, run) in runs {
                extents.entry(ExtentIndex(2 * extent)).or_default().insert(run);
            }
            let index = CompactIndex::new(&extents).expect("the shard is small");
            let delta = Delta::new(after.map(Layer), Layer(after.unwrap_or(0) + layers)).expect("valid delta");
            for extent in (0..6).map(ExtentIndex) {
                let loaded = extents.remove(&extent).unwrap_or_default();
                prop_assert_eq!(index.newest(extent, delta, blocks), loaded.newest(delta, blocks));
                prop_assert_eq!(index.run(extent, delta, blocks), loaded.run(delta, blocks));
            }
        }

        #[test]
        fn packed_array_returns_its_values(bits in 1..=64_u32, values in prop::collection::vec(any::<u64>(), 0..70)) {
            let values = Vec::from_iter(values.iter().map(|value| value >> (64 - bits)));
            let mut array = PackedArray::with_capacity(values.len(), bits);
            for value in &values {
                array.push(*value);
            }
            prop_assert_eq!(Vec::from_iter((0..values.len()).map(|position| array.get(position))), values);
        }
    }
}
