//! Cache of checksum pages (PROTOCOL S4, S10).
//!
//! An entry holds either a full page or only the *deltas*, the checksums that changed since the page was last written.
//! An overwrite therefore never reads its page. Full pages are evicted with the CLOCK algorithm, and evicting a dirty
//! page keeps its deltas. The memory that only a checkpoint can release thus depends on the number of changed blocks
//! and not on how many extents they are spread over.

use std::collections::VecDeque;

use ashlar_io::World;

use crate::checksum::Checksum;
use crate::format::PhysicalExtent;
use crate::format::checksum_page::PAGE_CHECKSUMS;
use crate::ids::Blocks;

/// All stored checksums of an extent.
pub(super) type PageChecksums = Box<[Checksum; PAGE_CHECKSUMS]>;

/// Number of deltas that count as one page toward the limit: 8 bytes each, in vectors that are at least half full.
const DELTAS_PER_PAGE: usize = 256;

/// Entries are allocated in chunks of this many adjacent extents, because a lane owns only part of its device.
const CHUNK_ENTRIES: usize = 64;

/// Maximum CLOCK steps per call, which bounds the stall after the limit is lowered.
const EVICTION_STEPS: usize = 1024;

/// The new checksum of a block.
#[derive(Clone, Copy)]
struct Delta {
    block: u32,
    checksum: Checksum,
}

struct FullPage {
    /// Bitmap of the blocks that changed since the page was last written.
    changed: [u64; PAGE_CHECKSUMS / 64],
    checksums: [Checksum; PAGE_CHECKSUMS],
}

impl FullPage {
    /// Sets a checksum. Returns the previous one, and whether the block was unchanged until now.
    #[inline]
    fn set(&mut self, Delta { block, checksum }: Delta) -> (Checksum, bool) {
        let word = &mut self.changed[block as usize / 64];
        let bit = 1 << (block % 64);
        let is_new = *word & bit == 0;
        *word |= bit;
        (std::mem::replace(&mut self.checksums[block as usize], checksum), is_new)
    }

    fn deltas(&self) -> Vec<Delta> {
        let mut deltas = Vec::new();
        for (first, mut word) in (0..).step_by(64).zip(self.changed) {
            while word != 0 {
                let block = first + word.trailing_zeros();
                deltas.push(Delta { block, checksum: self.checksums[block as usize] });
                word &= word - 1;
            }
        }
        deltas
    }
}

enum Contents {
    /// Sorted by block.
    Deltas(Vec<Delta>),
    Full(Box<FullPage>),
}

impl Default for Contents {
    fn default() -> Self {
        Self::Deltas(Vec::new())
    }
}

#[derive(Default)]
struct Entry {
    contents: Contents,
    /// Number of blocks that changed since the page was last written.
    changed: u16,
    /// Number of blocks of a full page that read as zeroes.
    holes: u16,
    /// CLOCK reference bit.
    referenced: bool,
    /// Whether the extent is in [`ChecksumCache::clock`].
    queued: bool,
    /// A checkpoint is writing the page, so the copy that the table refers to may be outdated.
    pinned: bool,
}

impl Entry {
    fn is_full(&self) -> bool {
        matches!(self.contents, Contents::Full(_))
    }

    /// Returns whether the entry is a full page that may be replaced by its deltas, and is larger than they are.
    fn is_evictable(&self) -> bool {
        self.is_full() && !self.pinned && usize::from(self.changed) < DELTAS_PER_PAGE
    }
}

/// Entries, indexed by extent.
#[derive(Default)]
struct Entries(Vec<Option<Box<[Entry; CHUNK_ENTRIES]>>>);

impl Entries {
    #[inline]
    fn get(&self, extent: PhysicalExtent) -> Option<&Entry> {
        let index = extent.0 as usize;
        Some(&self.0.get(index / CHUNK_ENTRIES)?.as_ref()?[index % CHUNK_ENTRIES])
    }

    #[inline]
    fn get_mut(&mut self, extent: PhysicalExtent) -> Option<&mut Entry> {
        let index = extent.0 as usize;
        Some(&mut self.0.get_mut(index / CHUNK_ENTRIES)?.as_mut()?[index % CHUNK_ENTRIES])
    }

