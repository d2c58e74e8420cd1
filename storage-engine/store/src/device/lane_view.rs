//! Offline, read-only reconstruction of a lane's state from its root and journal.
//!
//! Unlike recovery, this does not resolve in-doubt blocks: it keeps every version that a block may have (PROTOCOL S1).

use std::collections::BTreeMap;

use ashlar_io::{DiskError, World};

use super::block_io::BlockIo;
use super::journal_scan::{self, JournalSummary};
use crate::checksum::Checksum;
use crate::format::checksum_page::{self, PAGE_CHECKSUMS};
use crate::format::{
    Allocation, BlockLocation, ChangeSubject, Entry, PageRef, PhysicalExtent, Record, Root, ShardEntry, Slab,
    SlabEntry, SlabHeader, Slot, Superblock, TablePage, Tag,
};
use crate::ids::Blocks as BlockRange;
use crate::lane::copies::{self, Copies};
use crate::lane::recovery::chain::Candidate;
use crate::lane::spares::StoredSpares;
use crate::lane::{LaneLocation, ShardSlot};

/// The even and the odd slot of a structure.
pub(super) type Slots<T> = [Copies<T>; 2];

/// Returns the contents of the valid slot with the highest generation.
pub(super) fn newest<T>(slots: &Slots<T>, generation: impl Fn(&T) -> u64) -> Option<&T> {
    copies::newest(slots, generation).map(|(contents, _)| contents)
}

/// A slab of a lane.
#[derive(Debug)]
pub(super) struct SlabView {
    pub(super) generation: u64,
    /// One entry per extent, after journal replay.
    pub(super) entries: Vec<Entry>,
}

/// Journaled versions of a block, which override its checksum page.
#[derive(Debug, Default, Clone)]
pub(super) struct JournaledBlock {
    /// Checksum of the newest landed write, if it is in the journal.
    pub(super) landed: Option<Checksum>,
    /// The writes that may have landed, oldest first.
    pub(super) in_doubt: Vec<Candidate>,
}

/// Reconstructed state of a lane.
#[derive(Debug)]
pub(super) struct LaneView {
    pub(super) lane: u32,
    pub(super) roots: Slots<Root>,
    /// The live part of the journal; `None` without a valid root.
    pub(super) journal: Option<JournalSummary>,
    pub(super) slabs: BTreeMap<Slab, SlabView>,
    pub(super) shards: BTreeMap<ShardSlot, ShardEntry>,
    /// The table pages that have a bad copy.
    pub(super) bad_pages: Vec<(TablePage, Copies<Vec<Entry>>)>,
    /// Journaled versions, by extent and block.
    pub(super) journaled: BTreeMap<PhysicalExtent, BTreeMap<u32, JournaledBlock>>,
    /// Journaled tags, which override the pack maps, by extent and cell.
    pub(super) tags: BTreeMap<PhysicalExtent, BTreeMap<u32, Tag>>,
    pub(super) spares: StoredSpares,
}

/// Reads all slab headers, indexed by slab.
pub(super) async fn slab_headers<W: World>(
    blocks: &BlockIo<'_, W>,
    superblock: &Superblock,
) -> Result<Vec<Slots<SlabHeader>>, DiskError> {
    let layout = &superblock.layout;
    let mut headers = Vec::new();
    for slab in (0..layout.slabs()).map(Slab) {
        headers.push(
            copies::read_slab_headers(blocks.world, blocks.disk, superblock.device, layout, slab).await?,
        );
    }
    Ok(headers)
}

/// Reads both copies of the checksum page of `extent`.
pub(super) async fn read_checksum_page<W: World>(
    blocks: &BlockIo<'_, W>,
    Superblock { layout, device, .. }: &Superblock,
    extent: PhysicalExtent,
    page: PageRef,
) -> Result<Copies<Box<[Checksum; PAGE_CHECKSUMS]>>, DiskError> {
    let address = layout.checksum_page(extent, Slot::of(page.generation));
    let location = BlockLocation { device: *device, address };
    let read = async |address| {
        let bytes = blocks.read_metadata(address, 1).await?;
        Ok(bytes.and_then(|bytes| checksum_page::decode(&bytes, location, page)))
    };
    Copies::read(layout.copies(address), read, |_| page.generation).await
}

impl LaneView {
    /// Returns the newest valid root.
    pub(super) fn root(&self) -> Option<&Root> {
        newest(&self.roots, |root| root.generation)
    }

