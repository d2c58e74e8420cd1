//! Requests that read and change the blocks of a volume without layers.

use ashlar_io::World;

use super::Lane;
use crate::format::shard::ShardSlot;
use crate::ids::{Blocks, ExtentId, Version};
use crate::lane::checksum_cache::PageChecksums;
use crate::lane::read::Unverified;
use crate::lane::types::{BufferSource, Change, DataOf, LaneError, ReadData, Write};

impl<W: World> Lane<W> {
    /// Writes blocks and journals their checksums. Completes when the device has the data, the record and all earlier
    /// journal blocks (PROTOCOL S1, S5). With a volatile cache, durability also requires [`Lane::flush`].
    ///
    /// # Errors
    /// Fails if the device is full, the write fails or the lane has stopped.
    #[inline]
    pub fn write(&self, write: &Write<'_, DataOf<W>>) -> impl Future<Output = Result<(), LaneError>> {
        self.0.writer.write(write)
    }

    /// Marks blocks as zero without writing them. Completes when the record is written.
    ///
    /// # Errors
    /// Fails if the lane is read-only or has stopped.
    pub async fn zero(&self, change: Change, blocks: Blocks) -> Result<(), LaneError> {
        self.0.base.device.check_writable()?;
        self.0.writer.zero(change, blocks).await
    }

    /// Frees an extent, which then reads as zeroes. Completes when the record is written. The space is reusable once
    /// the record is durable and no I/O is in flight on the extent (PROTOCOL S7).
    ///
    /// # Errors
    /// Fails if the lane is read-only or has stopped.
    pub async fn free(&self, change: Change) -> Result<(), LaneError> {
        self.0.base.device.check_writable()?;
        self.0.writer.free(change).await
    }

    /// Journals a placeholder for an assigned but unused sequence number (PROTOCOL S3).
    ///
    /// # Errors
    /// Fails if the lane is read-only or has stopped.
    pub async fn empty(&self, shard: ShardSlot, version: Version) -> Result<(), LaneError> {
        self.0.base.device.check_writable()?;
        self.0.writer.empty(shard, version).await
    }

    /// Reads and verifies blocks.
    ///
    /// # Errors
    /// Fails on a checksum mismatch or an I/O error.
    #[inline]
    pub fn read(
        &self,
        id: ExtentId,
        blocks: Blocks,
    ) -> impl Future<Output = Result<ReadData<W::Buffer>, LaneError>> {
        self.0.reader.read(id, blocks)
    }

    /// Like [`Lane::read`], with an explicit buffer source.
    ///
    /// # Errors
    /// Fails on a checksum mismatch or an I/O error.
    #[inline]
    pub fn read_into(
        &self,
        id: ExtentId,
        blocks: Blocks,
        source: BufferSource<W::Buffer>,
    ) -> impl Future<Output = Result<ReadData<W::Buffer>, LaneError>> {
        self.0.reader.read_into(id, blocks, source)
    }

    /// Reads blocks and their expected checksums without verifying them, for repair (PROTOCOL R27) or
    /// diagnostics. Returns `None` if the whole range reads as zeroes. An uncertain block has its last known
    /// contents and [`Checksum::LOST`] (S22).
    ///
    /// # Errors
    /// Fails on an I/O error or if the lane has stopped.
    ///
    /// [`Checksum::LOST`]: crate::checksum::Checksum::LOST
    pub fn read_unverified(
        &self,
        id: ExtentId,
        blocks: Blocks,
    ) -> impl Future<Output = Result<Option<Unverified<W::Buffer>>, LaneError>> {
        self.0.reader.read_unverified(id, blocks)
    }

    /// Returns all checksums of an extent. For an unallocated extent they are all [`Checksum::UNWRITTEN`].
    ///
    /// # Errors
    /// Fails if the device has failed.
    ///
    /// [`Checksum::UNWRITTEN`]: crate::checksum::Checksum::UNWRITTEN
    pub fn checksums(&self, id: ExtentId) -> impl Future<Output = Result<PageChecksums, LaneError>> {
        self.0.reader.checksums(id)
    }
}
