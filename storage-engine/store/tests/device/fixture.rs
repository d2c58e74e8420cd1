//! A hand-built image of a crashed device that contains every kind of structure.

use std::cell::Cell;

use ashlar_io::{BLOCK_BYTES, PrimaryEpoch, SegmentIndex, VolumeId};
use ashlar_sim::disk::SimDisk;
use ashlar_store::device::inspect::EventKind;
use ashlar_store::format::{
    Allocation, BlockLocation, ChangeSubject, DeviceId, Entry, JournalBuilder, JournalHeader, PageRef,
    PhysicalExtent, Record, Root, ShardEntry, Slab, SlabEntry, SlabHeader, Slot, Superblock, TablePage,
    checksum_page, table,
};
use ashlar_store::lane::{Origin, ShardSlot, ShardStage};
use ashlar_store::{
    Blocks, Checksum, Checksummer, ExtentId, ExtentIndex, SegmentId, ShardId, ShardIndex, Version,
};
use uuid::Uuid;

use crate::device::disk::{TestDisk, blank_disk};
use crate::device::format::{format, options};

/// 64 GiB, so that a slab has 64 extents.
const BLOCKS: u64 = 1 << 24;
pub(crate) const LANE: u32 = 1;
pub(crate) const SLAB: Slab = Slab(3);
const SHARD: ShardSlot = ShardSlot(0);
const SEGMENT: SegmentId = SegmentId { volume: VolumeId(Uuid::from_u128(0xabc)), index: SegmentIndex(2) };
/// Journal blocks from the tail to the end.
pub(crate) const JOURNAL: std::ops::RangeInclusive<u64> = 10..=13;

/// The device image and the extents used in it.
pub(crate) struct Fixture {
    pub(crate) disk: SimDisk,
    pub(crate) superblock: Superblock,
    /// Unchanged since the checkpoint, with eight blocks.
    pub(crate) unchanged: PhysicalExtent,
    /// Block 5 has an in-doubt overwrite; block 6 has a write since the checkpoint that landed.
    pub(crate) changed: PhysicalExtent,
    /// Allocated since the checkpoint; block 0 was written.
    pub(crate) fresh: PhysicalExtent,
    /// Freed since the checkpoint.
    pub(crate) freed: PhysicalExtent,
    end: Cell<JournalEnd>,
}

/// Position of the next journal block.
#[derive(Debug, Clone, Copy)]
struct JournalEnd {
    sequence: u64,
    predecessor: u32,
    first_record: u64,
}

pub(crate) fn id(index: u32) -> ExtentId {
    ExtentId { segment: SEGMENT, index: ExtentIndex(index) }
}

/// Returns block contents that are unique to the extent, block and version.
pub(crate) fn bytes(index: u32, block: u32, version: u8) -> [u8; BLOCK_BYTES] {
    let mut bytes = [version; BLOCK_BYTES];
    bytes[..4].copy_from_slice(&index.to_le_bytes());
    bytes[4..8].copy_from_slice(&block.to_le_bytes());
    bytes
}

pub(crate) fn checksum(index: u32, block: u32, version: u8) -> Checksum {
    Checksummer::new(id(index)).checksum(block, &bytes(index, block, version))
}

pub(crate) fn version(sequence: u64) -> Version {
    Version { epoch: PrimaryEpoch(1), sequence }
}

fn shard() -> ShardEntry {
    ShardEntry {
        slot: SHARD,
        shard: ShardId { segment: SEGMENT, index: ShardIndex(0) },
        stage: ShardStage::Live,
        committed: version(4),
        base: version(4),
    }
}

fn subject(extent: PhysicalExtent, index: u32, sequence: u64) -> ChangeSubject {
    ChangeSubject {
        extent,
        shard: SHARD,
        index: ExtentIndex(index),
        version: version(sequence),
        origin: Origin::Shard,
        carried: false,
    }
}

fn one(block: u32) -> Blocks {
    Blocks::new(block, 1).expect("valid block range")
}

/// What a record says about the data of one block.
struct Written {
    block: u32,
    checksum: [Checksum; 1],
}