    /// Reads all lane metadata except checksum pages.
    pub(super) async fn read<W: World>(
        blocks: &BlockIo<'_, W>,
        superblock: &Superblock,
        headers: &[Slots<SlabHeader>],
        lane: u32,
    ) -> Result<Self, DiskError> {
        let site = LaneLocation { device: superblock.device, layout: superblock.layout, lane };
        let mut view = Self {
            lane,
            roots: copies::read_roots(blocks.world, blocks.disk, &site).await?,
            journal: None,
            slabs: BTreeMap::new(),
            shards: BTreeMap::new(),
            bad_pages: Vec::new(),
            journaled: BTreeMap::new(),
            tags: BTreeMap::new(),
            spares: StoredSpares::read(blocks.world, blocks.disk, &site).await?,
        };
        let Some(root) = view.root().cloned() else { return Ok(view) };
        view.read_slabs(blocks, superblock, headers, &root).await?;
        view.shards = root.shards.iter().map(|shard| (shard.slot, *shard)).collect();
        // Watermarks in later blocks apply to records in earlier ones, so the ring is read twice.
        let journal = journal_scan::scan(blocks, superblock, &root, |_| {}).await?;
        let layout = superblock.layout;
        journal_scan::scan(blocks, superblock, &root, |block| {
            for (number, record) in block.records() {
                let landed = number < journal.landed;
                Replay { view: &mut view, extents: layout.extents_per_slab(), landed }.record(&record);
            }
        })
        .await?;
        view.journal = Some(journal);
        Ok(view)
    }

    /// Loads the lane's slabs: those in the root, minus any released and plus any acquired since the checkpoint
    /// (PROTOCOL S7).
    async fn read_slabs<W: World>(
        &mut self,
        blocks: &BlockIo<'_, W>,
        superblock: &Superblock,
        headers: &[Slots<SlabHeader>],
        root: &Root,
    ) -> Result<(), DiskError> {
        let in_root: BTreeMap<Slab, &SlabEntry> =
            root.slabs.iter().map(|entry| (entry.slab, entry)).collect();
        for (slab, header) in (0..).map(Slab).zip(headers) {
            let header = newest(header, |header| header.generation);
            let root_entry = in_root.get(&slab);
            let generation = match (header, root_entry) {
                (Some(header), _) if header.owner == Some(self.lane) => header.generation,
                // If the header is invalid or older than the root entry, the current header was lost: trust the root.
                (header, Some(entry))
                    if header.is_none_or(|header| header.generation < entry.owner_generation) =>
                {
                    entry.owner_generation
                }
                _ => continue,
            };
            let entries = match root_entry {
                Some(entry) if entry.owner_generation == generation => {
                    self.read_pages(blocks, superblock, slab, &entry.pages).await?
                }
                _ => vec![Entry::default(); superblock.layout.extents_per_slab() as usize],
            };
            self.slabs.insert(slab, SlabView { generation, entries });
        }
        Ok(())
    }

    async fn read_pages<W: World>(
        &mut self,
        blocks: &BlockIo<'_, W>,
        superblock: &Superblock,
        slab: Slab,
        pages: &[Option<PageRef>],
    ) -> Result<Vec<Entry>, DiskError> {
        let site = LaneLocation { device: superblock.device, layout: superblock.layout, lane: self.lane };
        let layout = superblock.layout.slab(slab);
        let mut entries = Vec::new();
        for (number, expected) in (0..).zip(pages) {
            let page = TablePage { slab, number };
            let free = vec![Entry::default(); layout.entries(number) as usize];
            let Some(expected) = expected else {
                entries.extend(free);
                continue;
            };
            let read = copies::read_table_page(blocks.world, blocks.disk, &site, page, *expected).await?;
            entries.extend(read.contents.as_ref().unwrap_or(&free));
            if !read.bad.is_empty() {
                self.bad_pages.push((page, read));
            }
        }
        Ok(entries)
    }

    /// Returns the number of blocks of an extent that have writes above the landed watermark.
    pub(super) fn in_doubt_blocks(&self, extent: PhysicalExtent) -> usize {
        let blocks = self.journaled.get(&extent).into_iter().flat_map(BTreeMap::values);
        blocks.filter(|block| !block.in_doubt.is_empty()).count()
    }

    /// Iterates over all allocated extents.
    pub(super) fn allocations(
        &self,
        extents_per_slab: u32,
    ) -> impl Iterator<Item = (PhysicalExtent, &Entry, &Allocation)> {
        self.slabs.iter().flat_map(move |(slab, view)| {
            let first = slab.0 * extents_per_slab;
            (first..).map(PhysicalExtent).zip(&view.entries).filter_map(|(extent, entry)| {
                entry.allocation.as_ref().map(|allocation| (extent, entry, allocation))
            })
        })
    }
}

/// Applies one journal record to a view.
struct Replay<'a> {
    view: &'a mut LaneView,
    /// Number of extents per slab.
    extents: u32,
    /// The record's data is durable.
    landed: bool,
}