    /// Like [`Entries::get_mut`], but creates a missing entry.
    #[inline(always)]
    fn entry(&mut self, extent: PhysicalExtent) -> &mut Entry {
        if self.get(extent).is_none() {
            self.add_chunk(extent.0 as usize / CHUNK_ENTRIES);
        }
        self.get_mut(extent).expect("the chunk exists")
    }

    #[cold]
    fn add_chunk(&mut self, chunk: usize) {
        if self.0.len() <= chunk {
            self.0.resize_with(chunk + 1, || None);
        }
        self.0[chunk] = Some(Box::new(std::array::from_fn(|_| Entry::default())));
    }
}

/// Per-lane cache of checksum pages.
#[derive(Default)]
pub(super) struct ChecksumCache {
    entries: Entries,
    /// Eviction candidates in CLOCK order. A page that cannot be evicted leaves until a checkpoint has written it.
    clock: VecDeque<PhysicalExtent>,
    /// Limit in pages, for full pages and deltas together.
    limit: usize,
    full_pages: usize,
    deltas: usize,
    /// Sum of [`Entry::changed`].
    changed_blocks: usize,
    pub(super) dirty_pages: usize,
    /// Checksums set since the last checkpoint began, including repeated changes to one block.
    pub(super) updates: u64,
}

impl ChecksumCache {
    /// Creates a cache for `limit` pages. Changes and pinned pages may exceed the limit until a checkpoint ends.
    pub(super) fn new(limit: usize) -> Self {
        Self { limit: limit.max(1), ..Self::default() }
    }

    /// Asserts that the totals agree with the entries.
    pub(super) fn assert_consistent(&self) {
        let mut full_pages = 0;
        let mut dirty_pages = 0;
        let mut changed_blocks = 0;
        let mut all_deltas = 0;
        for entry in self.entries.0.iter().flatten().flat_map(|chunk| chunk.iter()) {
            let changed = match &entry.contents {
                Contents::Full(page) => {
                    full_pages += 1;
                    page.changed.iter().map(|word| word.count_ones() as usize).sum()
                }
                Contents::Deltas(deltas) => {
                    all_deltas += deltas.len();
                    debug_assert!(
                        deltas.is_sorted_by(|a, b| a.block < b.block),
                        "deltas are sorted by block"
                    );
                    deltas.len()
                }
            };
            debug_assert_eq!(usize::from(entry.changed), changed, "eviction keeps every changed checksum");
            dirty_pages += usize::from(changed > 0);
            changed_blocks += changed;
        }
        debug_assert_eq!(self.full_pages, full_pages, "each full page counts against the limit");
        debug_assert_eq!(self.deltas, all_deltas, "each delta counts against the limit");
        debug_assert_eq!(self.dirty_pages, dirty_pages, "each dirty page is counted once");
        debug_assert_eq!(self.changed_blocks, changed_blocks, "each changed block is counted once");
    }

    /// Changes the limit. [`ChecksumCache::evict`] removes the excess.
    pub(super) fn set_limit(&mut self, limit: usize) {
        self.limit = limit.max(1);
    }

    /// Returns whether the changes alone would fill more than half of the cache.
    #[inline]
    pub(super) fn is_checkpoint_due(&self) -> bool {
        self.changed_blocks / (DELTAS_PER_PAGE / 2) >= self.limit
    }

    /// Returns the checksum of one block, if cached.
    pub(super) fn get(&mut self, extent: PhysicalExtent, block: u32) -> Option<Checksum> {
        self.get_all(extent, Blocks::new(block, 1)?)?.next()
    }

    /// Returns the checksums of `blocks` if all of them are cached.
    #[inline(always)]
    pub(super) fn get_all(
        &mut self,
        extent: PhysicalExtent,
        blocks: Blocks,
    ) -> Option<impl Iterator<Item = Checksum>> {
        let entry = self.entries.entry(extent);
        entry.referenced = true;
        let (full, deltas): (&[Checksum], &[Delta]) = match &entry.contents {
            Contents::Full(page) => (&page.checksums[blocks.indices()], &[]),
            Contents::Deltas(deltas) => (&[], find_deltas(deltas, blocks)?),
        };
        Some(full.iter().copied().chain(deltas.iter().map(|delta| delta.checksum)))
    }

