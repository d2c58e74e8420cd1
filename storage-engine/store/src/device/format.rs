//! Formats a disk as an Ashlar device.
//!
//! Formatting is crash-safe: it leaves either a complete device or a disk without a superblock, which can be formatted
//! again without `--force`. Existing signatures are wiped and flushed first, then the initial metadata is written, and
//! the superblock last. All superblock fields lie in the first sector of a previously zeroed block, so that write is
//! atomic even on a disk that tears blocks.

use std::collections::BTreeSet;

use ashlar_io::{BLOCK_BYTES, DiskError, NodeId, PoolId, Tearing, World};

use super::block_io::BlockIo;
use super::signature::{self, Signature};
use crate::format::catalog::CatalogTooLarge;
use crate::format::root::RootTooLarge;
use crate::format::{CatalogImage, DeviceId, Label, Layout, LayoutError, Root, Superblock};

/// Size of each discard (16 GiB).
const DISCARD_BLOCKS: u64 = 1 << 22;

/// Policy for a disk that already contains data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExistingData {
    /// Fail without modifying the disk if it has a superblock. The caller checks for the data of other programs.
    Refuse,
    /// Destroy the existing data.
    Overwrite {
        /// The byte offsets of other programs' signatures, which are erased so that none of them takes the disk.
        signatures: Vec<u64>,
    },
}

/// Policy for a disk without atomic 4 KiB writes (PROTOCOL S2).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TornBlocks {
    /// Log every overwrite unless writes are known to be atomic.
    Detect,
    /// Log every overwrite in any case, so that recovery can restore torn blocks.
    Assume,
}

/// Parameters for formatting a device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FormatOptions {
    /// A new id, never used before.
    pub device: DeviceId,
    pub node: NodeId,
    pub pool: PoolId,
    /// Number of lanes, 1 to 16. Usually [`Layout::default_lanes`].
    pub lanes: u32,
    /// Human-readable label.
    pub label: Label,
    /// Current Unix time in seconds.
    pub formatted_at: u64,
    /// Policy if the disk lacks atomic 4 KiB writes.
    pub torn: TornBlocks,
    /// Policy if the disk already contains data.
    pub existing: ExistingData,
}

