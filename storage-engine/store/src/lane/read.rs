//! Read path of a lane. Every block is verified against its checksum before it is returned (design D4).

use std::cell::RefCell;
use std::rc::Rc;

use ashlar_io::{BLOCK_BYTES, Bug, Disk, DiskError, World};
use futures_util::future::join;

use super::base::LaneBase;
use super::checksum_cache::PageChecksums;
use super::checksums::Checksums;
use super::damage::DamageTracker;
use super::device::LaneDevice;
use super::journal::Journal;
use super::log::{Overlay, WriteLog};
use super::metadata::LaneMetadata;
use super::retry;
use super::tables::Tables;
use super::tables::extents::{ExtentInfo, ExtentState};
use super::tables::io_guard::IoGuard;
use super::types::{BufferSource, DataOf, LaneError, ReadData};
use crate::checksum::{Checksum, Checksummer};
use crate::format::PhysicalExtent;
use crate::ids::{Blocks, ExtentId, LogicalBlock};

/// Unverified block data and its expected checksums.
#[derive(Debug)]
pub struct Unverified<B> {
    /// Block data. Unwritten and zeroed blocks are zero-filled.
    pub buffer: B,
    /// Their stored checksums, one per block.
    pub checksums: Vec<Checksum>,
}

/// Result of a read before verification.
pub(super) enum RawRead<B> {
    /// The extent is not allocated.
    Unallocated,
    /// None of the blocks holds data.
    Zeroes(PhysicalExtent),
    /// Device contents. The checksums of all blocks are cached.
    Data { id: ExtentId, extent: PhysicalExtent, buffer: B },
}

/// Reads and verifies the blocks of extents, in place or from the backlog of the write log.
pub(super) struct BlockReader<W: World> {
    device: Rc<LaneDevice<W>>,
    journal: Rc<Journal<W>>,
    log: Rc<WriteLog<W>>,
    tables: Rc<RefCell<Tables>>,
    checksums: Rc<Checksums<W>>,
    damage: Rc<DamageTracker<W>>,
}

impl<W: World> BlockReader<W> {
    pub(super) fn new(base: &LaneBase<W>, metadata: &LaneMetadata<W>) -> Rc<Self> {
        Rc::new(Self {
            device: Rc::clone(&base.device),
            journal: Rc::clone(&base.journal),
            log: Rc::clone(&base.log),
            tables: Rc::clone(&base.tables),
            checksums: Rc::clone(&metadata.checksums),
            damage: Rc::clone(&metadata.damage),
        })
    }

    /// Implements [`crate::lane::Lane::read`].
    pub(super) async fn read(&self, id: ExtentId, blocks: Blocks) -> Result<ReadData<W::Buffer>, LaneError> {
        self.read_into(id, blocks, BufferSource::Pool).await
    }

    /// Implements [`crate::lane::Lane::read_into`].
    pub(super) fn read_into(
        &self,
        id: ExtentId,
        blocks: Blocks,
        source: BufferSource<W::Buffer>,
    ) -> impl Future<Output = Result<ReadData<W::Buffer>, LaneError>> {
        self.read_with(id, blocks, source, move |reader, blocks, read| {
            let verified = reader.verify(blocks, None, read);
            if reader.damage.state().is_absent() {
                verified
            } else {
                reader.damage.fail_uncertain(id, blocks, verified)
            }
        })
    }

    /// Implements [`crate::lane::Lane::read_unverified`].
    pub(super) async fn read_unverified(
        &self,
        id: ExtentId,
        blocks: Blocks,
    ) -> Result<Option<Unverified<W::Buffer>>, LaneError> {
        self.read_with(id, blocks, BufferSource::Spare, |reader, blocks, read| {
            let mut read = reader.unverified(blocks, read);
            for block in reader.damage.uncertain_blocks(id, blocks) {
                let read = read.get_or_insert_with(|| reader.unwritten(blocks));
                read.checksums[(block - blocks.first()) as usize] = Checksum::LOST;
            }
            Ok(read)
        })
        .await
    }

