//! Reconstructs a root for a lane that has lost all four copies of it, so that a salvage can read the lane.
//!
//! The roots and journals are at the front of a device, where a mistaken `dd` destroys them together. But each slab
//! says which lane owns it, its table pages which extents it has, and their checksum pages verify the data. That is the
//! state of the last checkpoint. If the end of the journal has survived too, replay adds what came after.
//!
//! Without a root, nothing proves that a page or the journal is the newest. The result is never written or served.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use ashlar_io::{DiskError, World};

use super::scan;
use crate::format::shard::{ShardSlot, ShardStage};
use crate::format::{
    BlockKind, BlockLocation, Entry, JournalHeader, PageRef, Record, Root, ShardEntry, SlabEntry, Slot,
    TablePage, block, table,
};
use crate::ids::{ExtentId, ShardId, Version};
use crate::lane::copies;
use crate::lane::layer_index::packs::shard_of_pack;
use crate::lane::slabs::SlabMap;
use crate::lane::types::LaneLocation;

/// The shards that the extents of a lane name. An outdated page can name one that has left, in a slot that another has
/// now.
struct Shards {
    per_segment: u32,
    /// The number of extents, and their newest checkpointed version.
    found: BTreeMap<(ShardSlot, ShardId), (u64, Version)>,
}

impl Shards {
    fn add(&mut self, slot: ShardSlot, extent: ExtentId, version: Version) {
        let index =
            if extent.is_pack() { shard_of_pack(extent.index) } else { extent.index.shard(self.per_segment) };
        let shard = ShardId { segment: extent.segment, index };
        let (extents, newest) = self.found.entry((slot, shard)).or_default();
        *extents += 1;
        *newest = version.max(*newest);
    }

    /// Gives each slot to one shard and each shard one slot, in favor of the most extents.
    fn entries(self) -> Vec<ShardEntry> {
        let mut found = Vec::from_iter(self.found);
        found.sort_by_key(|(_, evidence)| Reverse(*evidence));
        let mut slots = BTreeSet::new();
        let mut shards = BTreeSet::new();
        let mut entries = Vec::new();
        for ((slot, shard), (_, committed)) in found {
            if !slots.contains(&slot) && shards.insert(shard) {
                slots.insert(slot);
                entries.push(ShardEntry {
                    slot,
                    shard,
                    committed,
                    base: Version::ZERO,
                    stage: ShardStage::Live,
                });
            }
        }
        entries
    }
}

/// Returns a root with what is left of a lane, whose segments have `shards_per_segment` shards.
pub(super) async fn reconstruct<W: World>(
    world: &W,
    disk: &W::Disk,
    site: &LaneLocation,
    slabs: &SlabMap,
    shards_per_segment: u32,
) -> Result<Root, DiskError> {
    let mut root = Root::empty(site.lane);
    let mut shards = Shards { per_segment: shards_per_segment, found: BTreeMap::new() };
    for (slab, owner_generation) in Vec::from_iter(slabs.owned_by(site.lane)) {
        let mut pages = Vec::new();
        for number in 0..site.layout.table_pages() {
            let page = current_page(world, disk, site, TablePage { slab, number }, owner_generation).await?;
            for allocation in page.iter().flat_map(|page| &page.entries).filter_map(|entry| entry.allocation)
            {
                shards.add(allocation.shard, allocation.extent, allocation.last);
            }
            pages.push(page.map(|page| page.reference));
        }
        root.slabs.push(SlabEntry { slab, owner_generation, pages });
    }
    let journal = read_journal(world, disk, site).await?;
    match replayable(&journal, site.layout.journal(site.lane).blocks) {
        Some(tail) => {
            root.tail = tail.sequence;
            root.incarnation = tail.incarnation;
            root.first_record = tail.first_record;
            for (slot, extent) in journal.range(tail.sequence..).flat_map(|(_, block)| &block.allocations) {
                shards.add(*slot, *extent, Version::ZERO);
            }
        }
        None => root.tail = journal.last_key_value().map_or(0, |(newest, _)| *newest) + 1,
    }
    root.shards = shards.entries();
    Ok(root)
}