/// Error from formatting a disk.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FormatError {
    /// The disk has a superblock.
    #[error("disk is not empty: found {0}; use --force to overwrite it")]
    NotEmpty(Signature),
    /// The disk size or lane count is unsupported.
    #[error(transparent)]
    Layout(#[from] LayoutError),
    /// A lane root exceeds its slot.
    #[error(transparent)]
    Root(#[from] RootTooLarge),
    /// The file system backing a sparse file is full.
    #[error(transparent)]
    Full(#[from] ashlar_io::DiskFull),
    /// The catalog exceeds its slot.
    #[error(transparent)]
    Catalog(#[from] CatalogTooLarge),
    /// Disk I/O failed.
    #[error("failed to {operation}: {cause}")]
    Disk {
        /// The step that failed.
        operation: &'static str,
        /// The underlying I/O error.
        #[source]
        cause: DiskError,
    },
}

fn disk_error(operation: &'static str) -> impl Fn(DiskError) -> FormatError {
    move |cause| FormatError::Disk { operation, cause }
}

/// Formats a disk and returns its superblock.
///
/// # Errors
/// The disk is unmodified if it is rejected for existing data or an unsupported layout. After any
/// other error it may have no superblock.
pub async fn format<W: World>(
    world: &W,
    disk: &W::Disk,
    options: &FormatOptions,
) -> Result<Superblock, FormatError> {
    let blocks = BlockIo::new(world, disk);
    let geometry = ashlar_io::Disk::geometry(disk);
    let may_tear = geometry.tearing != Tearing::Atomic;
    let layout = Layout::plan_for(geometry, options.lanes)?;
    let found = signature::find(world, disk).await.map_err(disk_error("scan for existing signatures"))?;
    let mut wiped = BTreeSet::from_iter(found.keys().copied().chain(layout.superblocks()));
    match (&options.existing, found.values().min()) {
        (ExistingData::Refuse, Some(signature)) => return Err(FormatError::NotEmpty(*signature)),
        (ExistingData::Refuse, None) => {}
        (ExistingData::Overwrite { signatures }, _) => {
            let signature_blocks = signatures.iter().map(|offset| offset / BLOCK_BYTES as u64);
            wiped.extend(signature_blocks.filter(|block| *block < blocks.count()));
        }
    }
    let mut superblock = Superblock {
        generation: 1,
        device: options.device,
        node: options.node,
        pool: options.pool,
        layout,
        formatted_at: options.formatted_at,
        non_atomic_writes: may_tear || options.torn == TornBlocks::Assume,
        label: options.label.clone(),
    };
    for area in layout.fixed_areas() {
        // Preallocate the fixed metadata areas so that writing them never runs out of space.
        ashlar_io::Disk::reserve(disk, area).await?;
    }
    wipe(&blocks, wiped).await.map_err(disk_error("wipe existing signatures"))?;
    discard_slabs(disk, &layout).await;
    write_contents(&blocks, &superblock).await?;
    let operation = "write superblock";
    write_copies(&blocks, &superblock).await.map_err(disk_error(operation))?;
    superblock.generation += 1;
    write_copies(&blocks, &superblock).await.map_err(disk_error(operation))?;
    Ok(superblock)
}

/// Zeroes blocks from back to front, so a previous Ashlar device remains valid until its last superblock is wiped.
async fn wipe<W: World>(blocks: &BlockIo<'_, W>, wiped: BTreeSet<u64>) -> Result<(), DiskError> {
    for block in wiped.into_iter().rev() {
        blocks.write(block, &[0; BLOCK_BYTES]).await?;
    }
    blocks.flush().await
}

/// Tells the drive that the earlier contents of the slabs are not needed. That is only a hint, so errors are ignored.
async fn discard_slabs(disk: &impl ashlar_io::Disk, layout: &Layout) {
    let [front, back] = layout.fixed_areas();
    for first in (front.end..back.start).step_by(DISCARD_BLOCKS as usize) {
        if !disk.geometry().discard
            || disk.discard(first..back.start.min(first + DISCARD_BLOCKS)).await.is_err()
        {
            return;
        }
    }
}

/// Writes the metadata that must exist before the superblock: empty lane roots and an empty catalog. Other areas need
/// no initialization because leftover blocks do not carry the new device ID.
async fn write_contents<W: World>(
    blocks: &BlockIo<'_, W>,
    superblock: &Superblock,
) -> Result<(), FormatError> {
    let layout = &superblock.layout;
    let device = superblock.device;
    for lane in 0..layout.lanes() {
        let image = Root::empty(lane).encode(layout, device)?;
        for address in layout.copies(image.slot.first) {
            blocks.write(address, &image.first).await.map_err(disk_error("write lane root"))?;
        }
    }
    let image = CatalogImage::new(layout, device, 1, &[])?;
    for address in layout.copies(image.slot.first) {
        blocks.write(address, &image.first).await.map_err(disk_error("write catalog"))?;
    }
    blocks.flush().await.map_err(disk_error("flush metadata"))
}

/// Writes the two copies that hold the superblock's generation, and makes them durable.
pub(super) async fn write_copies<W: World>(
    blocks: &BlockIo<'_, W>,
    superblock: &Superblock,
) -> Result<(), DiskError> {
    for copy in superblock.copies() {
        write_copy(blocks, superblock, copy).await?;
    }
    blocks.flush().await
}

/// Writes one copy.
pub(super) async fn write_copy<W: World>(
    blocks: &BlockIo<'_, W>,
    superblock: &Superblock,
    copy: usize,
) -> Result<(), DiskError> {
    let address = superblock.layout.superblocks()[copy];
    let mut block = vec![0; BLOCK_BYTES];
    superblock.encode(&mut block, address);
    blocks.write(address, &block).await
}
