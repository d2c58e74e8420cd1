//! Cache of checksum pages (PROTOCOL S4, S10, S11).
//!
//! An entry holds either a full page or only the deltas since the page was last written, so an overwrite never has to
//! read its page. Dirty entries are pinned until a checkpoint writes them. Clean pages are evicted with the CLOCK
//! algorithm.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use rustc_hash::FxHashMap;

use crate::checksum::Checksum;
use crate::format::Extent;
use crate::format::checksum_page::PAGE_CHECKSUMS;
use crate::ids::Blocks;

/// All stored checksums of an extent.
pub(super) type PageChecksums = Box<[Checksum; PAGE_CHECKSUMS]>;

/// Number of deltas that count as one full page toward the cache limit.
const DELTAS_PER_PAGE: usize = 64;

struct Page {
    full: Option<PageChecksums>,
    /// Updated checksums, while the full page is not loaded.
    deltas: BTreeMap<u16, Checksum>,
    /// [`ChecksumCache::version`] at the last modification.
    changed: u64,
    /// Value of `changed` in the last image written to the device.
    written: u64,
    /// CLOCK reference bit.
    referenced: bool,
}

impl Page {
    fn empty(version: u64) -> Self {
        Self { full: None, deltas: BTreeMap::new(), changed: version, written: version, referenced: true }
    }

    fn is_dirty(&self) -> bool {
        self.changed != self.written
    }
}

/// Per-lane cache of checksum pages.
pub(super) struct ChecksumCache {
    pages: FxHashMap<Extent, Page>,
    /// Full pages in CLOCK order.
    clock: VecDeque<Extent>,
    full_pages: usize,
    deltas: usize,
    dirty: usize,
    limit: usize,
    /// Cache-wide modification counter, so that a stamp from a removed page is never mistaken for one from its
    /// replacement.
    version: u64,
}

impl ChecksumCache {
    /// Creates a cache for `limit` pages (at least 16). Dirty pages may exceed the limit.
    pub(super) fn new(limit: usize) -> Self {
        Self {
            pages: FxHashMap::default(),
            clock: VecDeque::new(),
            full_pages: 0,
            deltas: 0,
            dirty: 0,
            limit: limit.max(16),
            version: 0,
        }
    }

    /// Changes the limit. Excess pages are evicted when the next one is installed.
    pub(super) fn set_limit(&mut self, limit: usize) {
        self.limit = limit.max(16);
    }

    /// Returns whether dirty entries fill more than three quarters of the cache.
    pub(super) fn is_checkpoint_due(&self) -> bool {
        self.dirty + self.deltas / DELTAS_PER_PAGE > self.limit * 3 / 4
    }

    /// Returns the checksum of one block, if cached.
    pub(super) fn get(&mut self, extent: Extent, block: u32) -> Option<Checksum> {
        let mut known = None;
        self.for_each(extent, block..block + 1, |_, checksum| known = checksum);
        known
    }

    /// Calls `f` with each block and its checksum, if cached.
    pub(super) fn for_each(
        &mut self,
        extent: Extent,
        blocks: Range<u32>,
        mut f: impl FnMut(u32, Option<Checksum>),
    ) {
        let Some(page) = self.pages.get_mut(&extent) else { return blocks.for_each(|block| f(block, None)) };
        page.referenced = true;
        match &page.full {
            Some(checksums) => blocks.for_each(|block| f(block, checksums.get(block as usize).copied())),
            None => blocks.for_each(|block| f(block, page.deltas.get(&(block as u16)).copied())),
        }
    }

    /// Copies the cached checksums of `blocks` into `checksums`. Returns whether all were cached.
    pub(super) fn get_all(&mut self, extent: Extent, blocks: Blocks, checksums: &mut Vec<Checksum>) -> bool {
        checksums.clear();
        let Some(page) = self.pages.get_mut(&extent) else { return false };
        page.referenced = true;
        match &page.full {
            Some(full) => {
                checksums.extend_from_slice(&full[blocks.indices()]);
                true
            }
            None => {
                checksums.extend(
                    page.deltas
                        .range(blocks.first() as u16..blocks.end() as u16)
                        .map(|(_, checksum)| *checksum),
                );
                checksums.len() == blocks.count() as usize
            }
        }
    }

