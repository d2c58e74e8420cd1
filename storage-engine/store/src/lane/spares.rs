//! Stores the data of unwritable blocks in the lane's spare blocks (PROTOCOL S34).
//!
//! Nothing else refers to a spare. Its data counts only if it matches a checksum of the block for which it stands in.
//! An entry that is outdated or half written is therefore harmless, and needs no ordering and no removal.

use std::cell::Cell;
use std::rc::Rc;

use ashlar_io::sync::FifoMutex;
use ashlar_io::{BLOCK_BYTES, Buffer, DiskError, World};

use super::copies::{self, Copies, CopyWriter};
use super::device::LaneDevice;
use super::types::{DataOf, LaneLocation};
use crate::format::{BlockLocation, PhysicalExtent, RootImage, SpareIndex};

/// One readable copy of a spare that is in use.
#[derive(Debug, Clone)]
pub(crate) struct Spare {
    /// The block for which it stands in.
    pub(crate) extent: PhysicalExtent,
    pub(crate) block: u32,
    pub(crate) bytes: Vec<u8>,
}

/// What a lane's spares hold.
#[derive(Debug, Default)]
pub(crate) struct StoredSpares {
    index: SpareIndex,
    copies: Vec<Spare>,
}

impl StoredSpares {
    pub(crate) async fn read<W: World>(
        world: &W,
        disk: &W::Disk,
        site: &LaneLocation,
    ) -> Result<Self, DiskError> {
        let LaneLocation { device, layout, lane } = site;
        let Some(area) = SpareIndex::area(layout, *lane) else { return Ok(Self::default()) };
        let location = BlockLocation { device: *device, address: area.first };
        let read = async |address| {
            let bytes = copies::read_blocks(world, disk, address, 1).await?;
            Ok::<_, DiskError>(bytes.and_then(|bytes| SpareIndex::decode(&bytes, location)))
        };
        let index = Copies::read(layout.copies(area.first), read, |index| index.generation).await?;
        let mut stored = Self { index: index.contents.unwrap_or_default(), copies: Vec::new() };
        for (spare, address) in (area.first + 1..).zip(stored.index.addresses) {
            let Some((extent, block)) = address.and_then(|address| layout.data_block_at(address)) else {
                continue;
            };
            for copy in layout.copies(spare) {
                if let Ok(bytes) = copies::read_blocks(world, disk, copy, 1).await? {
                    stored.copies.push(Spare { extent, block, bytes });
                }
            }
        }
        Ok(stored)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Spare> {
        self.copies.iter()
    }

    /// Returns the data that may stand in for a block.
    pub(crate) fn of(&self, extent: PhysicalExtent, block: u32) -> impl Iterator<Item = &[u8]> {
        self.iter()
            .filter(move |spare| spare.extent == extent && spare.block == block)
            .map(|spare| &*spare.bytes)
    }
}

/// Assigns and writes the spares of a lane.
pub(super) struct Spares<W: World> {
    device: Rc<LaneDevice<W>>,
    index: Cell<SpareIndex>,
    /// Set once a root has reached the spares.
    is_covered: Cell<bool>,
    mutex: FifoMutex,
}

impl<W: World> Spares<W> {
    pub(super) fn new(device: Rc<LaneDevice<W>>) -> Self {
        Self { device, index: Cell::default(), is_covered: Cell::new(false), mutex: FifoMutex::new() }
    }

    /// Continues with the assignments of an earlier run.
    pub(super) fn resume(&self, stored: &StoredSpares) {
        self.index.set(stored.index);
    }

    /// Frees the spares whose blocks, by address, do not satisfy `is_needed`.
    pub(super) fn retain(&self, is_needed: impl Fn(u64) -> bool) {
        let SpareIndex { generation, addresses } = self.index.get();
        let addresses = addresses.map(|address| address.filter(|address| is_needed(*address)));
        self.index.set(SpareIndex { generation, addresses });
    }

    /// Returns whether `root` can be written without destroying a spare. If it takes their place, none is used later.
    pub(super) fn make_way_for(&self, root: &RootImage) -> bool {
        let LaneLocation { layout, lane, .. } = &self.device.site;
        let blocks = root.slot.first..root.slot.first + 1 + (root.body.len() / BLOCK_BYTES) as u64;
        if !SpareIndex::area(layout, *lane).is_some_and(|area| blocks.contains(&area.first)) {
            return true;
        }
        let is_unused = self.index.get().addresses.iter().all(Option::is_none);
        if is_unused {
            self.is_covered.set(true);
        }
        is_unused
    }

    /// Writes one block of `data` to the spare for `address`. Like any write, that is durable after the next flush.
    /// Returns false if there is no spare.
    ///
    /// # Errors
    /// Fails if the device as a whole refuses writes.
    pub(super) async fn write(&self, address: u64, data: &DataOf<W>) -> Result<bool, DiskError> {
        let LaneDevice { world, site, medium, .. } = &*self.device;
        let _guard = self.mutex.lock().await;
        let mut index = self.index.get();
        let known = index.addresses.iter().position(|used| *used == Some(address));
        let position = known.or_else(|| index.addresses.iter().position(Option::is_none));
        let (Some(area), Some(position)) = (SpareIndex::area(&site.layout, site.lane), position) else {
            return Ok(false);
        };
        if self.is_covered.get() {
            return Ok(false);
        }
        if known.is_none() {
            index.addresses[position] = Some(address);
            index.generation += 1;
            self.index.set(index);
            let mut buffer = world.spare_buffer(1);
            index.encode(&mut buffer, BlockLocation { device: site.device, address: area.first });
            medium
                .write_copies(&CopyWriter::default(), site.layout.copies(area.first), &buffer.freeze())
                .await?;
        }
        let spare = site.layout.copies(area.first + 1 + position as u64);
        medium.write_copies(&CopyWriter::default(), spare, data).await?;
        Ok(true)
    }
}
