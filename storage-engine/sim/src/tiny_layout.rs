//! Device layouts so small that journal and data space run out constantly.

use ashlar_store::format::layout::{AreaArray, Geometry, MIN_DEVICE_BLOCKS, SLOT_AREAS};
use ashlar_store::format::{DeviceId, Layout, Root};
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
    let roots = AreaArray { first: catalog.first + SLOT_AREAS * SLOT_BLOCKS, blocks: SLOT_BLOCKS };
    let journals = AreaArray {
        first: roots.first + SLOT_AREAS * lanes * SLOT_BLOCKS,
        blocks: *random.pick(&[64, 100, 200]),
    };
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
        for address in layout.copies(image.slot.first) {
            device.poke(address, Content::new(image.first.clone()));
        }
    }
}

/// Corrupts both copies of the metadata block at `address`.
pub fn corrupt_copies(device: &Device, layout: &Layout, address: u64) {
    for address in layout.copies(address) {
        device.corrupt(address);
    }
}

/// Returns the address of the first copy of `block`, which is `block` itself unless that is a second copy of a catalog,
/// a root or a slab's metadata.
pub fn first_copy(layout: &Layout, block: u64) -> u64 {
    let Geometry { catalog, roots, journals, slabs_first, .. } = layout.geometry();
    let in_slots = |slots: AreaArray| {
        let is_second = (block - slots.first) / slots.blocks % SLOT_AREAS >= 2;
        if is_second { block - 2 * slots.blocks } else { block }
    };
    if (catalog.first..roots.first).contains(&block) {
        return in_slots(catalog);
    }
    if (roots.first..journals.first).contains(&block) {
        return in_slots(roots);
    }
    let [_, second] = layout.copies(slabs_first);
    let distance = second - slabs_first;
    match block.checked_sub(slabs_first) {
        Some(offset) if offset % layout.slab_blocks() >= distance => block - distance,
        _ => block,
    }
}

/// Returns the zone that contains `block`.
pub fn zone(layout: &Layout, block: u64) -> Zone {
    let Geometry { roots, journals, slabs_first, extents_per_slab, .. } = layout.geometry();
    if layout.superblocks().contains(&block) {
        return Zone::Superblock;
    }
    if block < roots.first {
        return Zone::Catalog;
    }
    if block < journals.first {
        return Zone::Root;
    }
    if block < slabs_first {
        return Zone::Journal;
    }
    let pages = u64::from(2 * layout.table_pages());
    let extents = u64::from(2 * extents_per_slab);
    match (first_copy(layout, block) - slabs_first) % layout.slab_blocks() {
        0..2 => Zone::SlabHeader,
        offset if offset < 2 + pages => Zone::TablePage,
        offset if offset < 2 + pages + extents => Zone::ChecksumPage,
        _ => Zone::Data,
    }
}