impl Written {
    fn new(index: u32, block: u32, version: u8) -> Self {
        Self { block, checksum: [checksum(index, block, version)] }
    }

    fn record(&self, subject: ChangeSubject, log_address: Option<u64>) -> Record<'_> {
        Record::Write { subject, blocks: one(self.block), checksums: self.checksum[..].into(), log_address }
    }
}

/// Returns the expected history of block 5 of [`Fixture::changed`].
pub(crate) fn events() -> Vec<(u64, bool, EventKind)> {
    vec![(105, false, EventKind::Written { checksum: checksum(32, 5, 2), log_address: None })]
}

impl Fixture {
    pub(crate) fn new() -> Self {
        let disk = blank_disk(BLOCKS);
        let superblock = format(&disk, &options(7)).expect("format empty disk");
        let extent = |index| superblock.layout.extent(SLAB, index);
        let unchanged = extent(0);
        let changed = extent(1);
        let fresh = extent(2);
        let freed = extent(63);
        let end = Cell::new(JournalEnd { sequence: *JOURNAL.start(), predecessor: 77, first_record: 100 });
        let fixture = Self { disk, superblock, unchanged, changed, fresh, freed, end };
        fixture.slab_header(Some(LANE), 1);
        let pages = fixture.table();
        fixture.root(pages);
        fixture.journal();
        fixture
    }

    fn device(&self) -> DeviceId {
        self.superblock.device
    }

    /// Overwrites both copies of a metadata block with the output of `fill`.
    fn put(&self, address: u64, fill: impl FnOnce(&mut [u8], BlockLocation)) {
        let mut block = [0; BLOCK_BYTES];
        fill(&mut block, BlockLocation { device: self.device(), address });
        self.put_bytes(address, &block);
    }

    fn put_bytes(&self, address: u64, bytes: &[u8]) {
        for address in self.superblock.layout.copies(address) {
            self.disk.poke(address * BLOCK_BYTES as u64, bytes);
        }
    }

    pub(crate) fn data(&self, extent: PhysicalExtent, index: u32, block: u32, version: u8) {
        let address = self.superblock.layout.extent_block(extent, block);
        self.disk.poke(address * BLOCK_BYTES as u64, &bytes(index, block, version));
    }

    fn checksums(
        &self,
        extent: PhysicalExtent,
        generation: u64,
        index: u32,
        blocks: std::ops::Range<u32>,
    ) -> Entry {
        let mut checksums = [Checksum::UNWRITTEN; checksum_page::PAGE_CHECKSUMS];
        for block in blocks {
            checksums[block as usize] = checksum(index, block, 1);
            self.data(extent, index, block, 1);
        }
        checksums[100] = Checksum::ZERO;
        let mut page = PageRef { generation, crc: 0 };
        let address = self.superblock.layout.checksum_page(extent, Slot::of(generation));
        self.put(address, |block, location| {
            page = checksum_page::encode(block, location, generation, &checksums)
        });
        let allocation = Allocation {
            map: None,
            extent: id(index),
            shard: SHARD,
            last: version(3),
            page_crc: Some(page.crc),
        };
        Entry { page_generation: generation, allocation: Some(allocation) }
    }

    /// Writes the checkpointed table pages.
    fn table(&self) -> Vec<Option<PageRef>> {
        let mut entries = vec![Entry::default(); 64];
        for (extent, generation, index) in
            [(self.unchanged, 1, 0), (self.changed, 2, 32), (self.freed, 5, 96)]
        {
            let (_, offset) = self.superblock.layout.slab_of(extent);
            entries[offset as usize] = self.checksums(extent, generation, index, 0..8);
        }
        let pages = entries.chunks(63).zip(0..).map(|(entries, page)| {
            let mut written = None;
            let address = self.superblock.layout.slab(SLAB).table_page(page, Slot::Even);
            self.put(address, |block, location| {
                written = Some(table::encode_page(
                    block,
                    location,
                    2,
                    TablePage { slab: SLAB, number: page },
                    entries,
                ));
            });
            written
        });
        pages.collect()
    }

