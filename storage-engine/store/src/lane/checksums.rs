//! Loads and writes checksum pages, merging adjacent pages into one I/O (PROTOCOL S4, S10).

use std::cell::{Ref, RefCell, RefMut};
use std::rc::Rc;

use ashlar_io::{BLOCK_BYTES, Bug, Disk, World};
use smallvec::SmallVec;

use super::base::LaneBase;
use super::checksum_cache::{ChecksumCache, PageChecksums};
use super::concurrency::try_for_each_concurrent;
use super::copies::Copies;
use super::device::LaneDevice;
use super::journal::Journal;
use super::scratch::{Scratch, ScratchList};
use super::tables::Tables;
use super::tables::io_guard::IoGuard;
use super::types::LaneError;
use crate::checksum::Checksum;
use crate::format::checksum_page::PAGE_CHECKSUMS;
use crate::format::{BadBlock, BlockLocation, PageRef, PhysicalExtent, Slot, checksum_page};
use crate::ids::{Blocks, ExtentId};

/// Pages that a checkpoint loads and writes per batch. Bounds memory use beyond the cache limit.
const BATCH_PAGES: usize = 1024;

/// Share of its pages that a checkpoint must have written for a slab to count as busy.
const BUSY_SLAB_PERCENT: usize = 88;

/// A pending read or write of one checksum page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PageIo {
    extent: PhysicalExtent,
    address: u64,
    /// The expected page for a read, or the new generation for a write.
    page: PageRef,
    id: ExtentId,
}

/// The checksums of all blocks of a lane: their cache, and their pages on the device.
pub(super) struct Checksums<W: World> {
    device: Rc<LaneDevice<W>>,
    journal: Rc<Journal<W>>,
    tables: Rc<RefCell<Tables>>,
    cache: RefCell<ChecksumCache>,
    strays: Scratch<PhysicalExtent>,
    pinned: Scratch<PhysicalExtent>,
    page_ios: Scratch<PageIo>,
}

impl<W: World> Checksums<W> {
    pub(super) fn new(base: &LaneBase<W>, cache: ChecksumCache) -> Rc<Self> {
        Rc::new(Self {
            device: Rc::clone(&base.device),
            journal: Rc::clone(&base.journal),
            tables: Rc::clone(&base.tables),
            cache: RefCell::new(cache),
            strays: Scratch::default(),
            pinned: Scratch::default(),
            page_ios: Scratch::default(),
        })
    }

    /// Loads an extent's checksum page into the cache. The caller must have an I/O counted as in flight on the extent.
    pub(super) async fn load_page(&self, extent: PhysicalExtent) -> Result<(), LaneError> {
        debug_assert!(
            self.tables.borrow().info(extent).in_flight > 0,
            "the extent cannot be reused meanwhile"
        );
        while !self.cache.borrow().has_full_page(extent) {
            match self.page_to_load(extent) {
                None => self.cache.borrow_mut().install(extent, &[Checksum::UNWRITTEN; PAGE_CHECKSUMS]),
                Some(io) => self.load_run(&[io]).await?,
            }
        }
        Ok(())
    }

    /// Returns the read for an extent's on-disk page, if it has one.
    fn page_to_load(&self, extent: PhysicalExtent) -> Option<PageIo> {
        let tables = self.tables.borrow();
        let info = tables.info(extent);
        let page = info.page()?;
        let address = self.device.site.layout.checksum_page(extent, Slot::of(page.generation));
        Some(PageIo { extent, address, page, id: info.id })
    }

    /// Reads the first copies of a run of adjacent pages into the cache, and the second where that fails.
    async fn load_run(&self, run: &[PageIo]) -> Result<(), LaneError> {
        let Some(first) = run.first() else { return Ok(()) };
        self.device.count_metadata_io();
        let buffer = self.device.world.spare_buffer(run.len());
        // An error is retried page by page.
        let (result, buffer) = self.device.disk.read(first.address, buffer).await;
        for (io, bytes) in run.iter().zip(buffer.as_chunks::<BLOCK_BYTES>().0) {
            if !self.is_current(io) {
                continue;
            }
            if result.is_ok()
                && let Ok(checksums) = self.decode(io, bytes)
            {
                self.cache.borrow_mut().install(io.extent, &checksums);
            } else {
                Box::pin(self.load_copies(io)).await?;
            }
        }
        Ok(())
    }

