//! Reads and writes both copies of a metadata structure (PROTOCOL S32). Lanes and the offline tools share this.
//!
//! The copies are identical, and both name the address of the first. They are written together, in the slot that the
//! current checkpoint does not use, so they differ only through damage, or if a crash has interrupted the write.

use std::cell::Cell;

use ashlar_io::{BLOCK_BYTES, DeviceId, DiskError, World};
use futures_util::future::join;
use smallvec::SmallVec;

use super::retry;
use super::types::LaneLocation;
use crate::format::layout::COPIES;
use crate::format::{
    BadBlock, BlockLocation, Entry, Layout, PageRef, Root, RootHeader, Slab, SlabHeader, Slot, TablePage,
    table,
};

/// A copy that cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BadCopy {
    /// Device address of its first block.
    pub(crate) address: u64,
    pub(crate) cause: BadBlock,
}

/// What the copies of one slot hold.
#[derive(Debug)]
pub(crate) struct Copies<T> {
    /// The valid copy with the highest generation, or else the fault of the first.
    pub(crate) contents: Result<T, BadBlock>,
    /// The copies that are invalid or older than that.
    pub(crate) bad: SmallVec<BadCopy, COPIES>,
}

impl<T> Copies<T> {
    /// Reads the copies at `addresses` concurrently. The outer error of `read` means that the device has failed.
    pub(crate) async fn read<E>(
        addresses: [u64; COPIES],
        read: impl AsyncFn(u64) -> Result<Result<T, BadBlock>, E>,
        generation: impl Fn(&T) -> u64,
    ) -> Result<Self, E> {
        // Boxed, because callers keep many of these futures on the stack.
        let (first, second) = Box::pin(join(read(addresses[0]), read(addresses[1]))).await;
        Ok(Self::new(addresses, [first?, second?], generation))
    }

    fn new(
        addresses: [u64; COPIES],
        copies: [Result<T, BadBlock>; COPIES],
        generation: impl Fn(&T) -> u64,
    ) -> Self {
        let newest = copies.iter().flatten().map(&generation).max();
        let [first, second] = copies.map(|copy| match copy {
            Ok(valid) if Some(generation(&valid)) < newest => Err(BadBlock::Outdated(generation(&valid))),
            copy => copy,
        });
        let bad = addresses
            .into_iter()
            .zip([&first, &second])
            .filter_map(|(address, copy)| Some(BadCopy { address, cause: *copy.as_ref().err()? }))
            .collect();
        Self { contents: first.or_else(|cause| second.map_err(|_| cause)), bad }
    }
}

/// Returns the contents of the valid slot with the highest generation, and its bad copy if it has one.
pub(crate) fn newest<T>(
    slots: &[Copies<T>; 2],
    generation: impl Fn(&T) -> u64,
) -> Option<(&T, Option<BadCopy>)> {
    let valid =
        slots.iter().filter_map(|slot| Some((slot.contents.as_ref().ok()?, slot.bad.first().copied())));
    valid.max_by_key(|(contents, _)| generation(contents))
}

/// Writes the copies of one structure, which may take several parts. A copy is given up at its first error, so that a
/// block that cannot be written stops nothing, and success means that some copy has every part.
#[derive(Debug, Default)]
pub(crate) struct CopyWriter {
    is_abandoned: [Cell<bool>; COPIES],
}

impl CopyWriter {
    /// Creates a writer for only some of the copies. Returns `None` if none is usable.
    pub(crate) fn only(is_usable: [bool; COPIES]) -> Option<Self> {
        is_usable
            .contains(&true)
            .then(|| Self { is_abandoned: is_usable.map(|is_usable| Cell::new(!is_usable)) })
    }

    /// Writes one part to the remaining copies concurrently. Returns the copy that has failed, if the other is left.
    pub(crate) async fn write(
        &self,
        addresses: [u64; COPIES],
        write: impl AsyncFn(u64) -> Result<(), DiskError>,
    ) -> Result<Option<BadCopy>, DiskError> {
        let write_copy = async |copy: usize| {
            if self.is_abandoned[copy].get() {
                return None;
            }
            let error = write(addresses[copy]).await.err()?;
            self.is_abandoned[copy].set(true);
            Some((addresses[copy], error))
        };
        let (first, second) = join(write_copy(0), write_copy(1)).await;
        match first.or(second) {
            None => Ok(None),
            Some((_, error)) if self.is_abandoned.iter().all(Cell::get) => Err(error),
            Some((address, _)) => Ok(Some(BadCopy { address, cause: BadBlock::Unwritable })),
        }
    }
}

