//! The spare blocks of a lane, which hold the data of unwritable blocks (PROTOCOL S34).

use zerocopy::IntoBytes;
use zerocopy::little_endian::U64;

use super::block::{self, BadBlock, BlockKind, BlockLocation, HEADER_BYTES};
use super::layout::{Area, Layout, Slot};

/// Number of spare blocks per lane (128 KiB). More unwritable blocks than this are not isolated defects.
pub const SPARE_BLOCKS: usize = 32;

/// Blocks at the start of a root slot that the spares leave to the root in any case.
const ROOT_BLOCKS_MIN: u64 = 3;

/// Says for which block each spare stands in. It fits in one sector, so it cannot tear.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SpareIndex {
    pub generation: u64,
    /// Device addresses, by spare.
    pub addresses: [Option<u64>; SPARE_BLOCKS],
}

const _: () = assert!(HEADER_BYTES + SPARE_BLOCKS * size_of::<u64>() <= 512);

impl SpareIndex {
    /// Returns the first copy of a lane's index and the spares after it, unless the root slots are too small.
    ///
    /// They end the even root slot. A slot is sized for a device that has grown 64 times, so a root rarely gets there.
    pub fn area(layout: &Layout, lane: u32) -> Option<Area> {
        let slot = layout.root(lane, Slot::Even);
        let blocks = 1 + SPARE_BLOCKS as u64;
        (slot.blocks >= ROOT_BLOCKS_MIN + blocks).then(|| Area { first: slot.end() - blocks, blocks })
    }

    /// Encodes the index.
    ///
    /// # Panics
    /// If `block` is not 4096 bytes.
    pub fn encode(&self, block: &mut [u8], location: BlockLocation) {
        let raw = self.addresses.map(|address| U64::new(address.unwrap_or(0)));
        block.fill(0);
        block[HEADER_BYTES..][..size_of_val(&raw)].copy_from_slice(raw.as_bytes());
        block::seal(block, BlockKind::SpareIndex, location, self.generation);
    }

    /// Decodes the index. Its addresses may be any.
    ///
    /// # Errors
    /// Fails if the block is no valid index, as on most devices.
    pub fn decode(block: &[u8], location: BlockLocation) -> Result<Self, BadBlock> {
        let header = block::open(block, BlockKind::SpareIndex, location)?;
        let raw: &[U64; SPARE_BLOCKS] = block::fields(block, HEADER_BYTES)?;
        let addresses = raw.map(|address| (address.get() != 0).then_some(address.get()));
        Ok(Self { generation: header.generation, addresses })
    }
}