    fn decode(&self, io: &PageIo, bytes: &[u8]) -> Result<PageChecksums, BadBlock> {
        let location = BlockLocation { device: self.device.site.device, address: io.address };
        match checksum_page::decode(bytes, location, io.page) {
            Err(_) if self.device.world.bug(Bug::AcceptStaleChecksumPage) => Ok(decode_unverified(bytes)),
            decoded => decoded,
        }
    }

    /// Loads a page from whichever copy is intact.
    async fn load_copies(&self, io: &PageIo) -> Result<(), LaneError> {
        let copies = self.read_copies(io).await?;
        if self.is_current(io)
            && self.replace_bad_copies(io, &copies) == 0
            && let Ok(checksums) = &copies.contents
        {
            self.cache.borrow_mut().install(io.extent, checksums);
        }
        Ok(())
    }

    async fn read_copies(&self, io: &PageIo) -> Result<Copies<PageChecksums>, LaneError> {
        let read = async |address| {
            let bytes = self.device.read_metadata(address, 1).await?;
            Ok(bytes.and_then(|bytes| self.decode(io, &bytes)))
        };
        Copies::read(self.device.site.layout.copies(io.address), read, |_| io.page.generation).await
    }

    /// Starts a checkpoint that rewrites a current page if it has bad copies, and returns their number (PROTOCOL S33).
    /// Without an intact copy, the checksums are lost, so that reads repair their blocks from other replicas (S4).
    fn replace_bad_copies(&self, io: &PageIo, copies: &Copies<PageChecksums>) -> u64 {
        if copies.bad.is_empty() {
            return 0;
        }
        for bad in &copies.bad {
            self.device.report(*bad);
        }
        let checksums = copies.contents.as_deref().unwrap_or(&[Checksum::LOST; PAGE_CHECKSUMS]);
        self.cache.borrow_mut().install_dirty(io.extent, checksums);
        self.journal.request_checkpoint();
        copies.bad.len() as u64
    }

    /// Verifies both copies of an extent's page, and returns the number of bad ones.
    pub(super) async fn scrub_page(&self, id: ExtentId) -> Result<u64, LaneError> {
        let Some(extent) = self.tables.borrow().find(id) else { return Ok(0) };
        let Some(io) = self.page_to_load(extent) else { return Ok(0) };
        let _guard = IoGuard::new(&self.tables, extent);
        let copies = self.read_copies(&io).await?;
        Ok(if self.is_current(&io) { self.replace_bad_copies(&io, &copies) } else { 0 })
    }

    /// Returns false if the page was superseded or its extent reallocated during the read.
    fn is_current(&self, io: &PageIo) -> bool {
        let tables = self.tables.borrow();
        let info = tables.info(io.extent);
        info.page() == Some(io.page) && info.id == io.id
    }

    /// Writes the pages of `extents`, which are in disk order.
    pub(super) async fn write_checksum_pages(&self, extents: &[PhysicalExtent]) -> Result<(), LaneError> {
        debug_assert!(extents.is_sorted_by(|a, b| a < b), "each page is written once, in disk order");
        for batch in extents.chunks(BATCH_PAGES) {
            let mut pinned = self.pinned.collect([]);
            {
                let mut tables = self.tables.borrow_mut();
                for extent in batch {
                    // The extent may have been freed, and its slab released, since the list was built.
                    if tables.owns(*extent) && tables.info(*extent).state.has_page() {
                        tables.begin_io(*extent);
                        self.cache.borrow_mut().pin(*extent);
                        pinned.push(*extent);
                    }
                }
            }
            // After an error the pages stay pinned, because the cache has their only current copy.
            self.write_batch(&pinned).await?;
            for &extent in pinned.iter() {
                self.cache.borrow_mut().unpin(extent);
                self.tables.borrow_mut().end_io(extent);
            }
            self.device.world.yield_now().await;
        }
        Ok(())
    }

