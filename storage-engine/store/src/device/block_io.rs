//! Reads and writes of any length, off the hot path.

use ashlar_io::{BLOCK_BYTES, Buffer, Disk, DiskError, DiskErrorKind, World};

use crate::format::{BadBlock, Layout};
use crate::lane::{copies, retry};

/// How often a block must fail right after a control write has succeeded. The verdict has the device drained, so a
/// burst of transient errors must not be enough.
const CONFIRMATIONS: usize = 4;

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

    /// Repeats a write that has failed, and returns whether its blocks are to blame. They are not if the device refuses
    /// a control write as well, or is only full (PROTOCOL S34).
    pub(super) async fn is_unwritable(&self, layout: &Layout, first: u64, bytes: &[u8]) -> bool {
        for _ in 0..CONFIRMATIONS {
            if self.write(layout.scratch_block(), &[0; BLOCK_BYTES]).await.is_err() {
                return false;
            }
            match self.write(first, bytes).await {
                Err(error) if error.kind != DiskErrorKind::NoSpace => {}
                Ok(()) | Err(_) => return false,
            }
        }
        true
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