impl Replay<'_> {
    fn record(&mut self, record: &Record<'_>) {
        match record {
            Record::Write { subject, .. } | Record::Zero { subject, .. } | Record::Free { subject }
                // A carried record is already checkpointed and is kept only for replication.
                if subject.carried => {}
            Record::Write { subject, blocks, checksums, log_address } => {
                self.change(subject, *blocks, checksums.iter(), *log_address);
            }
            Record::Zero { subject, blocks } => {
                // A zero record has no data write, so it counts as landed.
                self.landed = true;
                self.change(subject, *blocks, std::iter::repeat(Checksum::ZERO), None);
            }
            Record::Placed { subject, blocks, tag, checksums, log_address } => {
                let tags = (blocks.first()..blocks.end()).zip(tag.per_cell());
                self.view.tags.entry(subject.extent).or_default().extend(tags);
                self.landed |= tag.kind.marker().is_some();
                let markers = tag.kind.marker().into_iter().cycle();
                self.change(subject, *blocks, checksums.iter().chain(markers), *log_address);
            }
            Record::Allocate { subject, extent_id } => {
                self.view.tags.remove(&subject.extent);
                self.view.journaled.remove(&subject.extent);
                if let Some(entry) = self.entry(subject.extent) {
                    entry.allocation = Some(Allocation {
                        extent: *extent_id,
                        shard: subject.shard,
                        last: subject.version,
                        page_crc: None,
                        map: None,
                    });
                }
            }
            Record::Free { subject } => {
                self.view.journaled.remove(&subject.extent);
                if let Some(entry) = self.entry(subject.extent) {
                    entry.allocation = None;
                }
            }
            Record::Imported { extent, version } => {
                self.mark(*extent, |allocation| allocation.last = allocation.last.max(*version));
            }
            Record::Resolved { extent, block, checksum } => {
                if self.landed && self.entry(*extent).is_some_and(|entry| entry.allocation.is_some()) {
                    let journaled = self.view.journaled.entry(*extent).or_default();
                    journaled.entry((*block).into()).or_default().landed = Some(*checksum);
                }
            }
            Record::Committed { shard, version } => {
                if let Some(shard) = self.view.shards.get_mut(shard) {
                    shard.committed = shard.committed.max(*version);
                }
            }
            Record::Shard(entry) => {
                let known = self.view.shards.get(&entry.slot).filter(|known| known.shard == entry.shard);
                let committed = known.map_or(entry.committed, |known| known.committed.max(entry.committed));
                self.view.shards.insert(entry.slot, ShardEntry { committed, ..*entry });
            }
            Record::ShardRemoved { shard } => {
                self.view.shards.remove(shard);
            }
            Record::SlabReleased { slab, generation } => {
                if self.view.slabs.get(slab).is_some_and(|view| view.generation == *generation) {
                    self.view.slabs.remove(slab);
                    let first = slab.0 * self.extents;
                    for extent in (first..first + self.extents).map(PhysicalExtent) {
                        self.view.journaled.remove(&extent);
                    }
                }
            }
            // Slab ownership comes from the header, which is written before the record. The other kinds change no
            // state.
            Record::SlabAcquired { .. } | Record::Empty { .. } | Record::Updated { .. } => {}
            Record::Damaged { .. } | Record::Repaired(_) => {}
        }
    }

    /// Returns an extent's entry if this lane owns its slab.
    fn entry(&mut self, extent: PhysicalExtent) -> Option<&mut Entry> {
        let slab = Slab(extent.0 / self.extents);
        let index = (extent.0 % self.extents) as usize;
        self.view.slabs.get_mut(&slab)?.entries.get_mut(index)
    }

    fn mark(&mut self, extent: PhysicalExtent, mark: impl FnOnce(&mut Allocation)) {
        if let Some(allocation) = self.entry(extent).and_then(|entry| entry.allocation.as_mut()) {
            mark(allocation);
        }
    }

    fn change(
        &mut self,
        subject: &ChangeSubject,
        blocks: BlockRange,
        checksums: impl Iterator<Item = Checksum>,
        first_copy: Option<u64>,
    ) {
        let landed = self.landed;
        let Some(allocation) = self.entry(subject.extent).and_then(|entry| entry.allocation.as_mut()) else {
            return;
        };
        allocation.last = allocation.last.max(subject.version);
        let journaled = self.view.journaled.entry(subject.extent).or_default();
        for (offset, checksum) in (0..blocks.count()).zip(checksums) {
            let block = journaled.entry(blocks.first() + offset).or_default();
            if landed {
                block.landed = Some(checksum);
                block.in_doubt.clear();
            } else {
                block.in_doubt.push(Candidate {
                    subject: *subject,
                    checksum,
                    log_address: first_copy.map(|first| first + u64::from(offset)),
                });
            }
        }
    }
}
