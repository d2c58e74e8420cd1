//! Extends a device after its disk was enlarged, and rewrites superblock copies (PROTOCOL S4).

use ashlar_io::{BLOCK_BYTES, Bug, Disk, DiskError, World};

use super::block_io::BlockIo;
use super::format::{write_copies, write_copy};
use crate::format::{Layout, LayoutError, Superblock};

/// Error from growing a device.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GrowError {
    /// The disk is smaller than the formatted size.
    #[error(transparent)]
    Layout(#[from] LayoutError),
    /// The backing storage is full. The device is unchanged.
    #[error(transparent)]
    Full(#[from] ashlar_io::DiskFull),
    /// Disk I/O failed.
    #[error("failed to write superblock: {0}")]
    Disk(#[from] DiskError),
}

/// Extends a device to fill its disk by adding slabs and moving the back superblock copies to the new end. Lanes may be
/// open, but must not use the new slabs before this has succeeded, because those may overlap the old copies.
///
/// A crash at any point leaves a valid device of the old or the new size.
///
/// # Errors
/// See [`GrowError`]. After a failed write the device may have either size.
pub async fn grow<W: World>(
    world: &W,
    disk: &W::Disk,
    superblock: &Superblock,
) -> Result<Superblock, GrowError> {
    let blocks = BlockIo::new(world, disk);
    let layout = superblock.layout.grown(disk.geometry().blocks)?;
    if layout == superblock.layout {
        return Ok(superblock.clone());
    }
    let [.., first, last] = layout.superblocks();
    disk.reserve(first..last + 1).await?;
    // Write two generations so that both pairs of copies record the new size.
    let next = |step| Superblock {
        generation: superblock.generation.saturating_add(step),
        layout,
        ..superblock.clone()
    };
    let first = next(1);
    let second = next(2);
    let mut ends = [2, 0];
    if world.bug(Bug::GrowFrontFirst) {
        ends.reverse();
    }
    for end in ends {
        for grown in [&first, &second] {
            write_copy(&blocks, grown, end + grown.copies()[0]).await?;
            // One front copy of the old size stays until the other is durable.
            blocks.flush().await?;
        }
    }
    let kept = layout.superblocks();
    for old in superblock.layout.superblocks().into_iter().filter(|old| !kept.contains(old)) {
        blocks.write(old, &[0; BLOCK_BYTES]).await?;
    }
    blocks.flush().await?;
    Ok(second)
}

/// Returns whether the superblock copy at `address`, on which [`restore`] has failed, is a bad block. It is not if the
/// error was transient, or if the whole device refuses writes.
pub async fn is_copy_unwritable<W: World>(world: &W, disk: &W::Disk, layout: &Layout, address: u64) -> bool {
    let blocks = BlockIo::new(world, disk);
    // The copy keeps its contents. An unreadable one has none to lose.
    let contents = blocks.read(address, 1).await.unwrap_or_else(|_| vec![0; BLOCK_BYTES]);
    blocks.is_unwritable(layout, address, &contents).await
}

/// Rewrites all superblock copies after corruption or an interrupted grow.
///
/// # Errors
/// Fails on an I/O error.
pub async fn restore<W: World>(
    world: &W,
    disk: &W::Disk,
    superblock: &Superblock,
) -> Result<Superblock, DiskError> {
    let blocks = BlockIo::new(world, disk);
    let mut superblock = superblock.clone();
    for _ in 0..2 {
        superblock.generation = superblock.generation.saturating_add(1);
        write_copies(&blocks, &superblock).await?;
    }
    Ok(superblock)
}
