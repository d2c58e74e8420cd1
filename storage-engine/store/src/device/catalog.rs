//! Reads and writes the catalog: replication metadata stored on each device (PROTOCOL R4, R10).

use ashlar_io::{DiskError, World};

use super::block_io::BlockIo;
use crate::format::catalog::CatalogTooLarge;
use crate::format::{BadBlock, CatalogHeader, CatalogImage, Slot, Superblock};
use crate::lane::retry;

/// Replication metadata stored on a device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Catalog {
    /// Incremented on each write.
    pub generation: u64,
    /// Payload, opaque to the store.
    pub bytes: Vec<u8>,
}

/// A catalog could not be read or written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CatalogError {
    /// Both slots are corrupt.
    #[error(
        "both catalog slots are corrupt ({even}; {odd}); the catalog is a copy of node metadata and the \
         node will rewrite it"
    )]
    BothBad {
        /// Error for the even slot.
        even: BadBlock,
        /// Error for the odd slot.
        odd: BadBlock,
    },
    /// The catalog exceeds the slot size.
    #[error(transparent)]
    TooLarge(#[from] CatalogTooLarge),
    /// The slot to extend does not have the expected contents.
    #[error("catalog generation {0} is no longer on the device")]
    Replaced(u64),
    /// Disk I/O failed.
    #[error("catalog I/O error: {0}")]
    Disk(#[from] DiskError),
}

/// Reads the newest valid catalog.
///
/// # Errors
/// Fails if both slots are corrupt or unreadable.
pub async fn read_catalog<W: World>(
    world: &W,
    disk: &W::Disk,
    superblock: &Superblock,
) -> Result<Catalog, CatalogError> {
    let blocks = BlockIo::new(world, disk);
    let even = read_slot(&blocks, superblock, Slot::Even).await;
    let odd = read_slot(&blocks, superblock, Slot::Odd).await;
    match retry::either_slot(even, odd)?.into() {
        (Ok(even), Ok(odd)) => Ok(if even.generation > odd.generation { even } else { odd }),
        (Ok(good), Err(_)) | (Err(_), Ok(good)) => Ok(good),
        (Err(even), Err(odd)) => Err(CatalogError::BothBad { even, odd }),
    }
}

/// Reads one slot.
pub(super) async fn read_slot<W: World>(
    blocks: &BlockIo<'_, W>,
    superblock: &Superblock,
    slot: Slot,
) -> Result<Result<Catalog, BadBlock>, DiskError> {
    let layout = &superblock.layout;
    let area = layout.catalog(slot);
    let first = blocks.read_one(area.first).await?;
    let header = match CatalogHeader::decode(&first, layout, superblock.device, slot) {
        Ok(header) => header,
        Err(bad) => return Ok(Err(bad)),
    };
    let body = blocks.read(area.first + 1, header.body_blocks()).await?;
    Ok(header.open_body(&body).map(|bytes| Catalog { generation: header.generation, bytes: bytes.to_vec() }))
}

/// Atomically and durably replaces the catalog at `generation` with `bytes`.
///
/// # Errors
/// Fails if `bytes` exceeds the slot size, or on an I/O error.
pub async fn write_catalog<W: World>(
    world: &W,
    disk: &W::Disk,
    superblock: &Superblock,
    generation: u64,
    bytes: &[u8],
) -> Result<CatalogHeader, CatalogError> {
    let image =
        CatalogImage::new(&superblock.layout, superblock.device, generation.saturating_add(1), bytes)?;
    write_image(&BlockIo::new(world, disk), &image).await
}

/// Atomically and durably replaces the newest catalog with `older`, its predecessor, followed by `bytes`. Writes only
/// those and the header. See [`CatalogImage::extended`].
///
/// # Errors
/// Fails if the device does not have the header `older`, if the result exceeds the slot size, or on an I/O error.
pub async fn extend_catalog<W: World>(
    world: &W,
    disk: &W::Disk,
    superblock: &Superblock,
    older: CatalogHeader,
    bytes: &[u8],
) -> Result<CatalogHeader, CatalogError> {
    let Superblock { layout, device, .. } = superblock;
    let blocks = BlockIo::new(world, disk);
    let image = CatalogImage::extended(layout, *device, older, bytes)?;
    let first = blocks.read_one(image.slot.first).await?;
    if CatalogHeader::decode(&first, layout, *device, Slot::of(older.generation)) != Ok(older) {
        return Err(CatalogError::Replaced(older.generation));
    }
    write_image(&blocks, &image).await
}

async fn write_image<W: World>(
    blocks: &BlockIo<'_, W>,
    image: &CatalogImage,
) -> Result<CatalogHeader, CatalogError> {
    if !image.body.is_empty() {
        blocks.write(image.body_address(), &image.body).await?;
        blocks.flush().await?;
    }
    blocks.write(image.slot.first, &image.first).await?;
    blocks.flush().await?;
    Ok(image.header)
}