    /// Returns whether the full page is cached.
    pub(super) fn has_full_page(&self, extent: Extent) -> bool {
        self.pages.get(&extent).is_some_and(|page| page.full.is_some())
    }

    /// Sets the checksum of a block.
    pub(super) fn set(&mut self, extent: Extent, block: u32, checksum: Checksum) {
        self.set_all(extent, block, &[checksum], |_, _| {});
    }

    /// Sets checksums starting at block `first`, and calls `f` with each block and its previous cached value.
    pub(super) fn set_all(
        &mut self,
        extent: Extent,
        first: u32,
        checksums: &[Checksum],
        mut f: impl FnMut(u32, Option<Checksum>),
    ) {
        let page = self.pages.entry(extent).or_insert_with(|| Page::empty(self.version));
        if !page.is_dirty() {
            self.dirty += 1;
        }
        self.version += 1;
        page.changed = self.version;
        page.referenced = true;
        for (block, checksum) in (first..).zip(checksums) {
            let before = match &mut page.full {
                Some(full) => Some(std::mem::replace(&mut full[block as usize], *checksum)),
                None => page.deltas.insert(block as u16, *checksum),
            };
            self.deltas += usize::from(before.is_none());
            f(block, before);
        }
    }

    /// Inserts a full page, loaded from disk or newly initialized, and applies pending deltas to it.
    pub(super) fn install(&mut self, extent: Extent, mut checksums: PageChecksums) {
        let page = self.pages.entry(extent).or_insert_with(|| Page::empty(self.version));
        if page.full.is_some() {
            return;
        }
        self.deltas -= page.deltas.len();
        for (block, checksum) in std::mem::take(&mut page.deltas) {
            checksums[block as usize] = checksum;
        }
        page.full = Some(checksums);
        page.referenced = true;
        self.full_pages += 1;
        self.clock.push_back(extent);
        if self.clock.len() > self.full_pages * 2 + self.limit {
            // Drop stale CLOCK entries left by removed pages.
            let mut seen = std::collections::HashSet::new();
            let pages = &self.pages;
            self.clock.retain(|extent| {
                pages.get(extent).is_some_and(|page| page.full.is_some()) && seen.insert(*extent)
            });
        }
        self.evict(extent);
    }

    /// Inserts a dirty replacement for a lost page. Blocks without a pending delta are marked [`Checksum::LOST`].
    pub(super) fn install_lost(&mut self, extent: Extent) {
        self.install(extent, Box::new([Checksum::LOST; PAGE_CHECKSUMS]));
        if let Some(page) = self.pages.get_mut(&extent) {
            if !page.is_dirty() {
                self.dirty += 1;
            }
            self.version += 1;
            page.changed = self.version;
        }
    }

    /// Returns the stamp that [`ChecksumCache::image`] would return, without copying the page.
    pub(super) fn stamp(&self, extent: Extent) -> Option<u64> {
        let page = self.pages.get(&extent)?;
        page.full.as_ref().map(|_| page.changed)
    }

    /// Returns a copy of the page and a stamp for [`ChecksumCache::mark_written`], or `None` if the full page is not
    /// cached.
    pub(super) fn image(&self, extent: Extent) -> Option<(PageChecksums, u64)> {
        let page = self.pages.get(&extent)?;
        Some((page.full.clone()?, page.changed))
    }

    /// Records that the image with this stamp was written to the device.
    pub(super) fn mark_written(&mut self, extent: Extent, stamp: u64) {
        let Some(page) = self.pages.get_mut(&extent).filter(|page| page.written < stamp) else { return };
        let was_dirty = page.is_dirty();
        page.written = stamp;
        if was_dirty && !page.is_dirty() {
            self.dirty -= 1;
        }
    }

    /// Returns the extents with dirty pages, in disk order.
    pub(super) fn dirty(&self) -> Vec<Extent> {
        let dirty = self.pages.iter().filter(|(_, page)| page.is_dirty());
        let mut extents: Vec<_> = dirty.map(|(extent, _)| *extent).collect();
        extents.sort_unstable();
        extents
    }

