//! Reads and writes of any length, off the hot path.

use ashlar_io::{BLOCK_BYTES, Buffer, Disk, DiskError, World};

use crate::format::BadBlock;
use crate::lane::{copies, retry};

/// A disk paired with the [`World`] that supplies its buffers.
#[derive(Debug)]
pub(super) struct BlockIo<'a, W: World> {
    pub(super) world: &'a W,
    pub(super) disk: &'a W::Disk,
}

impl<W: World> Clone for BlockIo<'_, W> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<W: World> Copy for BlockIo<'_, W> {}

impl<'a, W: World> BlockIo<'a, W> {
    pub(super) fn new(world: &'a W, disk: &'a W::Disk) -> Self {
        Self { world, disk }
    }

    /// Returns the disk size in blocks.
    pub(super) fn count(&self) -> u64 {
        self.disk.geometry().blocks
    }

    pub(super) async fn read_one(&self, block: u64) -> Result<W::Buffer, DiskError> {
        self.read_chunk(block, 1).await
    }

    /// Reads up to [`World::MAX_BUFFER_BLOCKS`] blocks.
    pub(super) async fn read_chunk(&self, first: u64, blocks: usize) -> Result<W::Buffer, DiskError> {
        let buffer = self.world.spare_buffer(blocks);
        let (result, buffer) = retry::read(self.world, self.disk, first, buffer).await;
        result.map(|()| buffer)
    }

    /// Reads any number of blocks.
    pub(super) async fn read(&self, first: u64, blocks: u64) -> Result<Vec<u8>, DiskError> {
        let mut bytes = Vec::new();
        for (first, blocks) in chunks::<W>(first, blocks) {
            let buffer = self.read_chunk(first, blocks).await?;
            bytes.extend_from_slice(&buffer[..blocks * BLOCK_BYTES]);
        }
        Ok(bytes)
    }

    /// Reads one copy of a structure. The outer error means that the device has failed.
    pub(super) async fn read_metadata(
        &self,
        first: u64,
        blocks: u64,
    ) -> Result<Result<Vec<u8>, BadBlock>, DiskError> {
        copies::read_blocks(self.world, self.disk, first, blocks).await
    }

    /// Writes whole blocks.
    pub(super) async fn write(&self, first: u64, bytes: &[u8]) -> Result<(), DiskError> {
        debug_assert!(
            bytes.len().is_multiple_of(BLOCK_BYTES),
            "write length must be a multiple of the block size"
        );
        let ranges = chunks::<W>(first, (bytes.len() / BLOCK_BYTES) as u64);
        for ((first, blocks), bytes) in ranges.zip(bytes.chunks(W::MAX_BUFFER_BLOCKS * BLOCK_BYTES)) {
            let mut buffer = self.world.spare_buffer(blocks);
            buffer[..bytes.len()].copy_from_slice(bytes);
            self.disk.write(first, buffer.freeze()).await?;
        }
        Ok(())
    }

    /// Makes completed writes durable.
    pub(super) async fn flush(&self) -> Result<(), DiskError> {
        self.disk.flush().await
    }
}

/// Splits a block range into chunks that each fit in one buffer.
pub(super) fn chunks<W: World>(first: u64, blocks: u64) -> impl Iterator<Item = (u64, usize)> {
    let max_blocks = W::MAX_BUFFER_BLOCKS as u64;
    (0..blocks.div_ceil(max_blocks)).map(move |index| {
        let offset = index * max_blocks;
        (first + offset, (blocks - offset).min(max_blocks) as usize)
    })
}
