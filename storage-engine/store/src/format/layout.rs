//! Addresses and sizes of the areas on a device (`docs/reference/on-disk-format.md`, "Layout").

use std::fmt;
use std::ops::Range;

use ashlar_io::DiskGeometry;

use crate::ids::EXTENT_BLOCKS;
use crate::lane::LOG_EXTENTS;

/// Minimum device size in blocks (1 GiB). On smaller devices the journals would use too much of the space.
pub const MIN_DEVICE_BLOCKS: u64 = 1 << 18;
/// Maximum device size in blocks (64 TiB). Extent numbers fit in 32 bits.
pub const MAX_DEVICE_BLOCKS: u64 = 1 << 34;
/// Maximum number of lanes per device (design §6).
pub const MAX_LANES: u32 = 16;
/// Number of lanes that even the smallest device gets by default. Larger ones get a multiple of it.
pub const BASE_LANES: u32 = 4;
/// Maximum number of extents that are held back for a lane: one less than a fully written shard has (PROTOCOL V5).
pub const LANE_RESERVE_EXTENTS_MAX: u64 = 255;
/// Number of entries per table page.
pub const ENTRIES_PER_PAGE: u32 = 63;
/// Maximum number of extents per slab: four full table pages.
pub const MAX_EXTENTS_PER_SLAB: u32 = 4 * ENTRIES_PER_PAGE;
/// Minimum journal size per lane, in blocks.
pub const MIN_JOURNAL_BLOCKS: u64 = 256;
/// Maximum journal size per lane, in blocks (1 GiB). Bounds recovery time.
pub const MAX_JOURNAL_BLOCKS: u64 = 1 << 18;
/// Copies of the superblock: two at the front, two at the back.
pub const SUPERBLOCK_COPIES: u32 = 4;

/// Copies of each catalog slot, root slot, slab header, table page, checksum page and pack map (PROTOCOL S32).
pub const COPIES: usize = 2;
/// Areas that the catalog, or the root of one lane, takes: each copy of both slots.
pub const SLOT_AREAS: u64 = 2 * COPIES as u64;

/// A slab is at most 1/256 of the device, because only its lane can use its free extents (PROTOCOL S7).
const SLAB_DIVISOR: u64 = 256;
/// Alignment of the extents of large devices, in blocks (1 MiB). A drive must read and rewrite every indirection unit
/// that a write or discard covers only in part.
const ALIGNMENT_BLOCKS: u64 = 256;
/// The journals together use 1/500 of the device, so that many writes share each checkpoint (PROTOCOL S10).
const JOURNAL_DIVISOR: u64 = 500;
/// Each journal uses at least 1/3000 of the device, because a small node keeps all data in a few of the lanes.
const LANE_JOURNAL_DIVISOR: u64 = 3000;
/// A lane's reserve is limited to this fraction of its device. Matters only for devices below 128 GiB.
const LANE_RESERVE_DIVISOR: u64 = 128;
/// The default lanes beyond [`BASE_LANES`] take at most this percentage of a device.
const EXTRA_LANES_PERCENT_MAX: u64 = 2;

/// Minimum size of all journals together on a device with a volatile cache, in blocks (32 MiB). Each checkpoint flushes
/// the cache twice, and smaller journals need so many checkpoints that write throughput drops by a third.
const VOLATILE_JOURNAL_BLOCKS_MIN: u64 = 8192;
/// Journals of up to this many blocks (32 MiB) have no anchor, because reading all of them is fast.
const UNANCHORED_BLOCKS_MAX: u64 = 8192;
/// A catalog slot uses 1/4096 of the device, clamped to the bounds below.
const CATALOG_DIVISOR: u64 = 4096;
const MIN_CATALOG_BLOCKS: u64 = 16;
const MAX_CATALOG_BLOCKS: u64 = 4096;
/// Root slots are sized for the device to grow by this factor (PROTOCOL S4).
const ROOT_GROWTH: u64 = 64;
/// Maximum root slot size in blocks, so that the body length fits in 32 bits.
const MAX_ROOT_BLOCKS: u64 = 1 << 19;
/// Number of superblock copies at each end of the device.
const END_COPIES: u64 = 2;

