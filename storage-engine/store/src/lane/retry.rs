//! Disk I/O with retries, so that transient errors do not stop a lane.

use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, Disk, DiskError, World};
use futures_util::future::join_all;

use super::types::DataOf;

/// Delay before each retry. The total is well below the 5 s allowed for detecting a dead device.
const BACKOFFS: [Duration; 3] =
    [Duration::from_millis(10), Duration::from_millis(100), Duration::from_millis(500)];

/// Writes `data`, retrying on error.
pub(super) async fn write<W: World>(
    world: &W,
    disk: &W::Disk,
    block: u64,
    data: &DataOf<W>,
) -> Result<(), DiskError> {
    match disk.write(block, data.clone()).await {
        Ok(()) => Ok(()),
        // Box the slow path to keep the future small.
        Err(error) => Box::pin(retry_write::<W>(world, disk, block, data, error)).await,
    }
}

/// Retries a write whose first attempt failed with `error`.
pub(super) async fn retry_write<W: World>(
    world: &W,
    disk: &W::Disk,
    block: u64,
    data: &DataOf<W>,
    mut error: DiskError,
) -> Result<(), DiskError> {
    for backoff in BACKOFFS {
        tracing::debug!(%error, "retrying failed write");
        world.sleep(backoff).await;
        match disk.write(block, data.clone()).await {
            Ok(()) => return Ok(()),
            Err(next_error) => error = next_error,
        }
    }
    Err(error)
}

/// Reads metadata blocks, tolerating bad sectors. Unreadable blocks are zero-filled, which never decodes as valid
/// metadata, and their addresses are returned.
///
/// # Errors
/// Fails if neither any of the blocks nor a superblock can be read, which indicates a device failure.
pub(super) async fn read_lossy<W: World>(
    world: &W,
    disk: &W::Disk,
    first: u64,
    buffer: W::Buffer,
) -> Result<(W::Buffer, Vec<u64>), DiskError> {
    let (result, mut buffer) = read(world, disk, first, buffer).await;
    let Err(error) = result else { return Ok((buffer, Vec::new())) };
    let read_one = |block| read(world, disk, block, world.spare_buffer(1));
    let addresses = first..first + (buffer.len() / BLOCK_BYTES) as u64;
    let mut singles = join_all(addresses.clone().map(read_one)).await;
    if singles.iter().all(|(result, _)| result.is_err()) {
        let superblocks = join_all([0, disk.geometry().blocks.saturating_sub(1)].map(read_one)).await;
        if superblocks.iter().all(|(result, _)| result.is_err()) {
            return Err(error);
        }
        // Giving up a block is final, so the error must outlast a read that shows that the device works.
        singles = join_all(addresses.clone().map(read_one)).await;
    }
    let mut unreadable = Vec::new();
    for ((address, bytes), (result, single)) in
        addresses.zip(buffer.chunks_exact_mut(BLOCK_BYTES)).zip(singles)
    {
        if result.is_ok() {
            bytes.copy_from_slice(&single);
        } else {
            bytes.fill(0);
            unreadable.push(address);
        }
    }
    if let Some(first) = unreadable.first() {
        tracing::warn!(%error, first, blocks = unreadable.len(), "skipping unreadable metadata blocks");
    }
    Ok((buffer, unreadable))
}

/// Reads into `buffer`, retrying on error.
pub(crate) async fn read<W: World>(
    world: &W,
    disk: &W::Disk,
    block: u64,
    buffer: W::Buffer,
) -> (Result<(), DiskError>, W::Buffer) {
    match disk.read(block, buffer).await {
        (Ok(()), buffer) => (Ok(()), buffer),
        (Err(error), buffer) => Box::pin(retry_read(world, disk, block, buffer, error)).await,
    }
}

async fn retry_read<W: World>(
    world: &W,
    disk: &W::Disk,
    block: u64,
    mut buffer: W::Buffer,
    mut error: DiskError,
) -> (Result<(), DiskError>, W::Buffer) {
    for backoff in BACKOFFS {
        tracing::debug!(%error, "retrying failed read");
        world.sleep(backoff).await;
        let (result, returned) = disk.read(block, buffer).await;
        buffer = returned;
        match result {
            Ok(()) => return (Ok(()), buffer),
            Err(next_error) => error = next_error,
        }
    }
    (Err(error), buffer)
}