    /// Like [`Self::read_unverified`], but uncertain blocks keep their checksums, and the volume may have layers.
    pub(super) async fn read_stored(
        &self,
        id: ExtentId,
        blocks: Blocks,
    ) -> Result<Option<Unverified<W::Buffer>>, LaneError> {
        let finish = |reader: &Self, blocks, read| Ok(reader.unverified(blocks, read));
        self.read_with(id, blocks, BufferSource::Spare, finish).await
    }

    /// Implements [`crate::lane::Lane::checksums`].
    pub(super) async fn checksums(&self, id: ExtentId) -> Result<PageChecksums, LaneError> {
        let mut checksums = self.checksums.stored_checksums(id).await?;
        for block in self.damage.uncertain_blocks(id, Blocks::ALL) {
            checksums[block as usize] = Checksum::LOST;
        }
        Ok(checksums)
    }

    /// Reads blocks and calls `finish` while the cache has their checksums as of read completion (PROTOCOL S8).
    /// Uncommon paths are boxed, because this future is part of every read command.
    pub(super) async fn read_with<T>(
        &self,
        id: ExtentId,
        blocks: Blocks,
        source: BufferSource<W::Buffer>,
        finish: impl FnOnce(&Self, Blocks, RawRead<W::Buffer>) -> Result<T, LaneError>,
    ) -> Result<T, LaneError> {
        self.journal.check()?;
        let Some(extent) = self.tables.borrow().find(id) else {
            return finish(self, blocks, RawRead::Unallocated);
        };
        let has_data = self.checksums.has_data(extent, blocks);
        if has_data == Some(false) {
            return finish(self, blocks, RawRead::Zeroes(extent));
        }
        let _guard = IoGuard::new(&self.tables, extent);
        let buffer = match source {
            BufferSource::Pool => self.device.world.buffer(blocks.count() as usize).await,
            BufferSource::Spare => self.device.world.spare_buffer(blocks.count() as usize),
            BufferSource::Provided(buffer) => buffer,
        };
        debug_assert_eq!(buffer.len(), blocks.count() as usize * BLOCK_BYTES, "the buffer fits the read");
        let address = self.device.site.layout.extent_block(extent, blocks.first());
        let overlay = self.log.overlay(address..address + u64::from(blocks.count()));
        let (result, mut buffer) = match has_data {
            _ if overlay.len() == blocks.count() as usize => (Ok(()), buffer),
            Some(_) => self.device.disk.read(address, buffer).await,
            None => Box::pin(self.read_cold(extent, address, buffer)).await?,
        };
        if let Err(error) = result {
            Box::pin(self.read_around_holes(extent, blocks, &overlay, &mut buffer, error)).await?;
        }
        overlay.apply(address, &mut buffer);
        let read = loop {
            // The extent may have been freed during the read. The shard detects the concurrent change.
            let &ExtentInfo { state, id: stored, .. } = self.tables.borrow().info(extent);
            debug_assert_eq!(stored, id, "an extent is not reused while a read is in flight");
            if !matches!(state, ExtentState::Allocated | ExtentState::Allocating) {
                break RawRead::Unallocated;
            }
            match self.checksums.has_data(extent, blocks) {
                Some(true) => break RawRead::Data { id, extent, buffer },
                Some(false) => break RawRead::Zeroes(extent),
                None => Box::pin(self.checksums.load_page(extent)).await?,
            }
        };
        finish(self, blocks, read)
    }

