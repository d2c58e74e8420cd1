//! Identifiers and block ranges used to address stored data (design §2).

use std::fmt;
use std::ops::Range;

use uuid::Uuid;

/// Number of blocks per extent.
pub const EXTENT_BLOCKS: u32 = 1024;

/// A segment of a volume. Volume ids are never reused (PROTOCOL R10).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SegmentId {
    /// The volume.
    pub volume: Uuid,
    /// Index of the segment in the volume.
    pub index: u32,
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
    /// The segment.
    pub segment: SegmentId,
    /// Index of the shard in the segment.
    pub index: u32,
}

impl fmt::Display for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{}", self.segment, self.index)
    }
}

/// Logical identifier of an extent, independent of its physical location.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ExtentId {
    /// The segment.
    pub segment: SegmentId,
    /// Index of the extent in the segment.
    pub index: u32,
}

impl fmt::Display for ExtentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.segment, self.index)
    }
}

/// Largest valid generation, sequence number or record number. No counter gets this far, so a larger value on a device
/// or from a peer is corrupt, and increments of a valid one cannot overflow.
pub const COUNTER_MAX: u64 = 1 << 62;

/// Version of a write within its shard: the primary epoch and a sequence number that never restarts (PROTOCOL R15).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Version {
    /// Primary epoch of the volume.
    pub epoch: u32,
    /// Sequence number within the shard, from 1.
    pub sequence: u64,
}

impl Version {
    /// Orders before the version of any write.
    pub const ZERO: Self = Self { epoch: 0, sequence: 0 };
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.epoch, self.sequence)
    }
}

/// A non-empty range of blocks within one extent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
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

    /// Returns the first block.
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