/// Index of a slab on the device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Slab(pub u32);

impl fmt::Display for Slab {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Physical extent number: slab × extents per slab + index within the slab.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PhysicalExtent(pub u32);

impl fmt::Display for PhysicalExtent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A page of a slab's extent table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TablePage {
    pub slab: Slab,
    /// Position within the slab, below [`Layout::table_pages`].
    pub number: u32,
}

/// One of two locations that are written alternately, so that a crash leaves the previous version (PROTOCOL S4).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Slot {
    /// For even generations.
    Even,
    /// For odd generations.
    Odd,
}

impl Slot {
    pub const BOTH: [Slot; 2] = [Slot::Even, Slot::Odd];

    /// Returns the slot that stores `generation`.
    pub const fn of(generation: u64) -> Self {
        if generation.is_multiple_of(2) { Slot::Even } else { Slot::Odd }
    }

    pub(super) const fn index(self) -> u64 {
        match self {
            Slot::Even => 0,
            Slot::Odd => 1,
        }
    }
}

/// A contiguous range of device blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Area {
    /// First block.
    pub first: u64,
    /// Length in blocks.
    pub blocks: u64,
}

impl Area {
    /// Returns the exclusive end address.
    pub const fn end(self) -> u64 {
        self.first + self.blocks
    }

    /// Returns the range of block addresses.
    pub const fn range(self) -> Range<u64> {
        self.first..self.end()
    }
}

/// A contiguous array of equally sized areas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct AreaArray {
    /// First block of the first area.
    pub first: u64,
    /// Size of each area in blocks.
    pub blocks: u64,
}

/// Unvalidated layout parameters, as stored in the superblock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Geometry {
    /// Device size in blocks.
    pub device_blocks: u64,
    /// Number of extents per slab.
    pub extents_per_slab: u32,
    /// Number of lanes.
    pub lanes: u32,
    /// Two catalog slots, followed by their second copies.
    pub catalog: AreaArray,
    /// Per lane, two root slots, followed by their second copies.
    pub roots: AreaArray,
    /// A journal per lane.
    pub journals: AreaArray,
    /// First block of the slabs.
    pub slabs_first: u64,
    /// Number of slabs.
    pub slabs: u64,
}

/// Reason a layout is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LayoutError {
    /// The device is too small.
    #[error("device is too small: {} MiB, minimum is 1 GiB", blocks / 256)]
    TooSmall {
        /// Device size in blocks.
        blocks: u64,
    },
    /// The device is too large.
    #[error("device is too large: {} GiB, maximum is 64 TiB", blocks >> 18)]
    TooLarge {
        /// Device size in blocks.
        blocks: u64,
    },
    /// The lane count is out of range.
    #[error("invalid lane count {lanes}: must be 1 to {MAX_LANES}")]
    Lanes {
        /// The requested lane count.
        lanes: u32,
    },
    /// A field is out of range or makes areas overlap.
    #[error("invalid {field}: {value}")]
    Field {
        /// Field name.
        field: &'static str,
        /// The invalid value.
        value: u64,
    },
}

/// A validated device layout: all areas lie within the device and none overlap.
///
/// Where a structure is stored twice, its address is that of the first copy. [`Layout::copies`] finds the second.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Layout {
    geometry: Geometry,
}

/// Returns the number of table pages per slab.
const fn table_pages(extents_per_slab: u32) -> u32 {
    extents_per_slab.div_ceil(ENTRIES_PER_PAGE)
}

/// Returns the size of one copy of a slab's headers, table pages and checksum pages.
const fn slab_metadata_blocks(extents_per_slab: u32) -> u64 {
    2 + 2 * table_pages(extents_per_slab) as u64 + 2 * extents_per_slab as u64
}

const fn slab_blocks(extents_per_slab: u32) -> u64 {
    COPIES as u64 * slab_metadata_blocks(extents_per_slab) + extents_per_slab as u64 * EXTENT_BLOCKS as u64
}

/// Returns the size in bytes of a slab entry in a root.
const fn slab_entry_bytes(extents_per_slab: u32) -> u64 {
    16 + 16 * table_pages(extents_per_slab) as u64
}

