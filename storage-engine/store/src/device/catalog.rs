//! Reads and writes the catalog: replication metadata stored on each device (PROTOCOL R4, R10).

use std::cell::Cell;

use ashlar_io::{BLOCK_BYTES, DiskError, World};

use super::block_io::{BlockIo, chunks};
use crate::format::catalog::{CatalogTooLarge, capacity_bytes};
use crate::format::layout::COPIES;
use crate::format::{BadBlock, CatalogHeader, CatalogImage, Layout, Slot, Superblock};
use crate::lane::copies::{self, Copies, CopyWriter};

/// Replication metadata stored on a device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Catalog {
    /// Incremented on each write.
    pub generation: u64,
    /// Payload, opaque to the store.
    pub bytes: Vec<u8>,
}

/// The outcome of a write that has reached at least one copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WrittenCatalog {
    pub header: CatalogHeader,
    /// The address of the other copy, if that has turned out to be unwritable (PROTOCOL S34).
    pub unwritable: Option<u64>,
}

/// A catalog could not be read or written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CatalogError {
    /// Both copies of both slots are corrupt or unreadable.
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
    /// Neither copy of a slot can be written, although the device takes other writes (PROTOCOL S34).
    #[error("both copies of the catalog are unwritable: {0}")]
    Unwritable(DiskError),
    /// Disk I/O failed for another reason.
    #[error("catalog I/O error: {0}")]
    Disk(#[from] DiskError),
}

/// Reads the newest valid catalog.
///
/// # Errors
/// Fails if no copy of either slot is valid, or if the device has failed.
pub async fn read_catalog<W: World>(
    world: &W,
    disk: &W::Disk,
    superblock: &Superblock,
) -> Result<Catalog, CatalogError> {
    let slots = read_slots(&BlockIo::new(world, disk), superblock).await?;
    if let [Copies { contents: Err(even), .. }, Copies { contents: Err(odd), .. }] = &slots {
        return Err(CatalogError::BothBad { even: *even, odd: *odd });
    }
    let (catalog, bad) = copies::newest(&slots, |catalog| catalog.generation).expect("one slot is valid");
    if let Some(bad) = bad {
        let device = superblock.device;
        tracing::warn!(%device, block = bad.address, error = %bad.cause, "found a corrupt copy of the catalog");
    }
    Ok(catalog.clone())
}

/// Reads both copies of the even and the odd slot.
pub(super) async fn read_slots<W: World>(
    blocks: &BlockIo<'_, W>,
    superblock: &Superblock,
) -> Result<[Copies<Catalog>; 2], DiskError> {
    let layout = &superblock.layout;
    let read_slot = async |slot| {
        let read = async |address| read_copy(blocks, superblock, slot, address).await;
        Copies::read(layout.copies(layout.catalog(slot).first), read, |catalog| catalog.generation).await
    };
    Ok([read_slot(Slot::Even).await?, read_slot(Slot::Odd).await?])
}

async fn read_copy<W: World>(
    blocks: &BlockIo<'_, W>,
    superblock: &Superblock,
    slot: Slot,
    address: u64,
) -> Result<Result<Catalog, BadBlock>, DiskError> {
    let header = match read_header(blocks, superblock, slot, address).await? {
        Ok(header) => header,
        Err(bad) => return Ok(Err(bad)),
    };
    let body = blocks.read_metadata(address + 1, header.body_blocks()).await?;
    let bytes = body.and_then(|body| header.open_body(&body).map(<[u8]>::to_vec));
    Ok(bytes.map(|bytes| Catalog { generation: header.generation, bytes }))
}

async fn read_header<W: World>(
    blocks: &BlockIo<'_, W>,
    Superblock { layout, device, .. }: &Superblock,
    slot: Slot,
    address: u64,
) -> Result<Result<CatalogHeader, BadBlock>, DiskError> {
    let first = blocks.read_metadata(address, 1).await?;
    Ok(first.and_then(|first| CatalogHeader::decode(&first, layout, *device, slot)))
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
) -> Result<WrittenCatalog, CatalogError> {
    let image =
        CatalogImage::new(&superblock.layout, superblock.device, generation.saturating_add(1), bytes)?;
    write_image(&BlockIo::new(world, disk), &superblock.layout, &CopyWriter::default(), &image).await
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
) -> Result<WrittenCatalog, CatalogError> {
    let Superblock { layout, device, .. } = superblock;
    let blocks = BlockIo::new(world, disk);
    let image = CatalogImage::extended(layout, *device, older, bytes)?;
    // Only a copy that has the header was written completely.
    let mut is_usable = [false; COPIES];
    for (is_usable, address) in is_usable.iter_mut().zip(layout.copies(image.slot.first)) {
        *is_usable =
            read_header(&blocks, superblock, Slot::of(older.generation), address).await? == Ok(older);
    }
    let writer = CopyWriter::only(is_usable).ok_or(CatalogError::Replaced(older.generation))?;
    write_image(&blocks, layout, &writer, &image).await
}

/// Writes the unused blocks of all copies once, so that a thin disk has allocated them by the time that it is full
/// (SNAPSHOTS F11). The catalog is unchanged, and nothing else may write it meanwhile.
///
/// # Errors
/// Fails on an I/O error. The next call then starts over with that copy.
pub async fn allocate_catalog<W: World>(
    world: &W,
    disk: &W::Disk,
    superblock: &Superblock,
) -> Result<(), DiskError> {
    let blocks = BlockIo::new(world, disk);
    let layout = &superblock.layout;
    // A thin disk need not allocate zeroes. The ID tells this from the leftovers of an earlier format.
    let id = superblock.device.0.as_bytes();
    let filler = id.repeat(BLOCK_BYTES / id.len());
    for slot in Slot::BOTH {
        let area = layout.catalog(slot);
        let body_blocks = capacity_bytes(area) / BLOCK_BYTES as u64;
        for address in layout.copies(area.first) {
            let last = blocks.read_metadata(address + body_blocks, 1).await?;
            if last.is_ok_and(|last| last == filler) {
                continue;
            }
            let header = read_header(&blocks, superblock, slot, address).await?;
            let used = header.map_or(0, |header| header.body_blocks());
            for (first, count) in chunks::<W>(address + 1 + used, body_blocks - used) {
                blocks.write(first, &filler.repeat(count)).await?;
            }
        }
    }
    Ok(())
}

async fn write_image<W: World>(
    blocks: &BlockIo<'_, W>,
    layout: &Layout,
    writer: &CopyWriter,
    image: &CatalogImage,
) -> Result<WrittenCatalog, CatalogError> {
    let unwritable = Cell::new(None);
    for (first, bytes) in [(image.body_address(), &image.body), (image.slot.first, &image.first)] {
        let write = async |address| {
            if blocks.write(address, bytes).await.is_ok() {
                return Ok(());
            }
            let repeated = blocks.write(address, bytes).await;
            if let Err(error) = &repeated
                && blocks.is_unwritable(layout, address, bytes).await
            {
                unwritable.set(Some(error.block));
            }
            repeated
        };
        if !bytes.is_empty() {
            match writer.write(layout.copies(first), write).await {
                Ok(_) => {}
                Err(error) if unwritable.get().is_some() => return Err(CatalogError::Unwritable(error)),
                Err(error) => return Err(error.into()),
            }
            blocks.flush().await?;
        }
    }
    Ok(WrittenCatalog { header: image.header, unwritable: unwritable.get() })
}
