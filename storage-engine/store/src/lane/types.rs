//! Request, result and configuration types of a lane.

use ashlar_io::{Buffer, DiskError, DiskFull, World};

use crate::checksum::Checksum;
use crate::format::journal::RECORD_BYTES;
use crate::format::shard::{Origin, ShardSlot};
use crate::format::{DeviceId, Layout};
use crate::ids::{Blocks, ExtentId, ExtentIndex, Layer, SegmentId, ShardId, Version};

/// Immutable data type of a [`World`].
pub(super) type DataOf<W> = <<W as World>::Buffer as Buffer>::Data;

/// Shard, extent and version of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Change {
    /// Slot returned by [`super::Lane::shard`].
    pub shard: ShardSlot,
    /// The extent, which belongs to the shard.
    pub extent: ExtentId,
    /// Version assigned by the shard.
    pub version: Version,
    /// Whether the change is replicated or local to this replica.
    pub origin: Origin,
}

/// A write within one extent. The caller must serialize overlapping changes (design §5).
#[derive(Debug, Clone)]
pub struct Write<'a, D> {
    /// Destination and version.
    pub change: Change,
    /// Block range within the extent.
    pub blocks: Blocks,
    /// One checksum per block (see [`crate::Checksummer`]).
    pub checksums: &'a [Checksum],
    pub data: &'a D,
}

/// Result of a read.
#[derive(Debug)]
pub enum ReadData<B> {
    /// The entire range reads as zeroes.
    Zeroes,
    /// Verified data.
    Buffer(B),
}

/// Source of the buffer for a read.
#[derive(Debug)]
pub enum BufferSource<B> {
    /// Wait for a pooled buffer.
    Pool,
    /// Allocate without waiting. For reads that holders of pooled buffers depend on.
    Spare,
    /// Use this buffer, which must match the length of the read.
    Provided(B),
}

/// Error from a lane operation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LaneError {
    /// No extent is free on the device.
    #[error("no space on device to allocate extent {extent}")]
    NoSpace {
        /// The extent that could not be allocated.
        extent: ExtentId,
        /// Whether a shard move is expected to free space (PROTOCOL V5).
        is_temporary: bool,
    },
    /// The backing storage of a sparse device is full. The change was not applied.
    #[error(transparent)]
    Full(#[from] DiskFull),
    /// Disk I/O failed.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// Data failed checksum verification, which always means damage (design D4, PROTOCOL S2).
    #[error("checksum mismatch in blocks {blocks:?} of extent {extent}")]
    Mismatch {
        extent: ExtentId,
        /// Indices of the blocks in the extent.
        blocks: Vec<u32>,
    },
    /// Data that a view inherits from a snapshot failed checksum verification.
    #[error("checksum mismatch in blocks {blocks:?} of extent {extent} in layer {layer}")]
    InheritedMismatch {
        /// The extent, which may belong to an ancestor of the volume that was read.
        extent: ExtentId,
        /// A layer of the delta that must be repaired.
        layer: Layer,
        /// Indices of the blocks in the extent.
        blocks: Vec<u32>,
    },
    /// The lane does not have a shard that the request names (PROTOCOL R4).
    #[error("failed to access snapshot data: the lane has no shard of segment {segment}")]
    MissingShard {
        /// The segment of the shard.
        segment: SegmentId,
    },
    /// A view inherits from a snapshot that has been deleted (SNAPSHOTS L13).
    #[error("failed to read clone: its source, snapshot {layer} of segment {segment}, has been deleted")]
    DeletedAncestor {
        /// The segment of the snapshot.
        segment: SegmentId,
        /// The layer that the snapshot ended.
        layer: Layer,
    },
    /// The index of the extent or its shard is too large for a volume with layers.
    #[error("failed to access snapshot data: extent {extent} or its shard is out of range")]
    OutOfRange { extent: ExtentId },
    /// The lane's root cannot hold another shard. The shard was not added.
    #[error("device cannot hold more volumes: reached the limit of {max} shards per lane")]
    TooManyShards {
        /// Maximum number of shards per lane on this device.
        max: u64,
    },
    /// The lane was opened with [`super::Access::ReadOnly`]. The change was not applied.
    #[error("device is read-only")]
    ReadOnly,
    /// An earlier failure stopped the lane.
    #[error("lane stopped: {0}")]
    Stopped(String),
}