/// Returns the capacity in extents that remains if all lanes but one have free extents that no shard fits into
/// (PROTOCOL V5). Each lane sets aside `log_extents` for its write log: all that it needs, or none if it is optional.
pub fn writable_extents(slabs: u64, slab_extents: u64, lanes: u64, log_extents: u64) -> u64 {
    let extents = slabs * slab_extents;
    // An optional write log counts as free space, but can have pushed the lane's data into another slab.
    let displaced = LOG_EXTENTS as u64 - log_extents;
    let stranded = match slab_extents {
        1 => 0,
        slab => (extents / LANE_RESERVE_DIVISOR).min(LANE_RESERVE_EXTENTS_MAX).max(slab - 1 + displaced),
    };
    extents.saturating_sub((lanes - 1) * stranded + lanes * log_extents)
}

impl Layout {
    /// Returns the number of lanes for a new device: as many as cost little of its capacity.
    ///
    /// The number can never change, so it depends on nothing but the disk. Cores, CPU quotas and the other devices of
    /// a node come and go, and only decide how many of the lanes are used (PROTOCOL M2).
    pub fn default_lanes(disk: DiskGeometry) -> u32 {
        let Ok(base) = Self::plan_for(disk, BASE_LANES) else { return BASE_LANES };
        let is_affordable = |layout: Layout| {
            let cost = base.writable_blocks().saturating_sub(layout.writable_blocks());
            cost * 100 <= disk.blocks * EXTRA_LANES_PERCENT_MAX
        };
        let mut counts = (1..=MAX_LANES / BASE_LANES).map(|multiple| multiple * BASE_LANES);
        counts.rfind(|lanes| Self::plan_for(disk, *lanes).is_ok_and(is_affordable)).unwrap_or(BASE_LANES)
    }

    /// Returns the capacity of this layout on a device that needs write logs.
    fn writable_blocks(&self) -> u64 {
        let slabs = self.slabs().into();
        let slab_extents = self.extents_per_slab().into();
        writable_extents(slabs, slab_extents, self.lanes().into(), LOG_EXTENTS as u64)
            * u64::from(EXTENT_BLOCKS)
    }

    /// Computes the layout for a new device.
    ///
    /// # Errors
    /// Fails if the device size or lane count is out of range.
    pub fn plan(device_blocks: u64, lanes: u32) -> Result<Layout, LayoutError> {
        Self::plan_with_journals(device_blocks, lanes, device_blocks / JOURNAL_DIVISOR)
    }

    /// Like [`Layout::plan`], but enlarges the journals of a small disk with a volatile cache (PROTOCOL S10).
    ///
    /// # Errors
    /// Fails if the device size or lane count is out of range.
    pub fn plan_for(disk: DiskGeometry, lanes: u32) -> Result<Layout, LayoutError> {
        if disk.volatile_cache && disk.blocks / JOURNAL_DIVISOR < VOLATILE_JOURNAL_BLOCKS_MIN {
            return Self::plan_with_journals(disk.blocks, lanes, VOLATILE_JOURNAL_BLOCKS_MIN);
        }
        Self::plan(disk.blocks, lanes)
    }

