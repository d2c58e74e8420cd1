//! The data entries of one logical extent, in a form whose cost per write does not grow with the number of snapshots.

use smallvec::SmallVec;

use super::index::{Entry, Location};
use crate::format::TagKind;
use crate::ids::{Blocks, EXTENT_BLOCKS, Layer};

/// Mean number of entries per bucket at which all buckets are split.
const MEAN_BUCKET_ENTRIES_MAX: usize = 12;

/// Three cache lines. Entries are stored inline, because a random write misses the cache at every pointer.
type Bucket = SmallVec<[DataEntry; 15]>;

/// Compact form of a data [`Entry`], ordered by block first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct DataEntry {
    block: u16,
    layer: Layer,
    pack: u32,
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

/// A sorted list that is divided into buckets for equal ranges of blocks. An insertion shifts only one bucket.
#[derive(Debug)]
pub(super) struct DataEntries {
    /// Their number is a power of two, and at most one per block.
    buckets: Box<[Bucket]>,
    len: usize,
}

impl Default for DataEntries {
    fn default() -> Self {
        Self { buckets: Box::new([Bucket::new()]), len: 0 }
    }
}

#[inline]
fn bucket_of(block: u16, buckets: usize) -> usize {
    usize::from(block) * buckets / EXTENT_BLOCKS as usize
}

/// Returns the number of entries up to those of `block` in `layer`.
#[inline]
fn position_after(bucket: &Bucket, block: u16, layer: Layer) -> usize {
    // Comparing one integer avoids unpredictable branches.
    let key = |block: u16, layer: Layer| u64::from(block) << u32::BITS | u64::from(layer.0);
    let is_included = |entry: &DataEntry| key(entry.block, entry.layer) <= key(block, layer);
    match bucket.len() <= 2 * bucket.inline_size() {
        // Unlike a binary search, a scan loads its cache lines in parallel.
        true => bucket.iter().filter(|entry| is_included(entry)).count(),
        false => bucket.partition_point(is_included),
    }
}

impl DataEntries {
    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Iterates over the entries by block, and within a block from the oldest.
    pub(super) fn iter(&self) -> impl Iterator<Item = Entry> {
        self.buckets.iter().flatten().map(DataEntry::entry)
    }

    /// Returns the newest entry of `block` up to the layer `last`.
    #[inline]
    pub(super) fn newest(&self, block: u32, last: Layer) -> Option<Entry> {
        let block = block as u16;
        let bucket = &self.buckets[bucket_of(block, self.buckets.len())];
        let end = position_after(bucket, block, last);
        bucket[..end].last().filter(|entry| entry.block == block).map(DataEntry::entry)
    }

    /// Returns the highest layer in which `block` has an entry.
    pub(super) fn highest_layer(&self, block: u32) -> Option<Layer> {
        self.newest(block, Layer(u32::MAX)).map(|entry| entry.layer)
    }

    /// Inserts an entry, and returns the previous result of [`Self::highest_layer`] for its block.
    pub(super) fn insert(&mut self, entry: Entry) -> Option<Layer> {
        let buckets = self.buckets.len();
        if self.len >= MEAN_BUCKET_ENTRIES_MAX * buckets && buckets < EXTENT_BLOCKS as usize {
            self.split();
        }
        self.len += 1;
        let entry = DataEntry::new(entry);
        let bucket = self.bucket_mut(entry);
        let mut position = position_after(bucket, entry.block, Layer(u32::MAX));
        let newest = bucket[..position].last().copied().filter(|newest| newest.block == entry.block);
        if newest > Some(entry) {
            position = bucket.partition_point(|other| *other < entry);
        }
        bucket.insert(position, entry);
        newest.map(|newest| newest.layer)
    }

    pub(super) fn remove(&mut self, entry: Entry) {
        let entry = DataEntry::new(entry);
        let bucket = self.bucket_mut(entry);
        if let Ok(position) = bucket.binary_search(&entry) {
            bucket.remove(position);
            self.len -= 1;
        }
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
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_stay_ordered_and_buckets_short_with_many_layers() {
        const LAYERS: u32 = 40;
        let entry = |block: u32, layer| {
            DataEntry { block: block as u16, layer: Layer(layer), pack: 0, cell: 0 }.entry()
        };
        let mut entries = DataEntries::default();
        // The factors shuffle the layers and blocks.
        for layer in (0..LAYERS).map(|number| number * 7 % LAYERS) {
            for block in (0..EXTENT_BLOCKS).map(|number| number * 37 % EXTENT_BLOCKS) {
                assert_eq!(entries.highest_layer(block), entries.insert(entry(block, layer)));
            }
        }
        let all = (0..EXTENT_BLOCKS).flat_map(|block| (0..LAYERS).map(move |layer| entry(block, layer)));
        assert!(entries.iter().eq(all.clone()));
        assert_eq!(entries.buckets.iter().map(Bucket::len).max(), Some(LAYERS as usize));

        entries.remove(entry(5, 0));
        entries.remove(entry(5, 9));
        assert_eq!(entries.newest(5, Layer(0)), None);
        assert_eq!(entries.newest(5, Layer(9)), Some(entry(5, 8)));
        all.for_each(|entry| entries.remove(entry));
        assert!(entries.is_empty());
    }
}
