//! The superblock: identity, ownership and layout of a device.

use std::fmt;

use ashlar_io::{NodeId, PoolId};
use uuid::Uuid;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::block::{self, BadBlock, BlockKind, BlockLocation, DeviceId, HEADER_BYTES};
use super::layout::{AreaArray, Geometry, Layout, LayoutError};

/// The only version of the format that this code reads and writes.
pub const FORMAT_VERSION: u32 = 4;
/// Maximum label length in bytes.
pub const LABEL_BYTES: usize = 64;

/// Superblock flag: the device may tear blocks (PROTOCOL S2).
const FLAG_NON_ATOMIC_WRITES: u32 = 1 << 0;

/// The incompatible features that this code understands. None is defined.
const KNOWN_FEATURES: u32 = 0;

/// Human-readable device label: at most 64 bytes of UTF-8 without control characters.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct Label(String);

impl Label {
    /// Creates a label. Returns `None` if it is too long or contains control characters.
    pub fn new(label: impl Into<String>) -> Option<Self> {
        let label = label.into();
        (label.len() <= LABEL_BYTES && !label.chars().any(char::is_control)).then_some(Self(label))
    }

    /// Returns the label text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Identity and layout of a device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Superblock {
    /// Incremented on each update.
    pub generation: u64,
    pub device: DeviceId,
    pub node: NodeId,
    pub pool: PoolId,
    /// Device layout.
    pub layout: Layout,
    /// Unix time of formatting, in seconds.
    pub formatted_at: u64,
    /// Whether the device may tear blocks, so that every overwrite must be logged (PROTOCOL S2).
    pub non_atomic_writes: bool,
    /// Human-readable label.
    pub label: Label,
}

/// Reason a superblock copy is unusable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BadSuperblock {
    /// The block failed verification.
    #[error(transparent)]
    Block(#[from] BadBlock),
    /// The format version is lower than [`FORMAT_VERSION`].
    #[error("formatted by Ashlar 0.5 or earlier")]
    Obsolete,
    /// The format version is higher.
    #[error("unsupported format version {found} (this build supports version {FORMAT_VERSION})")]
    Version {
        /// Version stored on the device.
        found: u32,
    },
    /// Unknown incompatible-feature bits are set.
    #[error("unsupported format features (bits {bits:#x})")]
    Features {
        /// The unknown feature bits.
        bits: u32,
    },
    /// The layout is invalid.
    #[error("invalid layout: {0}")]
    Layout(#[from] LayoutError),
    /// The label is invalid.
    #[error("label is not valid UTF-8 or contains control characters")]
    Label,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct Raw {
    version: U32,
    incompatible: U32,
    node: [u8; 16],
    pool: [u8; 16],
    device_blocks: U64,
    extents_per_slab: U32,
    lanes: U32,
    catalog: [U64; 2],
    roots: [U64; 2],
    journals: [U64; 2],
    slabs: [U64; 2],
    formatted_at: U64,
    flags: U32,
    reserved: U32,
    label: [u8; LABEL_BYTES],
}

const _: () = assert!(HEADER_BYTES + size_of::<Raw>() == 240, "the label ends at byte 240");

impl Superblock {
    /// Returns the indices of the front and back copies that store this generation (see [`Layout::superblocks`]). The
    /// other two keep the previous generation.
    pub const fn copies(&self) -> [usize; 2] {
        let odd = (self.generation % 2) as usize;
        [odd, 2 + odd]
    }

    /// Encodes the copy for `address`.
    ///
    /// # Panics
    /// If `block` is not 4096 bytes.
    pub fn encode(&self, block: &mut [u8], address: u64) {
        let Geometry { device_blocks, extents_per_slab, lanes, catalog, roots, journals, slabs_first, slabs } =
            self.layout.geometry();
        let areas = |areas: AreaArray| [areas.first.into(), areas.blocks.into()];
        let mut label = [0; LABEL_BYTES];
        label[..self.label.0.len()].copy_from_slice(self.label.0.as_bytes());
        let raw = Raw {
            version: FORMAT_VERSION.into(),
            incompatible: U32::ZERO,
            node: self.node.0.into_bytes(),
            pool: self.pool.0.into_bytes(),
            device_blocks: device_blocks.into(),
            extents_per_slab: extents_per_slab.into(),
            lanes: lanes.into(),
            catalog: areas(catalog),
            roots: areas(roots),
            journals: areas(journals),
            slabs: [slabs_first.into(), slabs.into()],
            formatted_at: self.formatted_at.into(),
            flags: if self.non_atomic_writes { FLAG_NON_ATOMIC_WRITES } else { 0 }.into(),
            reserved: U32::ZERO,
            label,
        };
        block.fill(0);
        block[HEADER_BYTES..HEADER_BYTES + size_of::<Raw>()].copy_from_slice(raw.as_bytes());
        block::seal(
            block,
            BlockKind::Superblock,
            BlockLocation { device: self.device, address },
            self.generation,
        );
    }

    /// Decodes the copy read from `address`.
    ///
    /// # Errors
    /// Fails if the copy is corrupt, misplaced or in an unsupported format.
    pub fn decode(block: &[u8], address: u64) -> Result<Self, BadSuperblock> {
        let (device, header) = block::open_any_device(block, BlockKind::Superblock, address)?;
        let raw: &Raw = block::fields(block, HEADER_BYTES)?;
        // Check the version first: other versions may define the remaining fields differently.
        match raw.version.get() {
            ..FORMAT_VERSION => return Err(BadSuperblock::Obsolete),
            FORMAT_VERSION => {}
            found => return Err(BadSuperblock::Version { found }),
        }
        let unknown = raw.incompatible.get() & !KNOWN_FEATURES;
        if unknown != 0 {
            return Err(BadSuperblock::Features { bits: unknown });
        }
        let areas = |areas: [U64; 2]| AreaArray { first: areas[0].get(), blocks: areas[1].get() };
        let layout = Layout::check(Geometry {
            device_blocks: raw.device_blocks.get(),
            extents_per_slab: raw.extents_per_slab.get(),
            lanes: raw.lanes.get(),
            catalog: areas(raw.catalog),
            roots: areas(raw.roots),
            journals: areas(raw.journals),
            slabs_first: raw.slabs[0].get(),
            slabs: raw.slabs[1].get(),
        })?;
        let odd = (header.generation % 2) as usize;
        if ![odd, 2 + odd].iter().any(|copy| layout.superblocks()[*copy] == address) {
            return Err(block::bad_field("generation", header.generation).into());
        }
        let used = LABEL_BYTES - raw.label.iter().rev().take_while(|byte| **byte == 0).count();
        let label = std::str::from_utf8(&raw.label[..used]).map_err(|_| BadSuperblock::Label)?;
        Ok(Self {
            generation: header.generation,
            device,
            node: NodeId(Uuid::from_bytes(raw.node)),
            pool: PoolId(Uuid::from_bytes(raw.pool)),
            layout,
            formatted_at: raw.formatted_at.get(),
            non_atomic_writes: raw.flags.get() & FLAG_NON_ATOMIC_WRITES != 0,
            label: Label::new(label).ok_or(BadSuperblock::Label)?,
        })
    }
}