    fn plan_with_journals(
        device_blocks: u64,
        lanes: u32,
        journal_blocks: u64,
    ) -> Result<Layout, LayoutError> {
        check_size(device_blocks, lanes)?;
        let extents_max = (device_blocks / SLAB_DIVISOR / u64::from(EXTENT_BLOCKS))
            .clamp(1, u64::from(MAX_EXTENTS_PER_SLAB)) as u32;
        // A copy of the metadata takes exactly 1 MiB for 125 extents, and 2 MiB for 251. They need no padding.
        let aligned = (1..=extents_max)
            .rfind(|extents| slab_metadata_blocks(*extents).is_multiple_of(ALIGNMENT_BLOCKS));
        let (extents_per_slab, alignment) =
            aligned.map_or((extents_max, 1), |extents| (extents, ALIGNMENT_BLOCKS));
        let slab_blocks = slab_blocks(extents_per_slab);
        let catalog = AreaArray {
            first: END_COPIES,
            blocks: (device_blocks / CATALOG_DIVISOR).clamp(MIN_CATALOG_BLOCKS, MAX_CATALOG_BLOCKS),
        };
        let max_slabs = device_blocks / slab_blocks;
        let entries = max_slabs * ROOT_GROWTH * slab_entry_bytes(extents_per_slab);
        let roots = AreaArray {
            first: catalog.first + SLOT_AREAS * catalog.blocks,
            blocks: 1 + 2 * entries.div_ceil(ashlar_io::BLOCK_BYTES as u64),
        };
        let lane_journal_blocks =
            (journal_blocks / u64::from(lanes)).max(device_blocks / LANE_JOURNAL_DIVISOR);
        let journals = AreaArray {
            first: roots.first + SLOT_AREAS * u64::from(lanes) * roots.blocks,
            blocks: lane_journal_blocks.clamp(MIN_JOURNAL_BLOCKS, MAX_JOURNAL_BLOCKS),
        };
        let slabs_first = (journals.first + u64::from(lanes) * journals.blocks).next_multiple_of(alignment);
        let slabs = (device_blocks - END_COPIES).saturating_sub(slabs_first) / slab_blocks;
        let geometry =
            Geometry { device_blocks, extents_per_slab, lanes, catalog, roots, journals, slabs_first, slabs };
        Self::check(geometry)
    }

    /// Returns the layout for an enlarged device, with as many slabs as fit on the device and in the roots (PROTOCOL
    /// S4).
    ///
    /// # Errors
    /// Fails if `device_blocks` is less than the current size.
    pub fn grown(self, device_blocks: u64) -> Result<Layout, LayoutError> {
        let geometry = self.geometry;
        // Space beyond the maximum size is left unused.
        let device_blocks = device_blocks.min(MAX_DEVICE_BLOCKS);
        if device_blocks < geometry.device_blocks {
            return Err(LayoutError::Field { field: "grown size in blocks", value: device_blocks });
        }
        check_size(device_blocks, geometry.lanes)?;
        let root_capacity = (geometry.roots.blocks - 1) * ashlar_io::BLOCK_BYTES as u64 / 2;
        // Open lanes keep writing their anchors, so the roots must not come to need that block.
        let anchor_bytes = if self.has_large_journals() { ashlar_io::BLOCK_BYTES as u64 } else { 0 };
        let root_capacity = root_capacity.saturating_sub(anchor_bytes);
        let max_slabs = (root_capacity / slab_entry_bytes(geometry.extents_per_slab)).max(geometry.slabs);
        let slabs = (device_blocks - END_COPIES - geometry.slabs_first) / self.slab_blocks();
        Self::check(Geometry { device_blocks, slabs: slabs.min(max_slabs), ..geometry })
    }

    /// Returns the layout to which this one can grow at most. Only the back superblock copies have other addresses.
    pub fn largest(self) -> Layout {
        self.grown(MAX_DEVICE_BLOCKS).expect("a valid layout can grow to the maximum size")
    }

    /// Returns whether recovery needs an anchor to avoid reading too much of a journal (PROTOCOL S5).
    pub(super) const fn has_large_journals(&self) -> bool {
        self.geometry.journals.blocks > UNANCHORED_BLOCKS_MAX
    }