    /// Returns whether any of `blocks` holds data, or `None` if their checksums are not cached. For a fully written
    /// extent, the checksums are only prefetched, so that the CPU cache miss overlaps with the device read.
    #[inline(always)]
    pub(super) fn has_data<W: World>(&mut self, extent: PhysicalExtent, blocks: Blocks) -> Option<bool> {
        if let Some(Entry { contents: Contents::Full(page), holes: 0, referenced, .. }) =
            self.entries.get_mut(extent)
        {
            *referenced = true;
            W::prefetch(&page.checksums[blocks.first() as usize]);
            return Some(true);
        }
        self.search_for_data(extent, blocks)
    }

    #[inline(never)]
    fn search_for_data(&mut self, extent: PhysicalExtent, blocks: Blocks) -> Option<bool> {
        Some(self.get_all(extent, blocks)?.any(Checksum::has_data))
    }

    /// Prefetches the memory that setting a block's checksum will touch. Random writes usually miss the CPU cache.
    #[inline]
    pub(super) fn prefetch<W: World>(&self, extent: PhysicalExtent, block: u32) {
        if let Some(Entry { contents: Contents::Full(page), .. }) = self.entries.get(extent) {
            W::prefetch(&page.checksums[block as usize]);
            W::prefetch(&page.changed[block as usize / 64]);
        }
    }

    /// Returns the full page, if cached.
    pub(super) fn page(&self, extent: PhysicalExtent) -> Option<&[Checksum; PAGE_CHECKSUMS]> {
        match &self.entries.get(extent)?.contents {
            Contents::Full(page) => Some(&page.checksums),
            Contents::Deltas(_) => None,
        }
    }

    /// Returns whether the full page is cached.
    pub(super) fn has_full_page(&self, extent: PhysicalExtent) -> bool {
        self.page(extent).is_some()
    }

    /// Sets the checksum of a block.
    pub(super) fn set(&mut self, extent: PhysicalExtent, block: u32, checksum: Checksum) {
        self.set_all(extent, block, &[checksum]);
    }

    /// Sets checksums starting at block `first`.
    #[inline(always)]
    pub(super) fn set_all(&mut self, extent: PhysicalExtent, first: u32, checksums: &[Checksum]) {
        let entry = self.entries.entry(extent);
        self.updates += checksums.len() as u64;
        let mut newly_changed = 0;
        match &mut entry.contents {
            Contents::Full(page) => {
                for (block, &checksum) in (first..).zip(checksums) {
                    let (before, is_new) = page.set(Delta { block, checksum });
                    entry.holes += u16::from(!checksum.has_data());
                    entry.holes -= u16::from(!before.has_data());
                    newly_changed += u16::from(is_new);
                }
            }
            Contents::Deltas(deltas) => {
                newly_changed = set_deltas(deltas, first, checksums);
                self.deltas += usize::from(newly_changed);
            }
        }
        if entry.changed == 0 && newly_changed > 0 {
            self.dirty_pages += 1;
        }
        self.changed_blocks += usize::from(newly_changed);
        entry.changed += newly_changed;
    }

    /// Inserts a full page, loaded from disk or newly initialized, and applies pending deltas to it. Does nothing if
    /// the page is already cached.
    pub(super) fn install(&mut self, extent: PhysicalExtent, checksums: &[Checksum; PAGE_CHECKSUMS]) {
        let entry = self.entries.entry(extent);
        let Contents::Deltas(deltas) = &entry.contents else { return };
        let mut page = Box::new(FullPage { changed: [0; _], checksums: *checksums });
        for delta in deltas {
            page.set(*delta);
        }
        self.deltas -= deltas.len();
        self.full_pages += 1;
        entry.holes = page.checksums.iter().map(|checksum| u16::from(!checksum.has_data())).sum();
        entry.contents = Contents::Full(page);
        if !entry.pinned {
            // The caller needs this page, which may be the only candidate.
            entry.pinned = true;
            entry.referenced = true;
            self.evict();
            self.unpin(extent);
        }
    }

    /// Like [`ChecksumCache::install`], but keeps the page until a checkpoint has written it again.
    pub(super) fn install_dirty(&mut self, extent: PhysicalExtent, checksums: &[Checksum; PAGE_CHECKSUMS]) {
        self.install(extent, checksums);
        if let Some(checksums) = self.page(extent).copied() {
            self.set_all(extent, 0, &checksums);
        }
    }