    /// Repeats a failed read without the blocks that have no data in place. Zeroing a block does not write its sector,
    /// so a bad one would otherwise fail every read across it, and no repair could change that. The bad sector may also
    /// belong to another read, with which this one was merged (PROTOCOL S36).
    async fn read_around_holes(
        &self,
        extent: PhysicalExtent,
        blocks: Blocks,
        overlay: &Overlay<DataOf<W>>,
        buffer: &mut [u8],
        error: DiskError,
    ) -> Result<(), LaneError> {
        let error = self.device.read_failed(error).await;
        let is_in_place = |block: Blocks| {
            let address = self.device.site.layout.extent_block(extent, block.first());
            self.checksums.has_data(extent, block) != Some(false) && !overlay.contains(address)
        };
        let has_data = Vec::from_iter(blocks.singles().map(is_in_place));
        if !matches!(error, LaneError::Disk(_)) {
            return Err(error);
        }
        let mut offset = 0;
        for run in has_data.chunk_by(bool::eq) {
            if run[0] {
                let address = self.device.site.layout.extent_block(extent, blocks.first() + offset as u32);
                let (result, part) =
                    retry::read_alone(&self.device.disk, address, self.device.world.spare_buffer(run.len()))
                        .await;
                result.map_err(LaneError::Disk)?;
                buffer[offset * BLOCK_BYTES..][..part.len()].copy_from_slice(&part);
            }
            offset += run.len();
        }
        Ok(())
    }

    /// Reads the checksum page and the data in parallel (PROTOCOL S10).
    async fn read_cold(
        &self,
        extent: PhysicalExtent,
        address: u64,
        buffer: W::Buffer,
    ) -> Result<(Result<(), DiskError>, W::Buffer), LaneError> {
        if self.device.world.bug(Bug::SerializeColdRead) {
            self.checksums.load_page(extent).await?;
        }
        let (data, page) =
            join(self.device.disk.read(address, buffer), self.checksums.load_page(extent)).await;
        page.map(|()| data)
    }

    /// `logical` is the address with which the first checksum is seeded, if not its own (PROTOCOL S7).
    #[inline]
    pub(super) fn verify(
        &self,
        blocks: Blocks,
        logical: Option<LogicalBlock>,
        read: RawRead<W::Buffer>,
    ) -> Result<ReadData<W::Buffer>, LaneError> {
        let RawRead::Data { id, extent, mut buffer } = read else { return Ok(ReadData::Zeroes) };
        let first = logical.unwrap_or(LogicalBlock { extent: id.index, block: blocks.first() });
        // A longer buffer would return its last blocks unverified.
        assert_eq!(
            buffer.len(),
            blocks.count() as usize * BLOCK_BYTES,
            "every block that is returned is verified"
        );
        let checksummer = Checksummer::new(ExtentId { index: first.extent, ..id });
        let mut bad = Vec::new();
        let mut cache = self.checksums.cache_mut();
        let checksums = cache.get_all(extent, blocks).expect("read_with has loaded the checksums");
        for ((block, bytes), checksum) in
            (blocks.first()..).zip(buffer.as_chunks_mut::<BLOCK_BYTES>().0).zip(checksums)
        {
            if !checksum.has_data() {
                bytes.fill(0);
            } else if !checksummer.verify(first.block + block - blocks.first(), bytes, checksum) {
                bad.push(block);
            }
        }
        if !bad.is_empty() {
            return Err(LaneError::Mismatch { extent: id, blocks: bad });
        }
        Ok(ReadData::Buffer(buffer))
    }

    fn unwritten(&self, blocks: Blocks) -> Unverified<W::Buffer> {
        let mut buffer = self.device.world.spare_buffer(blocks.count() as usize);
        buffer.fill(0);
        Unverified { buffer, checksums: vec![Checksum::UNWRITTEN; blocks.count() as usize] }
    }

    fn unverified(&self, blocks: Blocks, read: RawRead<W::Buffer>) -> Option<Unverified<W::Buffer>> {
        let RawRead::Data { extent, mut buffer, .. } = read else { return None };
        let mut cache = self.checksums.cache_mut();
        let checksums: Vec<_> =
            cache.get_all(extent, blocks).expect("read_with has loaded the checksums").collect();
        for (bytes, checksum) in buffer.as_chunks_mut::<BLOCK_BYTES>().0.iter_mut().zip(&checksums) {
            if !checksum.has_data() {
                bytes.fill(0);
            }
        }
        Some(Unverified { buffer, checksums })
    }
}