    /// Validates layout parameters read from a superblock.
    ///
    /// # Errors
    /// Returns the first field that is out of range or makes areas overlap.
    pub fn check(geometry: Geometry) -> Result<Layout, LayoutError> {
        let Geometry { device_blocks, extents_per_slab, lanes, catalog, roots, journals, slabs_first, slabs } =
            geometry;
        check_size(device_blocks, lanes)?;
        if extents_per_slab == 0 || extents_per_slab > MAX_EXTENTS_PER_SLAB {
            let value = u64::from(extents_per_slab);
            return Err(LayoutError::Field { field: "number of extents per slab", value });
        }
        let end = device_blocks - END_COPIES;
        let check_areas =
            |areas: AreaArray, count: u64, min_blocks: u64, after: u64, names: [&'static str; 2]| {
                if areas.first < after || areas.first > end {
                    return Err(LayoutError::Field { field: names[0], value: areas.first });
                }
                match areas.blocks.checked_mul(count).and_then(|blocks| blocks.checked_add(areas.first)) {
                    Some(areas_end) if areas.blocks >= min_blocks && areas_end <= end => Ok(areas_end),
                    _ => Err(LayoutError::Field { field: names[1], value: areas.blocks }),
                }
            };
        let lanes = u64::from(lanes);
        let after = check_areas(catalog, SLOT_AREAS, 2, END_COPIES, ["catalog address", "catalog size"])?;
        let after = check_areas(roots, SLOT_AREAS * lanes, 2, after, ["root address", "root size"])?;
        let after = check_areas(journals, lanes, 2, after, ["journal address", "journal size"])?;
        let areas = AreaArray { first: slabs_first, blocks: slab_blocks(extents_per_slab) };
        let names = ["slab address", "slab size"];
        // A root must be large enough for one lane to own every slab.
        let root_capacity = (roots.blocks - 1) * ashlar_io::BLOCK_BYTES as u64;
        let entries = slabs.checked_mul(slab_entry_bytes(extents_per_slab));
        if slabs == 0
            || entries.is_none_or(|entries| entries > root_capacity)
            || check_areas(areas, slabs, 1, after, names).is_err()
        {
            return Err(LayoutError::Field { field: "number of slabs", value: slabs });
        }
        if roots.blocks > MAX_ROOT_BLOCKS {
            return Err(LayoutError::Field { field: "root size", value: roots.blocks });
        }
        Ok(Layout { geometry })
    }

    /// Returns the layout parameters.
    pub const fn geometry(&self) -> Geometry {
        self.geometry
    }

    /// Returns the device size in blocks.
    pub const fn device_blocks(&self) -> u64 {
        self.geometry.device_blocks
    }

    /// Returns the number of lanes.
    pub const fn lanes(&self) -> u32 {
        self.geometry.lanes
    }

    /// Returns the number of slabs.
    pub const fn slabs(&self) -> u32 {
        // Lossless: `check` bounds the count by the maximum device size divided by the minimum slab size.
        self.geometry.slabs as u32
    }

    /// Returns the number of extents per slab.
    pub const fn extents_per_slab(&self) -> u32 {
        self.geometry.extents_per_slab
    }

    /// Returns the total number of extents.
    pub const fn extents(&self) -> u32 {
        self.slabs() * self.extents_per_slab()
    }

    /// Returns the number of table pages per slab.
    pub const fn table_pages(&self) -> u32 {
        table_pages(self.geometry.extents_per_slab)
    }

    /// Returns the slab size in blocks.
    pub const fn slab_blocks(&self) -> u64 {
        slab_blocks(self.geometry.extents_per_slab)
    }

    /// Returns whether `slab` exists on the device.
    pub const fn has_slab(&self, slab: Slab) -> bool {
        slab.0 < self.slabs()
    }

    /// Returns whether `extent` exists on the device.
    pub const fn has_extent(&self, extent: PhysicalExtent) -> bool {
        extent.0 < self.extents()
    }

    /// Returns the fixed metadata areas before and after the slabs.
    pub const fn fixed_areas(&self) -> [Range<u64>; 2] {
        let blocks = self.geometry.device_blocks;
        [0..self.geometry.slabs_first, blocks - END_COPIES..blocks]
    }

    /// Returns the addresses of the superblock copies, by index.
    pub const fn superblocks(&self) -> [u64; SUPERBLOCK_COPIES as usize] {
        let blocks = self.geometry.device_blocks;
        [0, 1, blocks - 2, blocks - 1]
    }

    /// Returns the addresses of both copies of a block of the catalog, a root or a slab's metadata (PROTOCOL S32).
    /// The copies are identical, and are not adjacent, because damage often extends to neighboring blocks.
    ///
    /// # Panics
    /// If `address` lies in a journal, which holds its own copies.
    pub const fn copies(&self, address: u64) -> [u64; COPIES] {
        let Geometry { catalog, roots, journals, slabs_first, extents_per_slab, .. } = self.geometry;
        let distance = if address < roots.first {
            2 * catalog.blocks
        } else if address < journals.first {
            2 * roots.blocks
        } else {
            assert!(address >= slabs_first, "a journal block is stored once");
            slab_blocks(extents_per_slab) - slab_metadata_blocks(extents_per_slab)
        };
        [address, address + distance]
    }

