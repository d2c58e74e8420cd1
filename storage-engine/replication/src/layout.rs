//! Address mapping: volume → segment → extent → shard (design §2).

use ashlar_io::{BLOCK_BYTES, SegmentIndex};
use ashlar_store::{Blocks, EXTENT_BLOCKS, ExtentIndex, ShardId, ShardIndex};

pub(crate) const EXTENT_BYTES: u64 = EXTENT_BLOCKS as u64 * BLOCK_BYTES as u64;

/// Default segment size in bytes.
pub const SEGMENT_BYTES: u64 = 32 << 30;

/// Shard count of a default-sized segment. At 1 GiB each, there are enough to spread over a node's devices and cores.
pub const SHARDS_PER_SEGMENT: u32 = 32;

/// The division of a volume into segments and shards. Segment size and shard count are fixed at creation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layout {
    bytes: u64,
    segment_bytes: u64,
    shards: u32,
}

/// Invalid volume layout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LayoutError {
    /// The segment size is not a positive multiple of the extent size.
    #[error(
        "segment size {segment_bytes} is not a positive multiple of the extent size ({EXTENT_BYTES} bytes)"
    )]
    SegmentBytes {
        /// Requested segment size in bytes.
        segment_bytes: u64,
    },
    /// The shard count is zero or exceeds the number of extents in a segment.
    #[error("invalid shard count {shards} for a segment of {segment_bytes} bytes")]
    Shards {
        /// Requested shard count.
        shards: u32,
        /// Segment size in bytes.
        segment_bytes: u64,
    },
    /// The volume size is not a positive multiple of the block size.
    #[error("volume size {bytes} is not a positive multiple of the block size ({BLOCK_BYTES} bytes)")]
    Bytes {
        /// Requested volume size in bytes.
        bytes: u64,
    },
}

/// A nonempty byte range within an extent, not necessarily block-aligned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ByteRange {
    /// The blocks that the range touches.
    pub blocks: Blocks,
    /// Byte offset of the range within its first block.
    pub skip: usize,
    /// Length in bytes.
    pub len: usize,
}

/// The piece of a request that falls within one extent, and therefore one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Piece {
    /// Index of the segment in the volume.
    pub segment: SegmentIndex,
    pub shard: ShardIndex,
    pub extent: ExtentIndex,
    /// Byte range within the extent.
    pub range: ByteRange,
    /// Byte offset of this piece within the request.
    pub request_offset: u64,
}

impl Piece {
    /// Returns whether the piece starts and ends on block boundaries.
    pub fn is_aligned(&self) -> bool {
        self.range.skip == 0 && self.range.len.is_multiple_of(BLOCK_BYTES)
    }
}