    /// Prevents eviction of a page, whether it is cached now or later.
    pub(super) fn pin(&mut self, extent: PhysicalExtent) {
        let entry = self.entries.entry(extent);
        debug_assert!(!entry.pinned, "one checkpoint at a time pins a page");
        entry.pinned = true;
    }

    /// Allows eviction again. A page that was loaded only for a checkpoint does not displace pages that reads use.
    pub(super) fn unpin(&mut self, extent: PhysicalExtent) {
        let is_over_limit = self.is_over_limit();
        let entry = self.entries.entry(extent);
        debug_assert!(entry.pinned, "only a pinned page is unpinned");
        entry.pinned = false;
        if entry.queued || !entry.is_evictable() {
            return;
        }
        if is_over_limit && !entry.referenced {
            self.keep_only_deltas(extent);
        } else {
            entry.queued = true;
            self.clock.push_back(extent);
        }
    }

    /// Marks a full page as clean and returns it for writing. It must stay pinned until the table refers to the
    /// written copy.
    pub(super) fn begin_write(&mut self, extent: PhysicalExtent) -> Option<&[Checksum; PAGE_CHECKSUMS]> {
        let entry = self.entries.entry(extent);
        debug_assert!(entry.pinned, "only pinned pages are written");
        let Contents::Full(page) = &mut entry.contents else { return None };
        debug_assert_eq!(
            usize::from(entry.holes),
            page.checksums.iter().filter(|checksum| !checksum.has_data()).count(),
            "reads can rely on the number of holes"
        );
        self.dirty_pages -= usize::from(entry.changed > 0);
        self.changed_blocks -= usize::from(std::mem::take(&mut entry.changed));
        page.changed.fill(0);
        Some(&page.checksums)
    }

    /// Returns the extents with dirty pages, in disk order.
    pub(super) fn dirty(&self) -> impl Iterator<Item = PhysicalExtent> {
        (0..).step_by(CHUNK_ENTRIES).zip(&self.entries.0).flat_map(|(first, chunk)| {
            let entries = (first..).zip(chunk.iter().flat_map(|chunk| chunk.iter()));
            entries.filter(|(_, entry)| entry.changed > 0).map(|(extent, _)| PhysicalExtent(extent))
        })
    }

    /// Removes the page of a freed or reallocated extent.
    pub(super) fn remove(&mut self, extent: PhysicalExtent) {
        let entry = self.entries.entry(extent);
        self.dirty_pages -= usize::from(entry.changed > 0);
        self.changed_blocks -= usize::from(std::mem::take(&mut entry.changed));
        match std::mem::take(&mut entry.contents) {
            Contents::Full(_) => self.full_pages -= 1,
            Contents::Deltas(deltas) => self.deltas -= deltas.len(),
        }
    }

    fn is_over_limit(&self) -> bool {
        self.full_pages + self.deltas / DELTAS_PER_PAGE > self.limit
    }

    /// Evicts pages while the cache exceeds its limit. Returns true if another call may evict more.
    pub(super) fn evict(&mut self) -> bool {
        for _ in 0..EVICTION_STEPS {
            if !self.is_over_limit() {
                return false;
            }
            let Some(extent) = self.clock.pop_front() else { return false };
            let entry = self.entries.entry(extent);
            debug_assert!(entry.queued, "an eviction candidate knows that it is queued");
            if !entry.is_evictable() {
                entry.queued = false;
            } else if std::mem::take(&mut entry.referenced) {
                self.clock.push_back(extent);
            } else {
                entry.queued = false;
                self.keep_only_deltas(extent);
            }
        }
        true
    }

    fn keep_only_deltas(&mut self, extent: PhysicalExtent) {
        let entry = self.entries.entry(extent);
        // The table may still refer to the previous page, which lacks the changes that are being written.
        assert!(!entry.pinned, "a pinned page is not evicted");
        if let Contents::Full(page) = &entry.contents {
            entry.contents = Contents::Deltas(page.deltas());
            self.deltas += usize::from(entry.changed);
            self.full_pages -= 1;
        }
    }

    /// Returns the number of full pages cached.
    pub(super) fn len(&self) -> usize {
        self.full_pages
    }
}