    /// Returns the area of a catalog slot.
    pub const fn catalog(&self, slot: Slot) -> Area {
        let AreaArray { first, blocks } = self.geometry.catalog;
        Area { first: first + slot.index() * blocks, blocks }
    }

    /// Returns a block that holds no data, and that latency probes overwrite.
    pub const fn scratch_block(&self) -> u64 {
        self.catalog(Slot::Odd).end() - 1
    }

    /// Returns the area of a lane's root slot.
    ///
    /// # Panics
    /// If the device has no such lane.
    pub const fn root(&self, lane: u32, slot: Slot) -> Area {
        assert!(lane < self.geometry.lanes, "lane out of range");
        let AreaArray { first, blocks } = self.geometry.roots;
        Area { first: first + (SLOT_AREAS * lane as u64 + slot.index()) * blocks, blocks }
    }

    /// Returns the area of a lane's journal.
    ///
    /// # Panics
    /// If the device has no such lane.
    pub const fn journal(&self, lane: u32) -> Area {
        assert!(lane < self.geometry.lanes, "lane out of range");
        let AreaArray { first, blocks } = self.geometry.journals;
        Area { first: first + lane as u64 * blocks, blocks }
    }

    /// Returns the address of journal block `sequence` of a lane.
    ///
    /// # Panics
    /// If the device has no such lane.
    #[inline]
    pub const fn journal_block(&self, lane: u32, sequence: u64) -> u64 {
        let journal = self.journal(lane);
        journal.first + sequence % journal.blocks
    }

    /// Returns the layout of a slab.
    ///
    /// # Panics
    /// If the device has no such slab. Decoders validate slab numbers with [`Layout::has_slab`].
    #[inline]
    pub const fn slab(&self, slab: Slab) -> SlabLayout {
        assert!(self.has_slab(slab), "slab out of range");
        SlabLayout {
            first: self.geometry.slabs_first + slab.0 as u64 * self.slab_blocks(),
            extents: self.geometry.extents_per_slab,
        }
    }

    /// Returns the slab that contains `extent` and the extent's index within it.
    #[inline]
    pub const fn slab_of(&self, extent: PhysicalExtent) -> (Slab, u32) {
        let extents = self.geometry.extents_per_slab;
        (Slab(extent.0 / extents), extent.0 % extents)
    }

    /// Returns the extent at `index` within `slab`.
    pub const fn extent(&self, slab: Slab, index: u32) -> PhysicalExtent {
        PhysicalExtent(slab.0 * self.geometry.extents_per_slab + index)
    }

    /// Iterates over the extents of a slab.
    pub fn extents_of(&self, slab: Slab) -> impl Iterator<Item = PhysicalExtent> + use<> {
        let first = self.extent(slab, 0).0;
        (first..first + self.geometry.extents_per_slab).map(PhysicalExtent)
    }

    /// Returns the address of a table page slot.
    ///
    /// # Panics
    /// If the device has no such page.
    pub const fn table_page(&self, page: TablePage, slot: Slot) -> u64 {
        self.slab(page.slab).table_page(page.number, slot)
    }

    /// Returns the device address of a block of an extent.
    ///
    /// # Panics
    /// If `extent` or `block` is out of range.
    #[inline]
    pub const fn extent_block(&self, extent: PhysicalExtent, block: u32) -> u64 {
        let (slab, index) = self.slab_of(extent);
        self.slab(slab).extent_block(index, block)
    }

    /// The inverse of [`Self::extent_block`]. Returns `None` if `address` lies in no extent.
    pub fn data_block_at(&self, address: u64) -> Option<(PhysicalExtent, u32)> {
        let slab =
            Slab((address.checked_sub(self.geometry.slabs_first)? / self.slab_blocks()).try_into().ok()?);
        if !self.has_slab(slab) {
            return None;
        }
        let offset = address.checked_sub(self.slab(slab).extent_block(0, 0))? as u32;
        let index = offset / EXTENT_BLOCKS;
        (index < self.extents_per_slab()).then(|| (self.extent(slab, index), offset % EXTENT_BLOCKS))
    }

