//! Read path of a lane. Every block is verified against its checksum before it is returned (design D4).

use std::cell::RefCell;

use ashlar_io::{BLOCK_BYTES, Bug, Disk, DiskError, World};
use futures_util::future::join;

use super::checksum_cache::PageChecksums;
use super::tables::{ExtentInfo, ExtentState, Tables};
use super::types::{BufferSource, LaneError, ReadData};
use super::{Inner, Lane};
use crate::checksum::{Checksum, Checksummer};
use crate::format::PhysicalExtent;
use crate::format::checksum_page::PAGE_CHECKSUMS;
use crate::ids::{Blocks, ExtentId, LogicalBlock};

/// Unverified block data and its expected checksums.
#[derive(Debug)]
pub struct Unverified<B> {
    /// Block data. Unwritten and zeroed blocks are zero-filled.
    pub buffer: B,
    /// Their stored checksums, one per block.
    pub checksums: Vec<Checksum>,
}

impl<W: World> Lane<W> {
    /// Reads and verifies blocks.
    ///
    /// # Errors
    /// Fails on a checksum mismatch or an I/O error.
    pub async fn read(&self, id: ExtentId, blocks: Blocks) -> Result<ReadData<W::Buffer>, LaneError> {
        self.read_into(id, blocks, BufferSource::Pool).await
    }

    /// Like [`Lane::read`], with an explicit buffer source.
    ///
    /// # Errors
    /// Fails on a checksum mismatch or an I/O error.
    pub fn read_into(
        &self,
        id: ExtentId,
        blocks: Blocks,
        source: BufferSource<W::Buffer>,
    ) -> impl Future<Output = Result<ReadData<W::Buffer>, LaneError>> {
        self.0.read_with(id, blocks, source, move |inner, blocks, read| {
            let verified = inner.verify(blocks, None, read);
            if inner.damage.is_absent() { verified } else { inner.fail_uncertain(id, blocks, verified) }
        })
    }

    /// Reads blocks and their expected checksums without verifying them, for arbitration between replicas (PROTOCOL S2)
    /// or diagnostics. Returns `None` if the whole range reads as zeroes. An uncertain block has its last known
    /// contents and [`Checksum::LOST`] (S22).
    ///
    /// # Errors
    /// Fails on an I/O error or if the lane has stopped.
    pub async fn read_unverified(
        &self,
        id: ExtentId,
        blocks: Blocks,
    ) -> Result<Option<Unverified<W::Buffer>>, LaneError> {
        self.0
            .read_with(id, blocks, BufferSource::Spare, |inner, blocks, read| {
                let mut read = inner.unverified(blocks, read);
                for block in inner.uncertain_blocks(id, blocks) {
                    let read = read.get_or_insert_with(|| inner.unwritten(blocks));
                    read.checksums[(block - blocks.first()) as usize] = Checksum::LOST;
                }
                Ok(read)
            })
            .await
    }

    /// Returns all checksums of an extent. For an unallocated extent they are all [`Checksum::UNWRITTEN`].
    ///
    /// # Errors
    /// Fails if the device has failed.
    pub async fn checksums(&self, id: ExtentId) -> Result<PageChecksums, LaneError> {
        let mut checksums = self.stored_checksums(id).await?;
        for block in self.0.uncertain_blocks(id, Blocks::ALL) {
            checksums[block as usize] = Checksum::LOST;
        }
        Ok(checksums)
    }

    /// Like [`Lane::checksums`], even for uncertain blocks.
    pub(super) async fn stored_checksums(&self, id: ExtentId) -> Result<PageChecksums, LaneError> {
        let inner = &self.0;
        loop {
            inner.journal.check()?;
            let Some(extent) = inner.tables.borrow().find(id) else {
                return Ok(Box::new([Checksum::UNWRITTEN; PAGE_CHECKSUMS]));
            };
            if let Some(checksums) = inner.cache.borrow().page(extent) {
                return Ok(Box::new(*checksums));
            }
            let _guard = inner.io_guard(extent);
            inner.load_page(extent).await?;
        }
    }