    fn root(&self, pages: Vec<Option<PageRef>>) {
        let root = Root {
            generation: 2,
            lane: LANE,
            incarnation: 3,
            tail: *JOURNAL.start(),
            first_record: 100,
            acked_through: *JOURNAL.end() - 1,
            slabs: vec![SlabEntry { slab: SLAB, owner_generation: 1, pages }],
            shards: vec![shard()],
            summaries: Vec::new(),
            damage: None,
        };
        let image =
            root.encode(&self.superblock.layout, self.device()).expect("data fits in the slot or block");
        self.put_bytes(image.slot.first, &image.first);
        self.put_bytes(image.slot.first + 1, &image.body);
    }

    fn journal(&self) {
        let landed = Written::new(32, 6, 1);
        let unknown = Written::new(32, 5, 2);
        let fresh = Written::new(64, 0, 1);
        let records: [&[Record<'_>]; 4] = [
            &[
                landed.record(subject(self.changed, 32, 5), None),
                Record::Free { subject: subject(self.freed, 96, 6) },
            ],
            &[
                Record::Allocate { subject: subject(self.fresh, 64, 7), extent_id: id(64) },
                fresh.record(subject(self.fresh, 64, 7), None),
                Record::Zero { subject: subject(self.changed, 32, 8), blocks: one(7) },
            ],
            &[unknown.record(subject(self.changed, 32, 9), None)],
            &[Record::Committed { shard: SHARD, version: version(7) }],
        ];
        for block in records {
            self.append(block);
        }
        self.data(self.changed, 32, 6, 1);
        self.data(self.fresh, 64, 0, 1);
    }

    /// Appends a journal block.
    fn append(&self, records: &[Record<'_>]) {
        let JournalEnd { sequence, predecessor, first_record } = self.end.get();
        let mut builder = JournalBuilder::new(vec![0; BLOCK_BYTES]);
        for record in records {
            builder.push(record).expect("data fits in the slot or block");
        }
        let header = JournalHeader {
            sequence,
            incarnation: 3,
            predecessor,
            first_record,
            acked_through: sequence - 1,
            landed: first_record.min(105),
        };
        let first_record = first_record + u64::from(builder.records());
        let (block, predecessor) = builder.seal(&header, &self.superblock.layout, self.device(), LANE);
        let address = self.superblock.layout.journal_block(LANE, sequence);
        self.disk.poke(address * BLOCK_BYTES as u64, &block);
        self.end.set(JournalEnd { sequence: sequence + 1, predecessor, first_record });
    }

    /// Logs an overwrite of `block` of [`Fixture::changed`]. Returns the address of the copy.
    pub(crate) fn log_write(&self, block: u32) -> u64 {
        let log = self.superblock.layout.extent(SLAB, 10);
        self.data(log, 32, block, 2);
        let address = self.superblock.layout.extent_block(log, block);
        self.append(&[Written::new(32, block, 2).record(subject(self.changed, 32, 10), Some(address))]);
        address
    }

    /// Journals a commit watermark.
    pub(crate) fn commit(&self, sequence: u64) {
        self.append(&[Record::Committed { shard: SHARD, version: version(sequence) }]);
    }

    /// Writes a header of the slab.
    pub(crate) fn slab_header(&self, owner: Option<u32>, generation: u64) {
        let header = SlabHeader { slab: SLAB, owner, generation };
        let address = self.superblock.layout.slab(SLAB).header(Slot::of(generation));
        self.put(address, |block, location| header.encode(block, location));
    }

    /// Corrupts both copies of a metadata block.
    pub(crate) fn lose(&self, address: u64) {
        for address in self.superblock.layout.copies(address) {
            self.corrupt(address);
        }
    }

    /// Changes one byte of a block.
    pub(crate) fn corrupt(&self, address: u64) {
        let byte = self.disk.block(address)[90];
        self.disk.poke(address * BLOCK_BYTES as u64 + 90, &[byte ^ 1]);
    }
}
