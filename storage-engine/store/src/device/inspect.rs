//! Offline, read-only reports of device contents for diagnostics.

use ashlar_io::{BLOCK_BYTES, DiskError, World};

use super::block_io::BlockIo;
use super::catalog;
use super::journal_scan;
pub use super::journal_scan::JournalSummary;
use super::lane_view::{self, LaneView, newest};
use super::open::{OpenDevice, OpenError, open};
use crate::checksum::{Checksum, Checksummer};
use crate::format::{BadBlock, ChangeSubject, PhysicalExtent, Record, ShardEntry, Slab, Superblock};
use crate::ids::{Blocks as BlockRange, ExtentId, Version};
use crate::lane::{Origin, ShardSlot};

/// Summary of a device's contents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeviceReport {
    /// The superblock and the state of its copies.
    pub device: OpenDevice,
    /// Catalog generation and size in bytes; `None` if both slots are corrupt.
    pub catalog: Option<(u64, u64)>,
    /// Number of slabs not owned by any lane.
    pub slabs_unowned: u32,
    /// Per-lane reports.
    pub lanes: Vec<LaneReport>,
}

/// Summary of a lane's contents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LaneReport {
    /// Lane index.
    pub lane: u32,
    /// The even and odd root slots, each from the copy that recovery would use.
    pub roots: [Result<RootReport, BadBlock>; 2],
    /// The live part of the journal; `None` without a valid root.
    pub journal: Option<JournalSummary>,
    /// Shards stored in the lane.
    pub shards: Vec<ShardEntry>,
    /// Slabs owned by the lane.
    pub slabs: Vec<SlabReport>,
    /// Allocated extents.
    pub extents: Vec<ExtentDetail>,
}

/// The root of a lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RootReport {
    /// Incremented at each checkpoint.
    pub generation: u64,
    /// Journal incarnation recorded by the checkpoint.
    pub incarnation: u32,
    /// Oldest journal block that recovery needs.
    pub tail: u64,
    /// Number of slab entries.
    pub slabs: usize,
    /// Number of shard entries.
    pub shards: usize,
}

/// Usage of a slab.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlabReport {
    /// Slab index.
    pub slab: Slab,
    /// Owner generation.
    pub generation: u64,
    /// Allocated extents.
    pub used: u32,
    /// Free extents.
    pub free: u32,
}

/// An allocated extent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExtentDetail {
    pub extent: PhysicalExtent,
    /// Logical extent stored in it.
    pub extent_id: ExtentId,
    pub shard: ShardSlot,
    /// Version of its last change.
    pub last: Version,
    /// Number of blocks with writes that recovery will look for (PROTOCOL S1).
    pub in_doubt_blocks: usize,
    /// Generation of its checksum page, if it has one.
    pub checksum_page: Option<u64>,
}

/// Reads a device's metadata and summarizes it.
///
/// # Errors
/// Fails if the device cannot be opened or read.
pub async fn inspect<W: World>(world: &W, disk: &W::Disk) -> Result<DeviceReport, OpenError> {
    let device = open(world, disk).await?;
    let blocks = BlockIo::new(world, disk);
    let superblock = &device.superblock;
    let slots = catalog::read_slots(&blocks, superblock).await?;
    let catalog =
        newest(&slots, |slot| slot.generation).map(|slot| (slot.generation, slot.bytes.len() as u64));
    let headers = lane_view::slab_headers(&blocks, superblock).await?;
    let mut lanes = Vec::new();
    let mut owned = 0;
    for lane in 0..superblock.layout.lanes() {
        let view = LaneView::read(&blocks, superblock, &headers, lane).await?;
        owned += view.slabs.len() as u32;
        lanes.push(lane_report(&view, superblock.layout.extents_per_slab()));
    }
    let slabs_unowned = superblock.layout.slabs().saturating_sub(owned);
    Ok(DeviceReport { catalog, slabs_unowned, lanes, device })
}

fn lane_report(view: &LaneView, extents_per_slab: u32) -> LaneReport {
    let roots = view.roots.each_ref().map(|slot| match &slot.contents {
        Ok(root) => Ok(RootReport {
            generation: root.generation,
            incarnation: root.incarnation,
            tail: root.tail,
            slabs: root.slabs.len(),
            shards: root.shards.len(),
        }),
        Err(bad) => Err(*bad),
    });
    let slabs = view.slabs.iter().map(|(slab, state)| {
        let used = state.entries.iter().filter(|entry| entry.allocation.is_some()).count() as u32;
        let free = state.entries.len() as u32 - used;
        SlabReport { slab: *slab, generation: state.generation, used, free }
    });
    let extents = view.allocations(extents_per_slab).map(|(extent, entry, allocation)| ExtentDetail {
        extent,
        extent_id: allocation.extent,
        shard: allocation.shard,
        last: allocation.last,
        in_doubt_blocks: view.in_doubt_blocks(extent),
        checksum_page: entry.page().map(|page| page.generation),
    });
    LaneReport {
        lane: view.lane,
        roots,
        journal: view.journal.clone(),
        shards: view.shards.values().copied().collect(),
        slabs: slabs.collect(),
        extents: extents.collect(),
    }
}

