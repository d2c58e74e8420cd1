//! The single data cells of one logical extent, in a form whose cost per write does not grow with the number of
//! snapshots.

use ashlar_io::World;
use smallvec::SmallVec;

use super::entry::{Entry, Location};
use crate::format::TagKind;
use crate::ids::{Blocks, Delta, EXTENT_BLOCKS, ExtentIndex, Layer};

/// Mean number of entries per bucket at which all buckets are split.
const MEAN_BUCKET_ENTRIES_MAX: usize = 12;

/// Three cache lines. Entries are stored inline, because a random write misses the cache at every pointer.
type Bucket = SmallVec<DataEntry, 15>;

/// Compact form of a data [`Entry`], ordered by block first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct DataEntry {
    block: u16,
    layer: Layer,
    pack: ExtentIndex,
    cell: u16,
}

impl DataEntry {
    fn new(entry: Entry) -> Self {
        let Entry { layer, cell, blocks, .. } = entry;
        Self { block: blocks.first() as u16, layer, pack: cell.index, cell: cell.block as u16 }
    }

    #[inline]
    fn entry(&self) -> Entry {
        let cell = Location { index: self.pack, block: self.cell.into() };
        let blocks = Blocks::new(self.block.into(), 1).expect("entries are built from valid ranges");
        Entry { layer: self.layer, kind: TagKind::Data, cell, blocks }
    }
}

/// Number of adjacent blocks that share a bit in [`TopLayer`].
const BLOCKS_PER_BIT: u32 = 4;

/// Tells without loading a bucket that a block has not been written since the last snapshot. Removals are ignored.
#[derive(Debug)]
struct TopLayer {
    /// No entry has a higher layer.
    layer: Layer,
    /// The blocks that may have an entry in `layer`.
    blocks: [u32; (EXTENT_BLOCKS / BLOCKS_PER_BIT / u32::BITS) as usize],
}

impl TopLayer {
    fn new(layer: Layer) -> Self {
        Self { layer, blocks: Default::default() }
    }

    #[inline]
    fn word_and_mask(block: u32) -> (usize, u32) {
        let bit = block / BLOCKS_PER_BIT;
        ((bit / u32::BITS) as usize, 1 << (bit % u32::BITS))
    }

    fn insert(&mut self, block: u32, layer: Layer) {
        if layer > self.layer {
            *self = Self::new(layer);
        }
        if layer == self.layer {
            let (word, mask) = Self::word_and_mask(block);
            self.blocks[word] |= mask;
        }
    }

    /// Returns true only if `block` has no entry in the layer `first` or above.
    #[inline]
    fn excludes(&self, block: u32, first: Layer) -> bool {
        let (word, mask) = Self::word_and_mask(block);
        first > self.layer || (first == self.layer && self.blocks[word] & mask == 0)
    }
}

/// A sorted list that is divided into buckets for equal ranges of blocks. An insertion shifts only one bucket.
#[derive(Debug)]
pub(super) struct DataEntries {
    /// Their number is a power of two, and at most one per block.
    buckets: Box<[Bucket]>,
    len: usize,
    /// The memory of the buckets that have outgrown their inline entries.
    spilled_bytes: usize,
    top: TopLayer,
}

impl Default for DataEntries {
    fn default() -> Self {
        Self { buckets: Box::new([Bucket::new()]), len: 0, spilled_bytes: 0, top: TopLayer::new(Layer::BASE) }
    }
}

#[inline]
fn bucket_of(block: u16, buckets: usize) -> usize {
    usize::from(block) * buckets / EXTENT_BLOCKS as usize
}

fn spilled_bytes(bucket: &Bucket) -> usize {
    if bucket.spilled() { bucket.capacity() * size_of::<DataEntry>() } else { 0 }
}

/// Returns the number of entries up to those of `block` in `layer`.
#[inline]
fn position_after(bucket: &Bucket, block: u16, layer: Layer) -> usize {
    // Comparing one integer avoids unpredictable branches.
    let key = |block: u16, layer: Layer| u64::from(block) << u32::BITS | u64::from(layer.0);
    let is_included = |entry: &DataEntry| key(entry.block, entry.layer) <= key(block, layer);
    // A block that is rewritten after every snapshot has a long bucket, of which the head needs only the end.
    if bucket.spilled() && bucket.last().is_some_and(is_included) {
        return bucket.len();
    }
    if bucket.len() <= 2 * Bucket::inline_size() {
        // Unlike a binary search, a scan loads its cache lines in parallel.
        bucket.iter().filter(|entry| is_included(entry)).count()
    } else {
        bucket.partition_point(is_included)
    }
}

impl DataEntries {
    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Iterates over the entries by block, and within a block from the oldest.
    pub(super) fn iter(&self) -> impl Iterator<Item = Entry> {
        self.buckets.iter().flatten().map(DataEntry::entry)
    }

