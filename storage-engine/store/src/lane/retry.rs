//! Disk I/O with retries, so that transient errors do not stop a lane.

use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, Disk, DiskError, World};

use futures_util::future::join_all;

use super::DataOf;
use crate::format::BadBlock;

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
/// metadata. The returned flag is true if all blocks were read.
///
/// # Errors
/// Fails if every block of a multi-block read is unreadable, which indicates a device failure.
pub(super) async fn read_lossy<W: World>(
    world: &W,
    disk: &W::Disk,
    first: u64,
    buffer: W::Buffer,
) -> Result<(W::Buffer, bool), DiskError> {
    let (result, mut buffer) = read(world, disk, first, buffer).await;
    let Err(error) = result else { return Ok((buffer, true)) };
    let count = buffer.len() / BLOCK_BYTES;
    let single_reads = (first..).take(count).map(|block| read(world, disk, block, world.spare_buffer(1)));
    let mut readable = 0;
    for (bytes, (result, single)) in buffer.chunks_exact_mut(BLOCK_BYTES).zip(join_all(single_reads).await) {
        match result {
            Ok(()) => {
                bytes.copy_from_slice(&single);
                readable += 1;
            }
            Err(error) => {
                tracing::warn!(%error, "skipping unreadable metadata block");
                bytes.fill(0);
            }
        }
    }
    if readable == 0 && count > 1 { Err(error) } else { Ok((buffer, readable == count)) }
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
        match disk.read(block, buffer).await {
            (Ok(()), returned) => return (Ok(()), returned),
            (Err(next_error), returned) => (error, buffer) = (next_error, returned),
        }
    }
    (Err(error), buffer)
}

/// Combines the results for two slots, treating a single unreadable slot as corrupt.
///
/// # Errors
/// Fails if both slots are unreadable.
pub(crate) fn either_slot<T>(
    even: Result<Result<T, BadBlock>, DiskError>,
    odd: Result<Result<T, BadBlock>, DiskError>,
) -> Result<[Result<T, BadBlock>; 2], DiskError> {
    match (even, odd) {
        (Err(error), Err(_)) => Err(error),
        (even, odd) => Ok([even, odd].map(|slot| slot.unwrap_or(Err(BadBlock::Unreadable)))),
    }
}