    /// Returns the extents that still have suspect blocks, for the verification scan (PROTOCOL S2).
    pub fn suspects(&self) -> Vec<ExtentId> {
        let tables = self.0.tables.borrow();
        let suspects =
            tables.extents().filter(|(_, info)| info.suspect && info.state == ExtentState::Allocated);
        suspects.map(|(_, info)| info.id).filter(|id| !id.is_pack()).collect()
    }
}

/// Result of a read before verification.
pub(super) enum RawRead<B> {
    /// The extent is not allocated.
    Unallocated,
    /// None of the blocks holds data.
    Zeroes(PhysicalExtent),
    /// Device contents. The checksums of all blocks are cached.
    Data(PhysicalExtent, B),
}

/// Counts an I/O as in flight until dropped, which prevents reuse of the extent (PROTOCOL S7). Cancel-safe.
pub(super) struct IoGuard<'a> {
    tables: &'a RefCell<Tables>,
    extent: PhysicalExtent,
}

impl Drop for IoGuard<'_> {
    fn drop(&mut self) {
        self.tables.borrow_mut().end_io(self.extent);
    }
}

impl<W: World> Inner<W> {
    pub(super) fn io_guard(&self, extent: PhysicalExtent) -> IoGuard<'_> {
        self.tables.borrow_mut().begin_io(extent);
        IoGuard { tables: &self.tables, extent }
    }

    /// Returns whether any of `blocks` holds data, or `None` if their checksums are not cached.
    #[inline]
    pub(super) fn has_data(&self, extent: PhysicalExtent, blocks: Blocks) -> Option<bool> {
        self.cache.borrow_mut().has_data::<W>(extent, blocks)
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
        let has_data = self.has_data(extent, blocks);
        if has_data == Some(false) {
            return finish(self, blocks, RawRead::Zeroes(extent));
        }
        let _guard = self.io_guard(extent);
        let buffer = match source {
            BufferSource::Pool => self.world.buffer(blocks.count() as usize).await,
            BufferSource::Spare => self.world.spare_buffer(blocks.count() as usize),
            BufferSource::Provided(buffer) => buffer,
        };
        debug_assert_eq!(buffer.len(), blocks.count() as usize * BLOCK_BYTES, "the buffer fits the read");
        let address = self.site.layout.extent_block(extent, blocks.first());
        let (result, mut buffer) = match has_data {
            Some(_) => self.disk.read(address, buffer).await,
            None => Box::pin(self.read_cold(extent, address, buffer)).await?,
        };
        if let Err(error) = result {
            Box::pin(self.read_around_holes(extent, blocks, &mut buffer, error)).await?;
        }
        let read = loop {
            // The extent may have been freed during the read. The shard detects the concurrent change.
            let &ExtentInfo { state, id: stored, .. } = self.tables.borrow().info(extent);
            debug_assert_eq!(stored, id, "an extent is not reused while a read is in flight");
            if !matches!(state, ExtentState::Allocated | ExtentState::Allocating) {
                break RawRead::Unallocated;
            }
            match self.has_data(extent, blocks) {
                Some(true) => break RawRead::Data(extent, buffer),
                Some(false) => break RawRead::Zeroes(extent),
                None => Box::pin(self.load_page(extent)).await?,
            }
        };
        finish(self, blocks, read)
    }

    /// Repeats a failed read without the blocks that hold no data. Zeroing a block does not write its sector, so a bad
    /// one would otherwise fail every read across it, and no repair could change that.
    async fn read_around_holes(
        &self,
        extent: PhysicalExtent,
        blocks: Blocks,
        buffer: &mut [u8],
        error: DiskError,
    ) -> Result<(), LaneError> {
        let error = self.read_failed(error).await;
        let has_data =
            Vec::from_iter(blocks.singles().map(|block| self.has_data(extent, block) != Some(false)));
        if !matches!(error, LaneError::Disk(_)) || !has_data.contains(&false) {
            return Err(error);
        }
        let mut offset = 0;
        for run in has_data.chunk_by(bool::eq) {
            if run[0] {
                let address = self.site.layout.extent_block(extent, blocks.first() + offset as u32);
                let (result, part) = self.disk.read(address, self.world.spare_buffer(run.len())).await;
                result.map_err(LaneError::Disk)?;
                buffer[offset * BLOCK_BYTES..][..part.len()].copy_from_slice(&part);
            }
            offset += run.len();
        }
        Ok(())
    }

    /// Reads the checksum page and the data in parallel (PROTOCOL S11).
    async fn read_cold(
        &self,
        extent: PhysicalExtent,
        address: u64,
        buffer: W::Buffer,
    ) -> Result<(Result<(), DiskError>, W::Buffer), LaneError> {
        if self.world.bug(Bug::SerializeColdRead) {
            self.load_page(extent).await?;
        }
        let (data, page) = join(self.disk.read(address, buffer), self.load_page(extent)).await;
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
        let (extent, mut buffer) = match read {
            RawRead::Unallocated => return Ok(ReadData::Zeroes),
            RawRead::Zeroes(extent) => {
                self.mark_verified(extent, blocks);
                return Ok(ReadData::Zeroes);
            }
            RawRead::Data(extent, buffer) => (extent, buffer),
        };
        let &ExtentInfo { id, suspect, .. } = self.tables.borrow().info(extent);
        let first = logical.unwrap_or(LogicalBlock { extent: id.index, block: blocks.first() });
        // A longer buffer would return its last blocks unverified.
        assert_eq!(
            buffer.len(),
            blocks.count() as usize * BLOCK_BYTES,
            "every block that is returned is verified"
        );
        let checksummer = Checksummer::accelerated::<W>(ExtentId { index: first.extent, ..id });
        let mut bad = Vec::new();
        let mut is_explained = suspect;
        let mut cache = self.cache.borrow_mut();
        let checksums = cache.get_all(extent, blocks).expect("read_with has loaded the checksums");
        for ((block, bytes), checksum) in
            (blocks.first()..).zip(buffer.chunks_exact_mut(BLOCK_BYTES)).zip(checksums)
        {
            if !checksum.has_data() {
                bytes.fill(0);
            } else if checksummer.checksum(first.block + block - blocks.first(), bytes) != checksum {
                bad.push(block);
                // A crash can explain unrecorded data, but not a lost checksum.
                is_explained &=
                    checksum != Checksum::LOST && !self.suspects.borrow().is_verified(extent, block);
            }
        }
        if !bad.is_empty() {
            return Err(LaneError::Mismatch { extent: id, blocks: bad, suspect: is_explained });
        }
        if suspect {
            self.mark_verified(extent, blocks);
        }
        Ok(ReadData::Buffer(buffer))
    }

    fn unwritten(&self, blocks: Blocks) -> Unverified<W::Buffer> {
        let mut buffer = self.world.spare_buffer(blocks.count() as usize);
        buffer.fill(0);
        Unverified { buffer, checksums: vec![Checksum::UNWRITTEN; blocks.count() as usize] }
    }

    fn unverified(&self, blocks: Blocks, read: RawRead<W::Buffer>) -> Option<Unverified<W::Buffer>> {
        let RawRead::Data(extent, mut buffer) = read else { return None };
        let mut cache = self.cache.borrow_mut();
        let checksums: Vec<_> =
            cache.get_all(extent, blocks).expect("read_with has loaded the checksums").collect();
        for (bytes, checksum) in buffer.chunks_exact_mut(BLOCK_BYTES).zip(&checksums) {
            if !checksum.has_data() {
                bytes.fill(0);
            }
        }
        Some(Unverified { buffer, checksums })
    }
}