    /// Removes the page of a freed or reallocated extent.
    pub(super) fn remove(&mut self, extent: Extent) {
        let Some(page) = self.pages.remove(&extent) else { return };
        self.deltas -= page.deltas.len();
        if page.is_dirty() {
            self.dirty -= 1;
        }
        if page.full.is_some() {
            self.full_pages -= 1;
        }
    }

    /// Evicts clean, unreferenced pages until the cache is within its limit. Never evicts `keep`, which the caller
    /// needs and which may be the only clean page.
    fn evict(&mut self, keep: Extent) {
        let mut visits = self.clock.len() * 2;
        while self.full_pages > self.limit && visits > 0 {
            visits -= 1;
            let Some(extent) = self.clock.pop_front() else { return };
            match self.pages.get_mut(&extent) {
                // The page was removed or has only deltas: drop its CLOCK entry.
                None => {}
                Some(page) if page.full.is_none() => {}
                Some(page) if page.referenced || page.is_dirty() || extent == keep => {
                    page.referenced = false;
                    self.clock.push_back(extent);
                }
                Some(_) => {
                    self.pages.remove(&extent);
                    self.full_pages -= 1;
                }
            }
        }
    }

    /// Returns the number of full pages cached.
    pub(super) fn len(&self) -> usize {
        self.full_pages
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unwritten_page() -> PageChecksums {
        Box::new([Checksum::UNWRITTEN; PAGE_CHECKSUMS])
    }

    #[test]
    fn deltas_survive_page_load() {
        let mut cache = ChecksumCache::new(16);
        cache.set(Extent(1), 7, Checksum(99));
        assert_eq!(cache.get(Extent(1), 7), Some(Checksum(99)));
        assert_eq!(cache.get(Extent(1), 8), None);
        let mut checksums = unwritten_page();
        checksums[7] = Checksum(5);
        checksums[8] = Checksum(6);
        cache.install(Extent(1), checksums);
        assert_eq!(cache.get(Extent(1), 7), Some(Checksum(99)));
        assert_eq!(cache.get(Extent(1), 8), Some(Checksum(6)));
    }

    #[test]
    fn stamp_of_removed_page_does_not_clean_its_replacement() {
        let mut cache = ChecksumCache::new(16);
        cache.install(Extent(1), unwritten_page());
        cache.set(Extent(1), 0, Checksum(10));
        let (_, stamp) = cache.image(Extent(1)).expect("full page is cached");
        cache.remove(Extent(1));
        cache.install(Extent(1), unwritten_page());
        cache.mark_written(Extent(1), stamp);
        assert!(cache.dirty().is_empty());
        cache.set(Extent(1), 0, Checksum(11));
        cache.mark_written(Extent(1), stamp);
        assert_eq!((cache.dirty(), cache.dirty), (vec![Extent(1)], 1));
    }

    #[test]
    fn a_page_that_changed_after_its_image_stays_dirty() {
        let mut cache = ChecksumCache::new(16);
        cache.install(Extent(1), unwritten_page());
        cache.set(Extent(1), 0, Checksum(10));
        let (_, stamp) = cache.image(Extent(1)).expect("full page is cached");
        cache.set(Extent(1), 1, Checksum(11));
        cache.mark_written(Extent(1), stamp);
        assert_eq!(cache.dirty(), [Extent(1)]);
        let (_, stamp) = cache.image(Extent(1)).expect("full page is cached");
        cache.mark_written(Extent(1), stamp);
        assert!(cache.dirty().is_empty());
    }

    #[test]
    fn newly_installed_page_is_not_evicted() {
        let mut cache = ChecksumCache::new(16);
        for extent in 0..16 {
            cache.install(Extent(extent), unwritten_page());
            cache.set(Extent(extent), 0, Checksum(10));
        }
        cache.install(Extent(99), unwritten_page());
        assert!(cache.has_full_page(Extent(99)));
    }

    #[test]
    fn only_clean_pages_are_dropped() {
        let mut cache = ChecksumCache::new(16);
        cache.install(Extent(0), unwritten_page());
        cache.set(Extent(0), 0, Checksum(10));
        for extent in 1..100 {
            cache.install(Extent(extent), unwritten_page());
        }
        assert!(cache.has_full_page(Extent(0)));
        assert_eq!(cache.len(), 16);
    }
}