/// Recovery result for one block of an uncommitted write (PROTOCOL S1).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The block's data matches this record.
    Valid,
    /// The block holds another valid version: this write did not land or was superseded.
    NotLanded,
    /// The block is damaged: its data matches neither a record nor the landed checksum.
    Corrupt,
}

/// Operation of an uncommitted record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TailKind {
    /// Wrote blocks.
    Write {
        /// The written range.
        blocks: Blocks,
        /// Checksum and verdict, one per block.
        checksums: Vec<(Checksum, Verdict)>,
    },
    /// Zeroed blocks.
    Zero {
        /// The zeroed range.
        blocks: Blocks,
    },
    /// Freed the extent.
    Free,
    /// An assigned but unused sequence number, or a change that [`super::Lane::uncommitted_layers`] describes.
    Empty,
}

/// A record above its shard's commit watermark (PROTOCOL S1, R5).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TailRecord {
    /// Meaningless for [`TailKind::Empty`].
    pub extent: ExtentIndex,
    /// Version of the change.
    pub version: Version,
    /// Whether the change is replicated or local to this replica.
    pub origin: Origin,
    /// The operation.
    pub kind: TailKind,
}

/// State of a shard after recovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardReport {
    pub shard: ShardId,
    /// Slot of the shard in the lane.
    pub slot: ShardSlot,
    /// Journaled commit watermark, above which changes may differ between replicas (S1).
    pub committed: Version,
    /// The version above which an unfinished resync must compare extents, or zero (R5).
    pub base: Version,
    /// Records above `committed`, in journal order.
    pub tail: Vec<TailRecord>,
    /// The changes to layers among them.
    pub layer_updates: Vec<super::LayerUpdate>,
}

/// Current watermarks of a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardMarks {
    /// The version up to which all changes are durable on every in-sync replica (S1).
    pub committed: Version,
    /// The version above which an unfinished resync must compare extents, or zero (R5).
    pub base: Version,
}

/// An extent allocated to a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExtentReport {
    pub index: ExtentIndex,
    /// Version of its last change.
    pub last: Version,
    /// Whether it has uncertain blocks (S22), and so may differ between replicas whatever its version.
    pub is_uncertain: bool,
}

/// Space of a lane or device, in extents.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Space {
    /// Extents that hold data.
    pub used: u64,
    /// Extents available for allocation, including those in unowned slabs.
    pub free: u64,
}

/// The space that a lane's shards occupy, excluding what is being freed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Occupancy {
    /// Allocated extents.
    pub extents: u64,
    /// Slabs with at least one of them. Other lanes cannot use the rest of these slabs (PROTOCOL S7).
    pub slabs: u64,
}

/// A point in a lane's history. Later points compare as greater (PROTOCOL S25).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct JournalPosition {
    /// Incremented each time the lane is opened.
    pub incarnation: u32,
    /// Sequence number of the newest durable block of that incarnation that changes a shard, or 0 if there is none.
    pub sequence: u64,
}

/// Parameters for opening a lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LaneConfig {
    /// Checksum pages kept in memory, 4 KiB each (S10).
    pub cache_pages: usize,
    /// Memory for the snapshot index, in bytes. Only shards that are in use can exceed it (SNAPSHOTS L15).
    pub index_bytes: usize,
    /// Fill level in bytes at which a journal block is submitted even though others are in flight (S10).
    pub early_bytes: usize,
    /// Whether the device was formatted to log every overwrite, whatever its disk reports (S2).
    pub non_atomic_writes: bool,
    /// An earlier result of [`super::Lane::position`]. A lane that falls short of it has lost changes, and opens with
    /// all its shards damaged (S25).
    pub reached: JournalPosition,
}

impl Default for LaneConfig {
    /// Caches 16 MiB of checksums, covering 16 GiB of data, and 64 MiB of the index.
    fn default() -> Self {
        Self {
            cache_pages: 4096,
            index_bytes: 64 << 20,
            early_bytes: RECORD_BYTES,
            non_atomic_writes: false,
            reached: JournalPosition::default(),
        }
    }
}

/// Identifies a lane and its position on a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LaneLocation {
    pub device: DeviceId,
    /// Device layout.
    pub layout: Layout,
    /// Lane index.
    pub lane: u32,
}