impl Layout {
    /// Creates the layout of a volume of `bytes`, with segments of `segment_bytes` and `shards` shards per segment.
    pub fn new(bytes: u64, segment_bytes: u64, shards: u32) -> Result<Self, LayoutError> {
        if bytes == 0 || !bytes.is_multiple_of(BLOCK_BYTES as u64) {
            return Err(LayoutError::Bytes { bytes });
        }
        if segment_bytes == 0 || !segment_bytes.is_multiple_of(EXTENT_BYTES) {
            return Err(LayoutError::SegmentBytes { segment_bytes });
        }
        let extents = segment_bytes / EXTENT_BYTES;
        if shards == 0 || u64::from(shards) > extents || extents > u64::from(u32::MAX) {
            return Err(LayoutError::Shards { shards, segment_bytes });
        }
        Ok(Self { bytes, segment_bytes, shards })
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the number of segments. The last segment may be shorter than the others.
    pub fn segments(&self) -> u32 {
        u32::try_from(self.bytes.div_ceil(self.segment_bytes)).unwrap_or(u32::MAX)
    }

    /// Returns the number of shards per segment.
    pub fn shards(&self) -> u32 {
        self.shards
    }

    /// Returns the number of extents in a full segment.
    pub(crate) fn extents_per_segment(&self) -> u32 {
        // `new` has checked the range.
        (self.segment_bytes / EXTENT_BYTES) as u32
    }

    /// Returns the number of extents of `segment` that lie within the volume.
    pub fn extents(&self, segment: SegmentIndex) -> u32 {
        let begin = u64::from(segment.0).saturating_mul(self.segment_bytes);
        let bytes = self.bytes.saturating_sub(begin).min(self.segment_bytes);
        u32::try_from(bytes.div_ceil(EXTENT_BYTES)).unwrap_or(u32::MAX)
    }

    /// Returns the indices of the extents that belong to a shard.
    pub fn shard_extents(&self, shard: ShardId) -> impl Iterator<Item = ExtentIndex> + Clone + use<> {
        shard.index.extents(self.extents(shard.segment.index), self.shards)
    }

    /// Returns the byte offset of an extent in the volume, capped at the volume size.
    pub fn offset(&self, segment: SegmentIndex, extent: ExtentIndex) -> u64 {
        let begin = u64::from(segment.0).saturating_mul(self.segment_bytes);
        begin.saturating_add(u64::from(extent.0) * EXTENT_BYTES).min(self.bytes)
    }

    /// Returns the position of a shard among all shards of the volume.
    pub fn shard_position(&self, segment: SegmentIndex, shard: ShardIndex) -> usize {
        segment.position() * self.shards as usize + shard.position()
    }

    /// Returns the only piece of a request, or `None` if the request is empty or does not lie within one extent.
    #[inline]
    pub fn single_piece(&self, offset: u64, len: u64) -> Option<Piece> {
        self.pieces(offset, len).next().filter(|piece| piece.range.len as u64 == len)
    }

    /// Splits a request at extent boundaries, in address order. Bytes beyond the end of the volume are omitted.
    #[inline]
    pub fn pieces(&self, offset: u64, len: u64) -> impl Iterator<Item = Piece> + use<> {
        let layout = *self;
        let end = offset.saturating_add(len).min(layout.bytes);
        let mut next = offset;
        std::iter::from_fn(move || {
            let piece = layout.piece(offset, next, end)?;
            let ByteRange { blocks, skip, len } = piece.range;
            debug_assert_eq!(
                (skip + len).div_ceil(BLOCK_BYTES),
                blocks.count() as usize,
                "a piece names exactly the blocks that it touches"
            );
            next += len as u64;
            Some(piece)
        })
    }

    /// Returns the piece that starts at byte `from` of the request for the bytes `request..end`, if any are left.
    #[inline]
    fn piece(&self, request: u64, from: u64, end: u64) -> Option<Piece> {
        if from >= end {
            return None;
        }
        let segment = from / self.segment_bytes;
        let within = from % self.segment_bytes;
        let extent = within / EXTENT_BYTES;
        let first_byte = within % EXTENT_BYTES;
        let len = (end - from).min(EXTENT_BYTES - first_byte);
        let block = BLOCK_BYTES as u64;
        let first = first_byte / block;
        let last = (first_byte + len).div_ceil(block);
        let blocks = Blocks::new(u32::try_from(first).ok()?, u32::try_from(last - first).ok()?)?;
        let extent = ExtentIndex(u32::try_from(extent).ok()?);
        Some(Piece {
            segment: SegmentIndex(u32::try_from(segment).ok()?),
            shard: extent.shard(self.shards),
            extent,
            range: ByteRange {
                blocks,
                skip: usize::try_from(first_byte % block).ok()?,
                len: usize::try_from(len).ok()?,
            },
            request_offset: from - request,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_split_at_extent_and_segment_boundaries() {
        let layout = Layout::new(64 << 20, 16 << 20, 2).expect("valid layout");
        let pieces: Vec<_> = layout.pieces((16 << 20) - 4096, 8192).collect();
        let locations: Vec<_> = pieces
            .iter()
            .map(|piece| (piece.segment.0, piece.shard.0, piece.extent.0, piece.request_offset))
            .collect();
        assert_eq!(locations, [(0, 1, 3, 0), (1, 0, 0, 4096)]);
        assert!(pieces.iter().all(|piece| piece.range.blocks.count() == 1 && piece.is_aligned()));
        assert_eq!(layout.segments(), 4);
    }

    #[test]
    fn the_last_segment_has_fewer_extents() {
        let layout = Layout::new((36 << 20) + 4096, 16 << 20, 2).expect("valid layout");
        assert_eq!([0, 1, 2, 3].map(|segment| layout.extents(SegmentIndex(segment))), [4, 4, 2, 0]);
        assert_eq!(layout.offset(SegmentIndex(1), ExtentIndex(2)), 24 << 20);
        assert_eq!(layout.offset(SegmentIndex(2), ExtentIndex(2)), (36 << 20) + 4096);
    }

    #[test]
    fn unaligned_request_maps_to_partial_blocks() {
        let layout = Layout::new(8 << 20, 8 << 20, 2).expect("valid layout");
        let pieces: Vec<_> = layout.pieces(4096 + 512, 4096).collect();
        let range = pieces[0].range;
        assert_eq!(range.blocks.first(), 1);
        assert_eq!(range.blocks.count(), 2);
        assert_eq!(range.skip, 512);
        assert_eq!(range.len, 4096);
        assert!(!pieces[0].is_aligned());
        assert_eq!(layout.pieces(8 << 20, 1).count(), 0);
    }

    #[test]
    fn invalid_layouts_are_rejected() {
        assert!(matches!(Layout::new(100, 4 << 20, 1), Err(LayoutError::Bytes { .. })));
        assert!(matches!(Layout::new(4096, 4096, 1), Err(LayoutError::SegmentBytes { .. })));
        assert!(matches!(Layout::new(4096, 4 << 20, 2), Err(LayoutError::Shards { .. })));
    }
}
