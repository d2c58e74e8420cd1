//! Disk I/O with retries, so that transient errors do not stop a lane.
//!
//! The kernel merges adjacent requests that are in flight together, so a first attempt can fail because of a bad block
//! that belongs to another request. Every later attempt therefore holds the disk's retry lock (PROTOCOL S36). It can
//! still be merged with a first attempt, but that request then has to wait for the lock. A block counts as bad only if
//! it fails [`ATTEMPTS_ALONE`] times while the lock is held without a break.

use std::cell::RefCell;
use std::time::Duration;

use ashlar_io::sync::FifoMutexGuard;
use ashlar_io::{BLOCK_BYTES, Disk, DiskError, World};
use futures_util::future::join_all;

use super::types::DataOf;

/// Delay before each retry. The total is well below the 5 s allowed for detecting a dead device.
const BACKOFFS: [Duration; 3] =
    [Duration::from_millis(10), Duration::from_millis(100), Duration::from_millis(500)];

/// The first of them may be merged with another request's first attempt.
const ATTEMPTS_ALONE: usize = 2;

/// Waits until no other retry is in flight. The holder must wait for nothing but the disk.
async fn lock(disk: &impl Disk) -> Option<FifoMutexGuard<'_>> {
    Some(disk.retry_lock()?.lock().await)
}

/// Reads into `buffer`, so that an error is due to these blocks or to the whole device.
pub(super) async fn read_alone<D: Disk>(
    disk: &D,
    block: u64,
    buffer: D::Buffer,
) -> (Result<(), DiskError>, D::Buffer) {
    let _guard = lock(disk).await;
    let (mut result, mut buffer) = disk.read(block, buffer).await;
    for _ in 1..ATTEMPTS_ALONE {
        if result.is_err() {
            (result, buffer) = disk.read(block, buffer).await;
        }
    }
    (result, buffer)
}

/// Like [`read_alone`], for a write.
pub(super) async fn write_alone<W: World>(
    disk: &W::Disk,
    block: u64,
    data: &DataOf<W>,
) -> Result<(), DiskError> {
    let _guard = lock(disk).await;
    let mut result = disk.write(block, data.clone()).await;
    for _ in 1..ATTEMPTS_ALONE {
        if result.is_err() {
            result = disk.write(block, data.clone()).await;
        }
    }
    result
}

/// Calls `transfer`, which reads or writes one block, for each of `addresses`. Returns those that fail, in order.
pub(super) async fn find_bad_blocks(
    disk: &impl Disk,
    mut addresses: Vec<u64>,
    transfer: impl AsyncFn(u64) -> Result<(), DiskError>,
) -> Vec<u64> {
    let _guard = lock(disk).await;
    let attempt = async |address| transfer(address).await.is_err().then_some(address);
    for _ in 0..ATTEMPTS_ALONE {
        // Even blocks are not adjacent, and neither are odd ones. One at a time would take too long on a slow device.
        let (even, odd): (Vec<u64>, Vec<u64>) =
            addresses.drain(..).partition(|address| address.is_multiple_of(2));
        for half in [even, odd] {
            addresses.extend(join_all(half.into_iter().map(&attempt)).await.into_iter().flatten());
        }
    }
    addresses.sort_unstable();
    addresses
}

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
        let _guard = lock(disk).await;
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
/// Fails if neither all of the blocks nor any superblock can be read, which indicates a device failure.
pub(super) async fn read_lossy<W: World>(
    world: &W,
    disk: &W::Disk,
    first: u64,
    buffer: W::Buffer,
) -> Result<(W::Buffer, Vec<u64>), DiskError> {
    match read(world, disk, first, buffer).await {
        (Ok(()), buffer) => Ok((buffer, Vec::new())),
        (Err(error), buffer) => Box::pin(read_singly(world, disk, first, buffer, error)).await,
    }
}

/// Continues [`read_lossy`] after the read of all blocks has failed with `error`.
async fn read_singly<W: World>(
    world: &W,
    disk: &W::Disk,
    first: u64,
    mut buffer: W::Buffer,
    error: DiskError,
) -> Result<(W::Buffer, Vec<u64>), DiskError> {
    let addresses = Vec::from_iter(first..first + (buffer.len() / BLOCK_BYTES) as u64);
    buffer.fill(0);
    let buffer = RefCell::new(buffer);
    let read_one = async |address: u64| {
        let (result, single) = disk.read(address, world.spare_buffer(1)).await;
        result?;
        let offset = (address - first) as usize * BLOCK_BYTES;
        buffer.borrow_mut()[offset..offset + BLOCK_BYTES].copy_from_slice(&single);
        Ok(())
    };
    let mut unreadable = find_bad_blocks(disk, addresses, &read_one).await;
    for backoff in BACKOFFS {
        if !unreadable.is_empty() {
            world.sleep(backoff).await;
            unreadable = find_bad_blocks(disk, unreadable, &read_one).await;
        }
    }
    if !unreadable.is_empty() {
        // Giving up a block is final, so the error must outlast a read that shows that the device works.
        probe(world, disk).await.map_err(|_| error.clone())?;
        unreadable = find_bad_blocks(disk, unreadable, &read_one).await;
    }
    if let Some(first) = unreadable.first() {
        tracing::warn!(%error, first, blocks = unreadable.len(), "skipping unreadable metadata blocks");
    }
    Ok((buffer.into_inner(), unreadable))
}

/// Fails unless some block at either end of the disk, where the superblocks are, is readable.
pub(super) async fn probe<W: World>(world: &W, disk: &W::Disk) -> Result<(), DiskError> {
    let mut result = Ok(());
    let end = disk.geometry().blocks;
    for address in [0, 1, end.saturating_sub(2), end.saturating_sub(1)] {
        (result, _) = read_alone(disk, address, world.spare_buffer(1)).await;
        if result.is_ok() {
            break;
        }
    }
    result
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
        let _guard = lock(disk).await;
        let (result, returned) = disk.read(block, buffer).await;
        buffer = returned;
        match result {
            Ok(()) => return (Ok(()), buffer),
            Err(next_error) => error = next_error,
        }
    }
    (Err(error), buffer)
}
