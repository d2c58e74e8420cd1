//! Read path of a lane. Every block is verified against its checksum before it is returned (design D4).

use std::cell::RefCell;

use ashlar_io::{BLOCK_BYTES, Bug, Disk, World};
use futures_util::future::join;

use super::checksum_cache::PageChecksums;
use super::tables::Tables;
use super::types::{BufferSource, LaneError, ReadData};
use super::{Inner, Lane};
use crate::checksum::{Checksum, Checksummer};
use crate::format::Extent;
use crate::format::checksum_page::PAGE_CHECKSUMS;
use crate::ids::{Blocks, ExtentId};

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
    pub async fn read_into(
        &self,
        id: ExtentId,
        blocks: Blocks,
        source: BufferSource<W::Buffer>,
    ) -> Result<ReadData<W::Buffer>, LaneError> {
        let raw = self.0.read_raw(id, blocks, source).await?;
        let Some(extent) = self.0.tables.borrow().find(id) else { return Ok(ReadData::Zeroes) };
        let Some(Unverified { buffer, checksums }) = raw else {
            // Zero blocks have nothing to verify.
            self.0.mark_verified(extent, blocks);
            return Ok(ReadData::Zeroes);
        };
        let checksummer = Checksummer::new(id);
        let bad: Vec<u32> = (blocks.first()..)
            .zip(buffer.chunks_exact(BLOCK_BYTES))
            .zip(&checksums)
            .filter(|((block, bytes), checksum)| {
                checksum.has_data() && checksummer.checksum(*block, bytes) != **checksum
            })
            .map(|((block, _), _)| block)
            .collect();
        let suspect = self.0.tables.borrow().info(extent).suspect;
        if bad.is_empty() {
            if suspect {
                self.0.mark_verified(extent, blocks);
            }
            return Ok(ReadData::Buffer(buffer));
        }
        // A crash can explain unrecorded data, but not a lost checksum.
        let suspects = self.0.suspects.borrow();
        let checksum_of = |block: u32| checksums.get((block - blocks.first()) as usize).copied();
        let explained =
            |block: &u32| suspects.contains(extent, *block) && checksum_of(*block) != Some(Checksum::LOST);
        let suspect = suspect && bad.iter().all(explained);
        Err(LaneError::Mismatch { extent: id, blocks: bad, suspect })
    }

    /// Reads blocks and their expected checksums without verifying them, for arbitration between replicas (PROTOCOL S2)
    /// or diagnostics. Returns `None` if the whole range reads as zeroes.
    ///
    /// # Errors
    /// Fails on an I/O error or if the lane has stopped.
    pub async fn read_unverified(
        &self,
        id: ExtentId,
        blocks: Blocks,
    ) -> Result<Option<Unverified<W::Buffer>>, LaneError> {
        self.0.read_raw(id, blocks, BufferSource::Spare).await
    }

    /// Returns all checksums of an extent. For an unallocated extent they are all [`Checksum::UNWRITTEN`].
    ///
    /// # Errors
    /// Fails if the device has failed.
    pub async fn checksums(&self, id: ExtentId) -> Result<PageChecksums, LaneError> {
        let inner = &self.0;
        loop {
            inner.journal.check()?;
            let Some(extent) = inner.tables.borrow().find(id) else {
                return Ok(Box::new([Checksum::UNWRITTEN; PAGE_CHECKSUMS]));
            };
            if let Some((checksums, _)) = inner.cache.borrow().image(extent) {
                return Ok(checksums);
            }
            let _guard = inner.io_guard(extent);
            inner.load_page(extent).await?;
        }
    }

    /// Returns the extents that still have suspect blocks, for the verification scan (PROTOCOL S2).
    pub fn suspects(&self) -> Vec<ExtentId> {
        let tables = self.0.tables.borrow();
        let suspects = self.0.suspects.borrow();
        suspects.extents().into_iter().map(|extent| tables.info(extent).id).collect()
    }
}

/// Counts an I/O as in flight until dropped, which prevents reuse of the extent (PROTOCOL S7). Cancel-safe.
struct IoGuard<'a>(&'a RefCell<Tables>, Extent);

impl Drop for IoGuard<'_> {
    fn drop(&mut self) {
        self.0.borrow_mut().end_io(self.1);
    }
}

impl<W: World> Inner<W> {
    fn io_guard(&self, extent: Extent) -> IoGuard<'_> {
        self.tables.borrow_mut().begin_io(extent);
        IoGuard(&self.tables, extent)
    }

    /// Reads blocks and returns them with their checksums as of read completion (PROTOCOL S8).
    async fn read_raw(
        &self,
        id: ExtentId,
        blocks: Blocks,
        source: BufferSource<W::Buffer>,
    ) -> Result<Option<Unverified<W::Buffer>>, LaneError> {
        self.journal.check()?;
        let Some(extent) = self.tables.borrow().find(id) else { return Ok(None) };
        let mut checksums = Vec::with_capacity(blocks.count() as usize);
        let cached = self.cache.borrow_mut().get_all(extent, blocks, &mut checksums);
        if cached && !checksums.iter().any(|checksum| checksum.has_data()) {
            return Ok(None);
        }
        let guard = self.io_guard(extent);
        let mut buffer = self.read_pinned((extent, blocks), source, cached, &mut checksums).await?;
        drop(guard);
        // The extent may have been freed during the read. The shard detects the concurrent change.
        if self.tables.borrow().find(id) != Some(extent)
            || !checksums.iter().any(|checksum| checksum.has_data())
        {
            return Ok(None);
        }
        for (bytes, checksum) in buffer.chunks_exact_mut(BLOCK_BYTES).zip(&checksums) {
            if !checksum.has_data() {
                bytes.fill(0);
            }
        }
        Ok(Some(Unverified { buffer, checksums }))
    }

    async fn read_pinned(
        &self,
        (extent, blocks): (Extent, Blocks),
        source: BufferSource<W::Buffer>,
        cached: bool,
        checksums: &mut Vec<Checksum>,
    ) -> Result<W::Buffer, LaneError> {
        let address = self.site.layout.extent_block(extent, blocks.first());
        let count = blocks.count() as usize;
        let buffer = match source {
            BufferSource::Pool => self.world.buffer(count).await,
            BufferSource::Spare => self.world.spare_buffer(count),
            BufferSource::Provided(buffer) => buffer,
        };
        let data = self.disk.read(address, buffer);
        let (result, buffer) = if cached {
            data.await
        } else if self.world.bug(Bug::SerializeColdRead) {
            self.load_page(extent).await?;
            data.await
        } else {
            // PROTOCOL S11: read the checksum page and the data in parallel.
            let (data, page) = join(data, self.load_page(extent)).await;
            page?;
            data
        };
        if let Err(error) = result {
            return Err(self.read_failed(error).await);
        }
        while !self.cache.borrow_mut().get_all(extent, blocks, checksums) {
            self.load_page(extent).await?;
        }
        Ok(buffer)
    }
}