    /// Returns the pages of busy slabs that are not in the same slot as most of their neighbors, given the pages that a
    /// checkpoint has written, in disk order.
    ///
    /// Only pages in the same slot are adjacent. A page that is clean at one checkpoint would stay out of step from
    /// then on, and eventually only two pages would share an I/O on average. Writing it once more realigns it.
    pub(super) fn stray_pages(&self, written: &[PhysicalExtent]) -> ScratchList<'_, PhysicalExtent> {
        let layout = &self.device.site.layout;
        let tables = self.tables.borrow();
        let mut strays = self.strays.collect([]);
        for written in written.chunk_by(|a, b| layout.slab_of(*a).0 == layout.slab_of(*b).0) {
            let (slab, _) = layout.slab_of(written[0]);
            let is_busy = written.len() * 100 >= layout.extents_per_slab() as usize * BUSY_SLAB_PERCENT;
            if !is_busy {
                continue;
            }
            let Some(state) = tables.slabs.get(slab) else { continue };
            let pages_in = |slot| {
                let extents = layout.extents_of(slab).zip(&state.extents);
                extents
                    .filter(move |(_, info)| {
                        info.page().is_some_and(|page| Slot::of(page.generation) == slot)
                    })
                    .map(|(extent, _)| extent)
            };
            let is_mostly_even = pages_in(Slot::Even).count() >= pages_in(Slot::Odd).count();
            strays.extend(pages_in(if is_mostly_even { Slot::Odd } else { Slot::Even }));
        }
        strays
    }

    async fn write_batch(&self, extents: &[PhysicalExtent]) -> Result<(), LaneError> {
        let absent = extents.iter().filter(|extent| !self.cache.borrow().has_full_page(**extent));
        let mut ios = self.page_ios.collect(absent.filter_map(|extent| self.page_to_load(*extent)));
        try_for_each_concurrent(adjacent_runs::<W>(&mut ios), async |run| self.load_run(run).await).await?;
        ios.clear();
        for extent in extents {
            // Covers pages that the batch skipped: reallocated extents and those without an on-disk page.
            self.load_page(*extent).await?;
            let (id, old) = {
                let tables = self.tables.borrow();
                let info = tables.info(*extent);
                (info.id, info.page_generation)
            };
            let generation = match self.device.world.bug(Bug::OneSlotPages) {
                true => old.max(1).next_multiple_of(2),
                false => old + 1,
            };
            let address = self.device.site.layout.checksum_page(*extent, Slot::of(generation));
            let page = PageRef { generation, crc: 0 };
            ios.push(PageIo { extent: *extent, address, page, id });
        }
        try_for_each_concurrent(adjacent_runs::<W>(&mut ios), async |run| self.write_run(run).await).await
    }

    /// Writes the cached contents of a run of adjacent pages.
    async fn write_run(&self, run: &[PageIo]) -> Result<(), LaneError> {
        let Some(first) = run.first() else { return Ok(()) };
        let mut buffer = self.device.world.spare_buffer(run.len());
        debug_assert!(
            (first.address..).zip(run).all(|(address, io)| io.address == address),
            "the pages of a run are adjacent"
        );
        let mut crcs = SmallVec::<Option<u32>, 32>::new();
        {
            let mut cache = self.cache.borrow_mut();
            for (io, bytes) in run.iter().zip(buffer.as_chunks_mut::<BLOCK_BYTES>().0) {
                // The extent was freed in the meantime, so the page contents are irrelevant.
                let Some(checksums) = cache.begin_write(io.extent) else {
                    bytes.fill(0);
                    crcs.push(None);
                    continue;
                };
                let location = BlockLocation { device: self.device.site.device, address: io.address };
                let page = checksum_page::encode(bytes, location, io.page.generation, checksums);
                crcs.push(Some(page.crc));
            }
        }
        self.device.write_metadata(first.address, buffer).await?;
        let mut tables = self.tables.borrow_mut();
        for (io, crc) in run.iter().zip(crcs).filter(|(_, crc)| crc.is_some()) {
            let info = tables.modify(io.extent);
            debug_assert!(info.in_flight > 0, "the extent is not reused while its page is being written");
            assert!(io.page.generation >= info.page_generation, "page generations never decrease");
            // The generation is consumed even if the extent was reallocated.
            info.page_generation = io.page.generation;
            if info.id == io.id && info.state.has_page() {
                info.page_crc = crc;
            }
        }
        Ok(())
    }

    /// Borrows the cache. The borrow must end before the next await or call to another part.
    #[inline]
    pub(super) fn cache(&self) -> Ref<'_, ChecksumCache> {
        self.cache.borrow()
    }

    /// Like [`Checksums::cache`], for changes and for lookups that count as a use.
    #[inline]
    pub(super) fn cache_mut(&self) -> RefMut<'_, ChecksumCache> {
        self.cache.borrow_mut()
    }

    /// Like [`Lane::checksums`], even for uncertain blocks.
    ///
    /// [`Lane::checksums`]: crate::lane::Lane::checksums
    pub(super) async fn stored_checksums(&self, id: ExtentId) -> Result<PageChecksums, LaneError> {
        loop {
            self.journal.check()?;
            let Some(extent) = self.tables.borrow().find(id) else {
                return Ok(Box::new([Checksum::UNWRITTEN; PAGE_CHECKSUMS]));
            };
            if let Some(checksums) = self.cache.borrow().page(extent) {
                return Ok(Box::new(*checksums));
            }
            let _guard = IoGuard::new(&self.tables, extent);
            self.load_page(extent).await?;
        }
    }

    /// Returns whether any of `blocks` holds data, or `None` if their checksums are not cached.
    #[inline(always)]
    pub(super) fn has_data(&self, extent: PhysicalExtent, blocks: Blocks) -> Option<bool> {
        self.cache.borrow_mut().has_data::<W>(extent, blocks)
    }

    /// Returns how many checksums of `blocks` match `predicate`, if they are cached.
    pub(super) fn count_checksums(
        &self,
        extent: PhysicalExtent,
        blocks: Blocks,
        predicate: impl Fn(Checksum) -> bool,
    ) -> Option<u32> {
        Some(self.cache.borrow_mut().get_all(extent, blocks)?.map(predicate).map(u32::from).sum())
    }

    /// Returns the stored checksum of a block, loading its page if necessary.
    pub(super) async fn stored_checksum(
        &self,
        extent: PhysicalExtent,
        block: u32,
    ) -> Result<Checksum, LaneError> {
        loop {
            if let Some(checksum) = self.cache.borrow_mut().get(extent, block) {
                return Ok(checksum);
            }
            let _guard = IoGuard::new(&self.tables, extent);
            self.load_page(extent).await?;
        }
    }
}

/// Groups pages into runs of adjacent addresses that each fit in one buffer.
fn adjacent_runs<W: World>(pages: &mut [PageIo]) -> impl Iterator<Item = &[PageIo]> {
    pages.sort_unstable_by_key(|io| io.address);
    let runs = pages.chunk_by(|io, next| io.address + 1 == next.address);
    runs.flat_map(|run| run.chunks(W::MAX_BUFFER_BLOCKS))
}

/// Decodes a page without verifying it. Used only by [`Bug::AcceptStaleChecksumPage`].
fn decode_unverified(page: &[u8]) -> Box<[Checksum; PAGE_CHECKSUMS]> {
    let mut checksums = Box::new([Checksum::UNWRITTEN; PAGE_CHECKSUMS]);
    for (checksum, bytes) in checksums.iter_mut().zip(page.as_chunks::<4>().0) {
        *checksum = Checksum(u32::from_le_bytes(*bytes));
    }
    checksums
}