/// Stored state and journal history of one block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlockHistory {
    /// The lane that stores the block.
    pub lane: u32,
    /// Current physical extent.
    pub extent: PhysicalExtent,
    /// Device block address.
    pub address: u64,
    /// The block's entry in the checksum page ([`Checksum::UNWRITTEN`] if there is no page), or the decoding error.
    pub page: Result<Checksum, BadBlock>,
    /// Journal records that affect the block, oldest first.
    pub events: Vec<BlockEvent>,
    /// Checksum of the data in place. A newer version may be in the write log.
    pub found: Checksum,
}

/// A journal record that affects a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockEvent {
    /// Sequence of the journal block.
    pub sequence: u64,
    /// Number of the record.
    pub record: u64,
    /// Whether the record's data is known to be durable.
    pub landed: bool,
    /// Physical extent at the time of the record.
    pub extent: PhysicalExtent,
    /// Version of the change.
    pub version: Version,
    /// Origin of the change.
    pub origin: Origin,
    /// Whether the record was carried forward from the journal tail.
    pub carried: bool,
    /// Effect on the block.
    pub kind: EventKind,
}

/// Effect of a journal record on a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventKind {
    /// The block was written.
    Written {
        checksum: Checksum,
        /// Device address of the block's copy in the write log, if the write was logged (PROTOCOL S2).
        log_address: Option<u64>,
    },
    /// The block was zeroed.
    Zeroed,
    /// The block's extent was allocated.
    Allocated,
    /// The block's extent was freed.
    Freed,
}

/// Returns the history of one block, with one entry per lane that stores its extent. More than one entry indicates
/// corruption.
///
/// # Errors
/// Fails if the device cannot be opened or read.
pub async fn history<W: World>(
    world: &W,
    disk: &W::Disk,
    id: ExtentId,
    block: u32,
) -> Result<Vec<BlockHistory>, OpenError> {
    let Some(range) = BlockRange::new(block, 1) else { return Ok(Vec::new()) };
    let device = open(world, disk).await?;
    let blocks = BlockIo::new(world, disk);
    let superblock = &device.superblock;
    let headers = lane_view::slab_headers(&blocks, superblock).await?;
    let mut histories = Vec::new();
    for lane in 0..superblock.layout.lanes() {
        let view = LaneView::read(&blocks, superblock, &headers, lane).await?;
        let extents = superblock.layout.extents_per_slab();
        let allocation = view.allocations(extents).find(|(_, _, allocation)| allocation.extent == id);
        let (Some((extent, entry, allocation)), Some(journal), Some(root)) =
            (allocation, &view.journal, view.root())
        else {
            continue;
        };
        let mut events = Vec::new();
        journal_scan::scan(&blocks, superblock, root, |journal_block| {
            for (record, content) in journal_block.records() {
                let Some((subject, kind)) = event(&content, range) else { continue };
                if subject.shard != allocation.shard || subject.index != id.index {
                    continue;
                }
                events.push(BlockEvent {
                    sequence: journal_block.header.sequence,
                    record,
                    landed: record < journal.landed,
                    extent: subject.extent,
                    version: subject.version,
                    origin: subject.origin,
                    carried: subject.carried,
                    kind,
                });
            }
        })
        .await?;
        let page = match entry.page() {
            None => Ok(Checksum::UNWRITTEN),
            Some(page) => {
                let copies = lane_view::read_checksum_page(&blocks, superblock, extent, page).await?;
                copies.contents.map(|checksums| checksums[block as usize])
            }
        };
        let address = superblock.layout.extent_block(extent, block);
        let bytes = blocks.read_one(address).await?;
        let found = Checksummer::new(id).checksum(block, &bytes[..BLOCK_BYTES]);
        histories.push(BlockHistory { lane, extent, address, page, events, found });
    }
    Ok(histories)
}

/// Returns the effect of `record` on `block`, if any.
fn event(record: &Record<'_>, block: BlockRange) -> Option<(ChangeSubject, EventKind)> {
    match record {
        Record::Write { subject, blocks, checksums, log_address } if blocks.contains(block) => {
            let index = block.first() - blocks.first();
            let checksum = checksums.iter().nth(index as usize)?;
            let log_address = log_address.map(|first| first + u64::from(index));
            Some((*subject, EventKind::Written { checksum, log_address }))
        }
        Record::Zero { subject, blocks } if blocks.contains(block) => Some((*subject, EventKind::Zeroed)),
        Record::Allocate { subject, .. } => Some((*subject, EventKind::Allocated)),
        Record::Free { subject } => Some((*subject, EventKind::Freed)),
        _ => None,
    }
}

/// Decodes each superblock copy independently. Works even if the copies conflict and the device cannot be opened.
///
/// # Errors
/// Fails on a read error.
pub async fn superblocks<W: World>(
    world: &W,
    disk: &W::Disk,
) -> Result<Vec<(u64, Result<Superblock, crate::format::BadSuperblock>)>, DiskError> {
    let blocks = BlockIo::new(world, disk);
    let count = blocks.count();
    let mut found = Vec::new();
    for address in [0, 1, count.saturating_sub(2), count.saturating_sub(1)] {
        found.push((address, Superblock::decode(&blocks.read_one(address).await?, address)));
    }
    Ok(found)
}