/// Reads any number of blocks of one copy. The outer error means that the device has failed.
pub(crate) async fn read_blocks<W: World>(
    world: &W,
    disk: &W::Disk,
    first: u64,
    blocks: u64,
) -> Result<Result<Vec<u8>, BadBlock>, DiskError> {
    let end = first + blocks;
    let mut bytes = Vec::with_capacity(blocks as usize * BLOCK_BYTES);
    for address in (first..end).step_by(W::MAX_BUFFER_BLOCKS) {
        let buffer = world.spare_buffer(W::MAX_BUFFER_BLOCKS.min((end - address) as usize));
        let (mut result, mut buffer) = retry::read(world, disk, address, buffer).await;
        if result.is_err() {
            // The error must outlast a read that shows that the device works.
            Box::pin(retry::probe(world, disk)).await?;
            (result, buffer) = Box::pin(retry::read_alone(disk, address, buffer)).await;
        }
        if result.is_err() {
            return Ok(Err(BadBlock::Unreadable));
        }
        bytes.extend_from_slice(&buffer);
    }
    Ok(Ok(bytes))
}

/// Reads the even and the odd root of a lane.
pub(crate) async fn read_roots<W: World>(
    world: &W,
    disk: &W::Disk,
    site: &LaneLocation,
) -> Result<[Copies<Root>; 2], DiskError> {
    Ok([read_root(world, disk, site, Slot::Even).await?, read_root(world, disk, site, Slot::Odd).await?])
}

/// Reads a root slot of a lane.
pub(crate) async fn read_root<W: World>(
    world: &W,
    disk: &W::Disk,
    LaneLocation { device, layout, lane }: &LaneLocation,
    slot: Slot,
) -> Result<Copies<Root>, DiskError> {
    let read = async |address| {
        let first = read_blocks(world, disk, address, 1).await?;
        let header = match first.and_then(|first| RootHeader::decode(&first, layout, *device, *lane, slot)) {
            Ok(header) => header,
            Err(bad) => return Ok(Err(bad)),
        };
        let body = read_blocks(world, disk, address + 1, header.body_blocks()).await?;
        Ok(body.and_then(|body| header.decode_body(&body, layout)))
    };
    Copies::read(layout.copies(layout.root(*lane, slot).first), read, |root| root.generation).await
}

/// Reads the version of a table page that `expected` refers to.
pub(crate) async fn read_table_page<W: World>(
    world: &W,
    disk: &W::Disk,
    LaneLocation { device, layout, .. }: &LaneLocation,
    page: TablePage,
    expected: PageRef,
) -> Result<Copies<Vec<Entry>>, DiskError> {
    let address = layout.table_page(page, Slot::of(expected.generation));
    let location = BlockLocation { device: *device, address };
    let read = async |address| {
        let bytes = read_blocks(world, disk, address, 1).await?;
        Ok(bytes.and_then(|bytes| table::decode_page(&bytes, location, expected, layout, page)))
    };
    Copies::read(layout.copies(address), read, |_| expected.generation).await
}

/// Reads the even and the odd header of a slab, which are adjacent.
pub(crate) async fn read_slab_headers<W: World>(
    world: &W,
    disk: &W::Disk,
    device: DeviceId,
    layout: &Layout,
    slab: Slab,
) -> Result<[Copies<SlabHeader>; 2], DiskError> {
    let header = |slot| layout.slab(slab).header(slot);
    let starts = layout.copies(header(Slot::Even));
    let read = |copy: usize| retry::read_lossy(world, disk, starts[copy], world.spare_buffer(2));
    let (first, second) = Box::pin(join(read(0), read(1))).await;
    let areas = [first?, second?];
    Ok(Slot::BOTH.map(|slot| {
        let location = BlockLocation { device, address: header(slot) };
        let addresses = layout.copies(location.address);
        let decode = |copy: usize| {
            let (bytes, unreadable) = &areas[copy];
            if unreadable.contains(&addresses[copy]) {
                return Err(BadBlock::Unreadable);
            }
            let offset = (addresses[copy] - starts[copy]) as usize * BLOCK_BYTES;
            SlabHeader::decode(&bytes[offset..offset + BLOCK_BYTES], location, layout, slab)
        };
        Copies::new(addresses, std::array::from_fn(decode), |header| header.generation)
    }))
}
