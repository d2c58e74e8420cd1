//! Device layouts so small that journal and data space run out constantly.

use ashlar_io::BLOCK_BYTES;
use ashlar_store::format::layout::{AreaArray, Geometry, MIN_DEVICE_BLOCKS};
use ashlar_store::format::{Area, DeviceId, Layout, Root, Slot};
use uuid::Uuid;

use crate::disk::{Content, Device};
use crate::fault_matrix::Zone;
use crate::random::Random;

/// Size of each catalog and root slot in blocks, enough for all slabs and shards of a scenario.
const SLOT_BLOCKS: u64 = 3;

/// Device capacity relative to the workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Capacity {
    /// Enough extents for the workload.
    Sufficient,
    /// One or two extents too few, so that allocations depend on frees.
    Insufficient,
}

/// Returns a random layout with one or two lanes, a small journal, and about `used` extents.
pub fn generate(used: u32, capacity: Capacity, random: &mut Random) -> Layout {
    let lanes = random.between(1, 2);
    let extents_per_slab = random.between(1, 3) as u32;
    let extents = match capacity {
        Capacity::Sufficient => {
            // Give each lane enough whole slabs for its share.
            let share = u64::from(used).div_ceil(lanes).next_multiple_of(u64::from(extents_per_slab));
            lanes * share + random.below(4)
        }
        Capacity::Insufficient => u64::from(used) - random.between(1, 2),
    };
    let catalog = AreaArray { first: 2, blocks: SLOT_BLOCKS };
    let roots = AreaArray { first: catalog.first + 2 * SLOT_BLOCKS, blocks: SLOT_BLOCKS };
    let journals =
        AreaArray { first: roots.first + 2 * lanes * SLOT_BLOCKS, blocks: *random.pick(&[64, 100, 200]) };
    let geometry = Geometry {
        device_blocks: MIN_DEVICE_BLOCKS,
        extents_per_slab,
        lanes: lanes as u32,
        catalog,
        roots,
        journals,
        slabs_first: journals.first + lanes * journals.blocks,
        slabs: extents.div_ceil(u64::from(extents_per_slab)),
    };
    Layout::check(geometry).expect("geometry fits the minimum device size")
}

/// Returns a random device ID.
pub fn device_id(random: &mut Random) -> DeviceId {
    DeviceId(Uuid::from_u64_pair(random.bits(), random.bits()))
}

/// Formats a device by writing an empty root for each lane.
pub fn write_roots(device: &Device, layout: &Layout, id: DeviceId) {
    for lane in 0..layout.lanes() {
        let image = Root::empty(lane).encode(layout, id).expect("encode empty root");
        device.poke(image.slot.first, Content::new(image.first));
        for (block, bytes) in (image.slot.first + 1..).zip(image.body.chunks_exact(BLOCK_BYTES)) {
            device.poke(block, Content::new(bytes.to_vec()));
        }
    }
}

/// Returns the zone that contains `block`.
pub fn zone(layout: &Layout, block: u64) -> Zone {
    let within = |area: Area| area.range().contains(&block);
    let geometry = layout.geometry();
    if layout.superblocks().contains(&block) {
        return Zone::Superblock;
    }
    if Slot::BOTH.into_iter().any(|slot| within(layout.catalog(slot))) {
        return Zone::Catalog;
    }
    for lane in 0..layout.lanes() {
        if Slot::BOTH.into_iter().any(|slot| within(layout.root(lane, slot))) {
            return Zone::Root;
        }
        if within(layout.journal(lane)) {
            return Zone::Journal;
        }
    }
    let pages = u64::from(2 * layout.table_pages());
    let extents = u64::from(2 * geometry.extents_per_slab);
    match block.checked_sub(geometry.slabs_first).map(|offset| offset % layout.slab_blocks()) {
        None => Zone::Superblock,
        Some(0..2) => Zone::SlabHeader,
        Some(offset) if offset < 2 + pages => Zone::TablePage,
        Some(offset) if offset < 2 + pages + extents => Zone::ChecksumPage,
        Some(_) => Zone::Data,
    }
}