    /// Returns the address of an extent's checksum page slot.
    ///
    /// # Panics
    /// If the device has no such extent.
    pub const fn checksum_page(&self, extent: PhysicalExtent, slot: Slot) -> u64 {
        let (slab, index) = self.slab_of(extent);
        self.slab(slab).checksum_page(index, slot)
    }
}

fn check_size(device_blocks: u64, lanes: u32) -> Result<(), LayoutError> {
    if device_blocks < MIN_DEVICE_BLOCKS {
        return Err(LayoutError::TooSmall { blocks: device_blocks });
    }
    if device_blocks > MAX_DEVICE_BLOCKS {
        return Err(LayoutError::TooLarge { blocks: device_blocks });
    }
    if lanes == 0 || lanes > MAX_LANES {
        return Err(LayoutError::Lanes { lanes });
    }
    Ok(())
}

/// Addresses of the structures within one slab.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct SlabLayout {
    first: u64,
    extents: u32,
}

impl SlabLayout {
    /// Returns both copies of the headers, table pages and checksum pages. The extents lie between them.
    pub const fn metadata(&self) -> [Range<u64>; COPIES] {
        let blocks = slab_metadata_blocks(self.extents);
        let end = self.first + slab_blocks(self.extents);
        [self.first..self.first + blocks, end - blocks..end]
    }

    /// Returns the address of a header slot.
    pub const fn header(&self, slot: Slot) -> u64 {
        self.first + slot.index()
    }

    /// Returns the number of table pages.
    pub const fn table_pages(&self) -> u32 {
        table_pages(self.extents)
    }

    /// Returns the number of entries in a table page: 63, or fewer in the last page.
    pub const fn entries(&self, page: u32) -> u32 {
        let offset = page * ENTRIES_PER_PAGE;
        let remaining = self.extents.saturating_sub(offset);
        if remaining < ENTRIES_PER_PAGE { remaining } else { ENTRIES_PER_PAGE }
    }

    /// Returns the address of a table page slot. Pages with the same slot are adjacent (PROTOCOL S10).
    ///
    /// # Panics
    /// If the slab has no such page.
    pub const fn table_page(&self, page: u32, slot: Slot) -> u64 {
        let pages = self.table_pages();
        assert!(page < pages, "table page out of range");
        self.first + 2 + slot.index() * pages as u64 + page as u64
    }

    /// Returns the address of a checksum page slot of extent `index`.
    ///
    /// # Panics
    /// If the slab has no such extent.
    pub const fn checksum_page(&self, index: u32, slot: Slot) -> u64 {
        assert!(index < self.extents, "extent index out of range");
        let offset = 2 + 2 * self.table_pages() as u64;
        self.first + offset + slot.index() * self.extents as u64 + index as u64
    }

    /// Returns the address of `block` in extent `index`.
    ///
    /// # Panics
    /// If `index` or `block` is out of range.
    #[inline]
    pub const fn extent_block(&self, index: u32, block: u32) -> u64 {
        assert!(index < self.extents && block < EXTENT_BLOCKS, "extent index or block out of range");
        let offset = slab_metadata_blocks(self.extents);
        self.first + offset + index as u64 * EXTENT_BLOCKS as u64 + block as u64
    }
}

#[cfg(test)]
#[test]
fn extents_of_devices_from_125_gib_are_aligned_to_1_mib() {
    for gib in [125, 250, 251, 447, 3577, 7153, 65_536] {
        let layout = Layout::plan((gib << 18) - u64::from(gib > 125), 4).expect("plan layout");
        let is_aligned = |extent| layout.extent_block(PhysicalExtent(extent), 0).is_multiple_of(256);
        assert!(
            [0, 1, layout.extents_per_slab(), layout.extents() - 1].into_iter().all(is_aligned),
            "{gib} GiB"
        );
    }
}
