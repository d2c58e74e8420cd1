//! Identifiers and block ranges used to address stored data (design §2).

use std::cmp::Ordering;
use std::fmt;
use std::ops::Range;

pub use ashlar_io::{ExtentIndex, ShardIndex};
use ashlar_io::{PrimaryEpoch, SegmentIndex, VolumeId};

/// Number of blocks per extent.
pub const EXTENT_BLOCKS: u32 = 1024;

/// A segment of a volume. Volume ids are never reused (PROTOCOL R10).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SegmentId {
    pub volume: VolumeId,
    pub index: SegmentIndex,
}

impl fmt::Display for SegmentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.volume, self.index)
    }
}

/// A shard of a segment: the unit of write ordering. An extent belongs to the shard given by its index modulo the shard
/// count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardId {
    pub segment: SegmentId,
    pub index: ShardIndex,
}

impl fmt::Display for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{}", self.segment, self.index)
    }
}

/// Logical identifier of an extent, independent of its physical location.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ExtentId {
    pub segment: SegmentId,
    pub index: ExtentIndex,
}

impl ExtentId {
    /// Returns whether this is a pack, which stores blocks of other extents (`docs/design/snapshots.md`).
    pub const fn is_pack(self) -> bool {
        self.index.is_pack()
    }
}

impl fmt::Display for ExtentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.segment, self.index)
    }
}

/// A block of a segment. Checksums are seeded with this address, wherever the block is stored (PROTOCOL S7).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogicalBlock {
    pub extent: ExtentIndex,
    /// Position within the extent, below [`EXTENT_BLOCKS`].
    pub block: u32,
}

/// Largest valid generation, sequence number or record number. No counter gets this far, so a larger value on a device
/// or from a peer is corrupt, and increments of a valid one cannot overflow.
pub const COUNTER_MAX: u64 = 1 << 62;

/// Version of a write within its shard: the primary epoch and a sequence number that never restarts (PROTOCOL R15).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Version {
    /// Primary epoch of the volume.
    pub epoch: PrimaryEpoch,
    /// Sequence number within the shard, from 1.
    pub sequence: u64,
}

impl Version {
    /// Orders before the version of any write.
    pub const ZERO: Self = Self { epoch: PrimaryEpoch::ZERO, sequence: 0 };
}

/// Orders by epoch, then by sequence number. Comparing both as one integer takes half the instructions.
impl Ord for Version {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        let key = |version: &Self| (u128::from(version.epoch.0) << u64::BITS) | u128::from(version.sequence);
        key(self).cmp(&key(other))
    }
}

impl PartialOrd for Version {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.epoch, self.sequence)
    }
}

/// The period between two snapshots of a volume. A volume starts in layer 0, and snapshot *n* ends layer *n*.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Layer(pub u32);

impl Layer {
    /// The first layer of every volume.
    pub const BASE: Self = Self(0);
}

impl fmt::Display for Layer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The consecutive layers between a snapshot, or the head, and the previous snapshot that still exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Delta {
    first: Layer,
    last: Layer,
}

impl Delta {
    /// Returns the layers after snapshot `previous` up to and including `last`, or `None` if there are none.
    pub fn new(previous: Option<Layer>, last: Layer) -> Option<Self> {
        match previous {
            None => Some(Self::through(last)),
            Some(previous) => (previous < last).then(|| Self { first: Layer(previous.0 + 1), last }),
        }
    }

    /// Returns all layers up to and including `last`.
    pub const fn through(last: Layer) -> Self {
        Self { first: Layer::BASE, last }
    }

    /// Returns the delta that consists of one layer.
    pub const fn single(layer: Layer) -> Self {
        Self { first: layer, last: layer }
    }

    /// Returns the layer before the oldest one, or `None` for the base delta.
    pub fn previous(self) -> Option<Layer> {
        self.first.0.checked_sub(1).map(Layer)
    }

    /// Returns the oldest layer.
    pub const fn first(self) -> Layer {
        self.first
    }

    /// Returns the newest layer.
    pub const fn last(self) -> Layer {
        self.last
    }

    /// Returns whether this is the oldest delta of its volume, which includes the home extents.
    pub const fn is_base(self) -> bool {
        self.first.0 == Layer::BASE.0
    }

    /// Returns whether `layer` is part of the delta.
    pub fn contains(self, layer: Layer) -> bool {
        (self.first..=self.last).contains(&layer)
    }
}

/// A non-empty range of blocks within one extent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Blocks {
    first: u16,
    count: u16,
}

impl Blocks {
    /// The entire extent.
    pub const ALL: Self = Self { first: 0, count: EXTENT_BLOCKS as u16 };

    /// Creates a range of `count` blocks starting at `first`. Returns `None` if it is empty or exceeds the extent.
    pub const fn new(first: u32, count: u32) -> Option<Self> {
        if count == 0 || first >= EXTENT_BLOCKS || count > EXTENT_BLOCKS - first {
            return None;
        }
        Some(Self { first: first as u16, count: count as u16 })
    }

    /// Iterates over the single blocks of the range.
    pub fn singles(self) -> impl Iterator<Item = Self> + Clone {
        (self.first..self.first + self.count).map(|first| Self { first, count: 1 })
    }

    /// Returns the range followed by `next`, if they are adjacent.
    pub const fn join(self, next: Self) -> Option<Self> {
        if self.end() != next.first() {
            return None;
        }
        Some(Self { first: self.first, count: self.count + next.count })
    }

    pub const fn first(self) -> u32 {
        self.first as u32
    }

    /// Returns the number of blocks.
    pub const fn count(self) -> u32 {
        self.count as u32
    }

    /// Returns the exclusive end of the range.
    pub const fn end(self) -> u32 {
        self.first as u32 + self.count as u32
    }

    /// Returns the range as indices into a per-extent array.
    pub const fn indices(self) -> Range<usize> {
        self.first as usize..self.end() as usize
    }

    /// Returns whether the ranges have a block in common.
    pub const fn overlaps(self, other: Self) -> bool {
        self.first() < other.end() && other.first() < self.end()
    }

    /// Returns whether `other` lies entirely within this range.
    pub const fn contains(self, other: Self) -> bool {
        self.first() <= other.first() && other.end() <= self.end()
    }
}

impl fmt::Display for Blocks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.first, self.count)
    }
}
