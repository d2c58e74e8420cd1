//! The segment, extents and blocks that the lane scenario uses.

use ashlar_io::{SegmentIndex, VolumeId};
use ashlar_store::{Blocks, EXTENT_BLOCKS, SegmentId};
use uuid::Uuid;

/// Extents that the workload writes.
pub(super) const EXTENTS: u32 = 6;

/// Number of shards, distributed over the lanes.
pub(super) const SHARDS: u32 = 2;

/// The only segment.
pub(super) const SEGMENT: SegmentId =
    SegmentId { volume: VolumeId(Uuid::from_u128(0x5e9)), index: SegmentIndex(7) };

/// Returns the model address of a block.
pub(super) fn address(extent: u32, block: u32) -> u64 {
    u64::from(extent) * u64::from(EXTENT_BLOCKS) + u64::from(block)
}

/// Returns the model addresses of a block range.
pub(super) fn addresses(extent: u32, blocks: Blocks) -> impl Iterator<Item = u64> {
    (blocks.first()..blocks.end()).map(move |block| address(extent, block))
}