/// Returns the deltas of `blocks` if each of them has one.
fn find_deltas(deltas: &[Delta], blocks: Blocks) -> Option<&[Delta]> {
    let first = deltas.partition_point(|delta| delta.block < blocks.first());
    let found = deltas.get(first..first + blocks.count() as usize)?;
    (found.last()?.block < blocks.end()).then_some(found)
}

/// Inserts or replaces the deltas of the blocks from `first` on. Returns how many were inserted.
#[inline(never)]
fn set_deltas(deltas: &mut Vec<Delta>, first: u32, checksums: &[Checksum]) -> u16 {
    let mut inserted = 0;
    for (block, &checksum) in (first..).zip(checksums) {
        match deltas.binary_search_by_key(&block, |other| other.block) {
            Ok(index) => deltas[index].checksum = checksum,
            Err(index) => {
                deltas.insert(index, Delta { block, checksum });
                inserted += 1;
            }
        }
    }
    inserted
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNWRITTEN: [Checksum; PAGE_CHECKSUMS] = [Checksum::UNWRITTEN; PAGE_CHECKSUMS];

    fn install_many(cache: &mut ChecksumCache) {
        for extent in 100..200 {
            cache.install(PhysicalExtent(extent), &UNWRITTEN);
        }
    }

    #[test]
    fn changes_survive_eviction_and_reload() {
        let mut cache = ChecksumCache::new(16);
        cache.set(PhysicalExtent(1), 7, Checksum(97));
        cache.install(PhysicalExtent(1), &[Checksum(5); _]);
        cache.set(PhysicalExtent(1), 999, Checksum(99));
        install_many(&mut cache);
        let get = |cache: &mut ChecksumCache| {
            [7, 8, 999].map(|block| cache.get(PhysicalExtent(1), block).map(|sum| sum.0))
        };
        assert_eq!(get(&mut cache), [Some(97), None, Some(99)]);
        assert!(cache.get_all(PhysicalExtent(1), Blocks::new(7, 2).expect("valid range")).is_none());
        assert_eq!(cache.len(), 16);
        assert_eq!(Vec::from_iter(cache.dirty()), [PhysicalExtent(1)]);
        cache.install(PhysicalExtent(1), &[Checksum(5); _]);
        assert_eq!(get(&mut cache), [Some(97), Some(5), Some(99)]);
        cache.remove(PhysicalExtent(1));
        assert_eq!(cache.deltas, 0);
        assert_eq!(cache.changed_blocks, 0);
        assert_eq!(cache.dirty_pages, 0);
    }

    #[test]
    fn page_stays_cached_during_its_write_and_dirty_after_a_concurrent_change() {
        let mut cache = ChecksumCache::new(16);
        cache.install(PhysicalExtent(1), &UNWRITTEN);
        cache.set(PhysicalExtent(1), 0, Checksum(10));
        cache.pin(PhysicalExtent(1));
        cache.begin_write(PhysicalExtent(1)).expect("full page is cached");
        assert_eq!(Vec::from_iter(cache.dirty()), []);
        install_many(&mut cache);
        assert_eq!(cache.get(PhysicalExtent(1), 0), Some(Checksum(10)));
        cache.set(PhysicalExtent(1), 0, Checksum(11));
        cache.unpin(PhysicalExtent(1));
        assert_eq!(Vec::from_iter(cache.dirty()), [PhysicalExtent(1)]);
        install_many(&mut cache);
        assert!(!cache.has_full_page(PhysicalExtent(1)));
    }

    #[test]
    fn newly_installed_and_lost_pages_are_not_evicted() {
        let mut cache = ChecksumCache::new(1);
        cache.install_dirty(PhysicalExtent(0), &[Checksum::LOST; PAGE_CHECKSUMS]);
        install_many(&mut cache);
        assert!(cache.has_full_page(PhysicalExtent(0)) && cache.has_full_page(PhysicalExtent(199)));
        assert!(cache.is_checkpoint_due());
    }

    #[test]
    fn checkpoint_does_not_displace_cached_pages() {
        let mut cache = ChecksumCache::new(1);
        cache.install(PhysicalExtent(0), &UNWRITTEN);
        cache.pin(PhysicalExtent(1));
        cache.install(PhysicalExtent(1), &UNWRITTEN);
        cache.unpin(PhysicalExtent(1));
        assert!(cache.has_full_page(PhysicalExtent(0)) && cache.len() == 1);
    }
}