struct Page {
    reference: PageRef,
    entries: Vec<Entry>,
}

/// Returns the more likely of the two versions of a table page.
async fn current_page<W: World>(
    world: &W,
    disk: &W::Disk,
    site: &LaneLocation,
    page: TablePage,
    owner_generation: u64,
) -> Result<Option<Page>, DiskError> {
    let mut versions = Vec::new();
    for slot in Slot::BOTH {
        versions.extend(read_page(world, disk, site, page, slot).await?);
    }
    versions.sort_by_key(|page| page.reference.generation);
    // Each owner of a slab starts again at generation 1, beside a page of the previous owner.
    if let [first, second] = &versions[..]
        && first.reference.generation == 1
        && owner_generation > 1
        && (second.reference.generation > 2 || second.entries.iter().all(|entry| entry.allocation.is_none()))
    {
        versions.pop();
    }
    Ok(versions.pop())
}

/// Returns the first valid copy of one slot of a table page.
async fn read_page<W: World>(
    world: &W,
    disk: &W::Disk,
    LaneLocation { device, layout, .. }: &LaneLocation,
    page: TablePage,
    slot: Slot,
) -> Result<Option<Page>, DiskError> {
    let location = BlockLocation { device: *device, address: layout.table_page(page, slot) };
    for address in layout.copies(location.address) {
        if let Ok(bytes) = copies::read_blocks(world, disk, address, 1).await?
            && let Ok(header) = block::open(&bytes, BlockKind::TablePage, location)
            && let reference = (PageRef { generation: header.generation, crc: header.crc })
            && let Ok(entries) = table::decode_page(&bytes, location, reference, layout, page)
        {
            return Ok(Some(Page { reference, entries }));
        }
    }
    Ok(None)
}

struct SurvivingBlock {
    header: JournalHeader,
    crc: u32,
    allocations: Vec<(ShardSlot, ExtentId)>,
}

/// Returns the valid blocks of the whole ring, by sequence number.
async fn read_journal<W: World>(
    world: &W,
    disk: &W::Disk,
    site: &LaneLocation,
) -> Result<BTreeMap<u64, SurvivingBlock>, DiskError> {
    let mut journal = BTreeMap::new();
    scan::read_blocks(world, disk, site, 0..site.layout.journal(site.lane).blocks, |_, block| {
        if let Some(block) = block {
            let allocations = Vec::from_iter(block.records().filter_map(|(_, record)| match record {
                Record::Allocate { subject, extent_id } => Some((subject.shard, extent_id)),
                _ => None,
            }));
            let header = block.header;
            journal.insert(header.sequence, SurvivingBlock { header, crc: block.crc, allocations });
        }
        ControlFlow::Continue(())
    })
    .await?;
    Ok(journal)
}

/// Returns the oldest block from which the journal is intact up to its end. Records that the pages already reflect do
/// no harm, but only if all later ones follow. So this returns `None` if the end itself may be lost.
fn replayable(journal: &BTreeMap<u64, SurvivingBlock>, ring: u64) -> Option<JournalHeader> {
    let newest = journal
        .values()
        .map(|block| block.header)
        .max_by_key(|header| (header.incarnation, header.sequence))?;
    let next = newest.sequence + 1;
    if next >= ring && !journal.keys().any(|sequence| sequence % ring == next % ring) {
        return None;
    }
    // A crash can leave holes among the blocks that were not durable yet.
    let mut tail = journal.get(&newest.acked_through).map_or(newest, |block| block.header);
    // The lane needs room for a few blocks of its own.
    while next.saturating_sub(tail.sequence) < ring - ring / 16
        && let Some(previous) = journal.get(&(tail.sequence - 1))
        && previous.crc == tail.predecessor
    {
        tail = previous.header;
    }
    Some(tail)
}
