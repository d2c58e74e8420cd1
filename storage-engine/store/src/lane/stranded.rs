//! Data that cannot be written to its place, and that reads get from memory instead (PROTOCOL S34, S35).
//!
//! The data of an unwritable block also goes to a spare, which stands in for the block's place in recovery. That of a
//! read-only lane is still in the write log.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use ashlar_io::{BLOCK_BYTES, Buffer, Bug, Data, DiskError, World};

use super::device::LaneDevice;
use super::spares::Spares;
use super::tables::Tables;
use super::types::DataOf;
use crate::ids::EXTENT_BLOCKS;

/// The stranded blocks of a lane. Their number is limited by that of bad blocks or, in a read-only lane, by the size of
/// the write log.
pub(super) struct StrandedBlocks<W: World> {
    device: Rc<LaneDevice<W>>,
    tables: Rc<RefCell<Tables>>,
    pub(super) spares: Spares<W>,
    /// By device address.
    blocks: RefCell<BTreeMap<u64, DataOf<W>>>,
}

impl<W: World> StrandedBlocks<W> {
    pub(super) fn new(device: Rc<LaneDevice<W>>, tables: Rc<RefCell<Tables>>) -> Rc<Self> {
        Rc::new(Self { spares: Spares::new(Rc::clone(&device)), device, tables, blocks: RefCell::default() })
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.blocks.borrow().is_empty()
    }

    pub(super) fn get(&self, address: u64) -> Option<DataOf<W>> {
        self.blocks.borrow().get(&address).cloned()
    }

    pub(super) fn overlaps(&self, addresses: Range<u64>) -> bool {
        self.blocks.borrow().range(addresses).next().is_some()
    }

    /// Must precede every write in place, which makes the data of these blocks outdated.
    #[inline(always)]
    pub(super) fn forget(&self, addresses: Range<u64>) {
        if !self.is_empty() {
            self.remove(addresses);
        }
    }

    #[cold]
    fn remove(&self, addresses: Range<u64>) {
        self.blocks.borrow_mut().retain(|address, _| !addresses.contains(address));
    }

    /// Keeps one block, in a buffer of its own so that it holds none of the pool.
    pub(super) fn keep(&self, address: u64, bytes: &[u8]) {
        let mut buffer = self.device.world.spare_buffer(1);
        buffer.copy_from_slice(bytes);
        self.blocks.borrow_mut().insert(address, buffer.freeze());
    }

    /// Continues a write in place whose first attempt has failed with `error`. The blocks that are unwritable go to
    /// spares, so the write is then as complete as any other.
    ///
    /// # Errors
    /// Fails if the device as a whole refuses writes, or has no spare left.
    pub(super) async fn retry_or_keep(
        &self,
        first: u64,
        data: &DataOf<W>,
        error: DiskError,
    ) -> Result<(), DiskError> {
        for address in self.write_around(first, data, error.clone()).await? {
            let offset = (address - first) as usize * BLOCK_BYTES;
            let block = data.slice(offset..offset + BLOCK_BYTES);
            if !self.device.world.bug(Bug::StrandOnlyInMemory) && !self.spares.write(address, &block).await? {
                self.device.medium.give_up(address..address + 1, error.kind);
                return Err(error);
            }
            self.keep(address, &block);
        }
        Ok(())
    }

    /// Calls [`Medium::write_around`] with a control write to a free extent. On a thin disk that is full, only the
    /// blocks that were never written fail, and those of a free extent are the most likely ones.
    ///
    /// [`Medium::write_around`]: super::medium::Medium::write_around
    pub(super) async fn write_around(
        &self,
        first: u64,
        data: &DataOf<W>,
        error: DiskError,
    ) -> Result<Vec<u64>, DiskError> {
        let LaneDevice { world, site, medium, .. } = &*self.device;
        let control = async || {
            let reserved = self.tables.borrow_mut().reserve_last_free();
            let Some(extent) = reserved else { return medium.rewrite_scratch().await };
            let block = (world.random() % u64::from(EXTENT_BLOCKS)) as u32;
            let written = medium.rewrite(site.layout.extent_block(extent, block)).await;
            self.tables.borrow_mut().release_from_log(extent);
            written
        };
        medium.write_around(first, data, error, control).await
    }
}
