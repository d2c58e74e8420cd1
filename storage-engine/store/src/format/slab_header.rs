//! The header of a slab: which lane owns it (PROTOCOL S7).

use zerocopy::little_endian::U32;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::block::{self, BadBlock, BlockKind, BlockLocation, HEADER_BYTES, bad_field};
use super::layout::{Layout, Slab, Slot};

/// Value of the owner field for an unowned slab.
const UNOWNED: u32 = u32::MAX;

/// Ownership record of a slab. The generation selects the slot, and the valid header with the higher generation wins. A
/// slab without a valid header is unowned unless a lane's root or journal claims it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlabHeader {
    pub slab: Slab,
    /// The owning lane, if any.
    pub owner: Option<u32>,
    /// Owner generation. Replay ignores records from older generations.
    pub generation: u64,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct Raw {
    owner: U32,
    slab: U32,
}

impl SlabHeader {
    /// Encodes the header for `location`, which must be the slot of its generation.
    ///
    /// # Panics
    /// If `block` is not 4096 bytes.
    pub fn encode(&self, block: &mut [u8], location: BlockLocation) {
        let raw = Raw { owner: self.owner.unwrap_or(UNOWNED).into(), slab: self.slab.0.into() };
        block.fill(0);
        block[HEADER_BYTES..HEADER_BYTES + size_of::<Raw>()].copy_from_slice(raw.as_bytes());
        block::seal(block, BlockKind::SlabHeader, location, self.generation);
    }

    /// Decodes the header of `slab` read from `location`.
    ///
    /// # Errors
    /// Fails if the block is corrupt or has an invalid field.
    ///
    /// # Panics
    /// If the device has no such slab.
    pub fn decode(
        block: &[u8],
        location: BlockLocation,
        layout: &Layout,
        slab: Slab,
    ) -> Result<Self, BadBlock> {
        let header = block::open(block, BlockKind::SlabHeader, location)?;
        let raw: &Raw = block::fields(block, HEADER_BYTES)?;
        if layout.slab(slab).header(Slot::of(header.generation)) != location.address {
            return Err(bad_field("generation", header.generation));
        }
        if raw.slab.get() != slab.0 {
            return Err(bad_field("slab", raw.slab.get()));
        }
        let owner = match raw.owner.get() {
            UNOWNED => None,
            lane if lane < layout.lanes() => Some(lane),
            lane => return Err(bad_field("owner", lane)),
        };
        Ok(Self { slab, owner, generation: header.generation })
    }
}
