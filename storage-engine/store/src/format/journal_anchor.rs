//! The journal anchor, which tells recovery how far a large journal may extend (PROTOCOL S5).

use zerocopy::little_endian::U32;

use super::block::{self, BlockKind, BlockLocation, DeviceId, HEADER_BYTES};
use super::layout::{Layout, Slot};
use super::root::Root;

/// The anchor is written together with the first block of an incarnation and with every block whose sequence number is
/// a multiple of this, which adds 0.1% to the journal writes.
pub const ANCHOR_INTERVAL: u64 = 1024;

/// A recent position of a lane's journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JournalAnchor {
    /// Sequence number of the block that was written together with the anchor.
    pub sequence: u64,
    /// Incarnation of that block.
    pub incarnation: u32,
}

impl JournalAnchor {
    /// Returns the address of a lane's anchor, which is the last block of its odd root slot. Returns `None` if the
    /// journal is small, or if a root may need that block. Growing the device changes neither.
    pub fn address(layout: &Layout, lane: u32) -> Option<u64> {
        let largest = Root::body_bytes(layout, layout.slabs() as usize, Root::shards_max(layout) as usize);
        let is_unused = largest + ashlar_io::BLOCK_BYTES as u64 <= Root::capacity(layout);
        (is_unused && layout.has_large_journals()).then(|| layout.root(lane, Slot::Odd).end() - 1)
    }

    /// Encodes the anchor.
    ///
    /// # Panics
    /// If `block` is not 4096 bytes.
    pub fn encode(&self, block: &mut [u8], device: DeviceId, address: u64) {
        block.fill(0);
        block[HEADER_BYTES..HEADER_BYTES + size_of::<u32>()].copy_from_slice(&self.incarnation.to_le_bytes());
        block::seal(block, BlockKind::JournalAnchor, BlockLocation { device, address }, self.sequence);
    }

    /// Decodes the anchor, or returns `None` if the block is invalid.
    pub fn decode(block: &[u8], device: DeviceId, address: u64) -> Option<Self> {
        let header = block::open(block, BlockKind::JournalAnchor, BlockLocation { device, address }).ok()?;
        let incarnation: &U32 = block::fields(block, HEADER_BYTES).ok()?;
        Some(Self { sequence: header.generation, incarnation: incarnation.get() })
    }
}