    /// Returns the newest entry of `block` within `delta`.
    #[inline]
    pub(super) fn newest(&self, block: u32, delta: Delta) -> Option<Entry> {
        if self.top.excludes(block, delta.first()) {
            return None;
        }
        let block = block as u16;
        let bucket = self.bucket(block);
        let newest = bucket[..position_after(bucket, block, delta.last())].last()?;
        (newest.block == block && delta.contains(newest.layer)).then(|| newest.entry())
    }

    /// Prefetches the memory that inserting an entry for `block` will touch.
    pub(super) fn prefetch<W: World>(&self, block: u32) {
        W::prefetch(self.bucket(block as u16));
    }

    /// Returns the allocated memory in bytes.
    pub(super) fn heap_bytes(&self) -> usize {
        size_of_val(&*self.buckets) + self.spilled_bytes
    }

    pub(super) fn insert(&mut self, entry: Entry) {
        debug_assert!(
            entry.kind == TagKind::Data && entry.blocks.count() == 1,
            "each entry is one data cell"
        );
        let buckets = self.buckets.len();
        if self.len >= MEAN_BUCKET_ENTRIES_MAX * buckets && buckets < EXTENT_BLOCKS as usize {
            self.split();
        }
        self.len += 1;
        self.top.insert(entry.blocks.first(), entry.layer);
        let entry = DataEntry::new(entry);
        let bucket = self.bucket_mut(entry);
        let mut position = position_after(bucket, entry.block, entry.layer);
        if bucket[..position].last().is_some_and(|last| *last > entry) {
            position = bucket.partition_point(|other| *other < entry);
        }
        let before = spilled_bytes(bucket);
        bucket.insert(position, entry);
        debug_assert!(bucket.is_sorted(), "a bucket stays sorted");
        let growth = spilled_bytes(bucket) - before;
        self.spilled_bytes += growth;
    }

    pub(super) fn remove(&mut self, entry: Entry) {
        let entry = DataEntry::new(entry);
        let bucket = self.bucket_mut(entry);
        let position = bucket.binary_search(&entry);
        debug_assert!(position.is_ok(), "the index has an entry for each data cell");
        if let Ok(position) = position {
            bucket.remove(position);
            self.len -= 1;
        }
    }

    #[inline]
    fn bucket(&self, block: u16) -> &Bucket {
        &self.buckets[bucket_of(block, self.buckets.len())]
    }

    fn bucket_mut(&mut self, entry: DataEntry) -> &mut Bucket {
        let bucket = bucket_of(entry.block, self.buckets.len());
        &mut self.buckets[bucket]
    }

    #[cold]
    fn split(&mut self) {
        let count = 2 * self.buckets.len();
        let new = (0..count).map(|_| Bucket::new()).collect();
        for entry in std::mem::replace(&mut self.buckets, new).into_iter().flatten() {
            self.bucket_mut(entry).push(entry);
        }
        self.spilled_bytes = self.buckets.iter().map(spilled_bytes).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(block: u32, layer: u32) -> Entry {
        DataEntry { block: block as u16, layer: Layer(layer), pack: ExtentIndex::FIRST_PACK, cell: 0 }.entry()
    }

    #[test]
    fn lookup_in_any_delta_agrees_with_a_scan() {
        let mut entries = DataEntries::default();
        for (block, layer) in [(9, 0), (0, 1), (1023, 3), (9, 2), (130, 3), (0, 4)] {
            entries.insert(entry(block, layer));
            for delta in (0..5)
                .flat_map(|after| (0..6).filter_map(move |last| Delta::new(Some(Layer(after)), Layer(last))))
            {
                for block in 0..EXTENT_BLOCKS {
                    let matching = entries
                        .iter()
                        .filter(|entry| entry.blocks.first() == block && delta.contains(entry.layer));
                    assert_eq!(entries.newest(block, delta), matching.max());
                }
            }
        }
    }

    #[test]
    fn entries_stay_ordered_and_buckets_short_with_many_layers() {
        const LAYERS: u32 = 40;
        let mut entries = DataEntries::default();
        // The factors shuffle the layers and blocks.
        for layer in (0..LAYERS).map(|number| number * 7 % LAYERS) {
            for block in (0..EXTENT_BLOCKS).map(|number| number * 37 % EXTENT_BLOCKS) {
                entries.insert(entry(block, layer));
            }
        }
        let all = (0..EXTENT_BLOCKS).flat_map(|block| (0..LAYERS).map(move |layer| entry(block, layer)));
        assert!(entries.iter().eq(all.clone()));
        assert_eq!(entries.buckets.iter().map(Bucket::len).max(), Some(LAYERS as usize));

        entries.remove(entry(5, 0));
        entries.remove(entry(5, 9));
        assert_eq!(entries.newest(5, Delta::through(Layer(0))), None);
        assert_eq!(entries.newest(5, Delta::through(Layer(9))), Some(entry(5, 8)));
        entries.insert(entry(5, 0));
        entries.insert(entry(5, 9));
        for entry in all {
            entries.remove(entry);
        }
        assert!(entries.is_empty());
    }
}
