//! A fully populated sample of each on-disk structure.

use ashlar_io::{NodeId, PoolId, PrimaryEpoch, SegmentIndex, VolumeId};
use ashlar_store::format::layout::ENTRIES_PER_PAGE;
use ashlar_store::format::superblock::Superblock;
use ashlar_store::format::{
    Allocation, BadBlock, BlockLocation, CatalogHeader, CatalogImage, ChangeSubject, DeviceId, Entry,
    JournalBlock, JournalBuilder, JournalHeader, Label, Layout, PageRef, PhysicalExtent, RecentBlocks,
    Record, RecordChecksums, Root, RootHeader, ShardEntry, Slab, SlabEntry, SlabHeader, Slot, TablePage, Tag,
    TagKind, checksum_page, table,
};
use ashlar_store::lane::{Origin, ShardSlot, ShardStage};
use ashlar_store::{Blocks, Checksum, ExtentId, ExtentIndex, Layer, SegmentId, ShardId, ShardIndex, Version};
use uuid::Uuid;

/// A device of 64 GiB: 64 extents in a slab, so that there is a second table page with one entry.
pub(crate) fn layout() -> Layout {
    Layout::plan(1 << 24, 4).expect("plan 64 GiB layout")
}

pub(crate) const DEVICE: DeviceId = DeviceId(Uuid::from_u128(0x0102_0304_0506_4708_890a_0b0c_0d0e_0f10));
const VOLUME: VolumeId = VolumeId(Uuid::from_u128(0x1112_1314_1516_4718_991a_1b1c_1d1e_1f20));
const SEGMENT: SegmentId = SegmentId { volume: VOLUME, index: SegmentIndex(7) };
const LANE: u32 = 2;

fn block() -> Vec<u8> {
    vec![0xa5; 4096]
}

/// An encoded sample and a function that decodes bytes and compares them with it.
pub(crate) struct Sample {
    pub(crate) name: &'static str,
    pub(crate) bytes: Vec<u8>,
    pub(crate) open: fn(&[u8]) -> Decoded,
}

/// Result of decoding bytes and comparing them with the sample.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Decoded {
    Same,
    Different,
    Rejected,
}

fn compare<T: PartialEq, E>(opened: Result<T, E>, expected: &T) -> Decoded {
    match opened {
        Ok(value) if value == *expected => Decoded::Same,
        Ok(_) => Decoded::Different,
        Err(_) => Decoded::Rejected,
    }
}

pub(crate) fn all() -> Vec<Sample> {
    vec![
        Sample { name: "superblock", bytes: superblock_bytes(), open: open_superblock },
        Sample { name: "catalog", bytes: catalog_bytes(), open: open_catalog },
        Sample { name: "root", bytes: root_bytes(), open: open_root },
        Sample { name: "slab-header", bytes: slab_header_bytes(), open: open_slab_header },
        Sample { name: "table-page", bytes: table_page_bytes().0, open: open_table_page },
        Sample { name: "checksum-page", bytes: checksum_page_bytes().0, open: open_checksum_page },
        Sample { name: "journal-block", bytes: journal_bytes(), open: open_journal },
    ]
}

fn superblock() -> Superblock {
    Superblock {
        generation: 3,
        device: DEVICE,
        node: NodeId(Uuid::from_u128(0x22)),
        pool: PoolId(Uuid::from_u128(0x23)),
        layout: layout(),
        formatted_at: 1_800_000_000,
        non_atomic_writes: true,
        label: Label::new("rack 4, bay 2 – größer").expect("valid label"),
    }
}

fn superblock_bytes() -> Vec<u8> {
    let mut bytes = block();
    superblock().encode(&mut bytes, 1);
    bytes
}

fn open_superblock(bytes: &[u8]) -> Decoded {
    compare(Superblock::decode(bytes, 1), &superblock())
}

const CATALOG: &[u8] = b"what replication keeps about its replicas";

fn catalog_bytes() -> Vec<u8> {
    let image = CatalogImage::new(&layout(), DEVICE, 8, CATALOG).expect("data fits in the slot or block");
    [image.first, image.body].concat()
}

fn open_catalog(bytes: &[u8]) -> Decoded {
    let (first, body) = bytes.split_at(4096.min(bytes.len()));
    let bytes = CatalogHeader::decode(first, &layout(), DEVICE, Slot::Even)
        .and_then(|header| Ok((header.generation, header.open_body(body)?)));
    compare(bytes, &(8, CATALOG))
}

pub(crate) fn shard_entry(slot: u32) -> ShardEntry {
    ShardEntry {
        slot: ShardSlot(slot),
        shard: ShardId { segment: SEGMENT, index: ShardIndex(slot % 32) },
        stage: ShardStage::Live,
        committed: Version { epoch: PrimaryEpoch(4), sequence: 1000 + u64::from(slot) },
        base: Version { epoch: PrimaryEpoch(3), sequence: 900 },
    }
}

fn root() -> Root {
    let page = |generation| Some(PageRef { generation, crc: 0x1234_5678 ^ generation as u32 });
    Root {
        generation: 5,
        lane: LANE,
        incarnation: 9,
        tail: 70_000,
        first_record: 5_000_000,
        damage: None,
        summaries: Vec::new(),
        acked_through: 70_009,
        slabs: vec![
            SlabEntry { slab: Slab(0), owner_generation: 1, pages: vec![page(3), None] },
            SlabEntry { slab: Slab(200), owner_generation: 6, pages: vec![page(2), page(u64::MAX)] },
        ],
        shards: vec![shard_entry(0), shard_entry(31)],
    }
}

fn root_bytes() -> Vec<u8> {
    let image = root().encode(&layout(), DEVICE).expect("data fits in the slot or block");
    [image.first, image.body].concat()
}

fn open_root(bytes: &[u8]) -> Decoded {
    let (first, body) = bytes.split_at(4096.min(bytes.len()));
    let layout = layout();
    let opened = RootHeader::decode(first, &layout, DEVICE, LANE, Slot::Odd)
        .and_then(|header| header.decode_body(body, &layout));
    compare(opened, &root())
}

fn slab_header() -> SlabHeader {
    SlabHeader { slab: Slab(11), owner: Some(LANE), generation: 12 }
}

fn slab_header_location() -> BlockLocation {
    BlockLocation { device: DEVICE, address: layout().slab(Slab(11)).header(Slot::Even) }
}

fn slab_header_bytes() -> Vec<u8> {
    let mut bytes = block();
    slab_header().encode(&mut bytes, slab_header_location());
    bytes
}

fn open_slab_header(bytes: &[u8]) -> Decoded {
    compare(SlabHeader::decode(bytes, slab_header_location(), &layout(), Slab(11)), &slab_header())
}

const TABLE_PAGE: TablePage = TablePage { slab: Slab(5), number: 0 };

fn table_location() -> BlockLocation {
    BlockLocation { device: DEVICE, address: layout().table_page(TABLE_PAGE, Slot::Odd) }
}

fn entries() -> Vec<Entry> {
    let allocation = |index: u32| Allocation {
        map: None,
        extent: ExtentId { segment: SEGMENT, index: ExtentIndex(index) },
        shard: ShardSlot(index % 32),
        last: Version { epoch: PrimaryEpoch(4), sequence: 0x1_0000_0000 + u64::from(index) },
        page_crc: (!index.is_multiple_of(5)).then_some(0xdead_0000 | index),
    };
    (0..ENTRIES_PER_PAGE)
        .map(|index| Entry {
            page_generation: u64::from(index),
            allocation: (!index.is_multiple_of(7)).then(|| allocation(index)),
        })
        .collect()
}

fn table_page_bytes() -> (Vec<u8>, PageRef) {
    let mut bytes = block();
    let page = table::encode_page(&mut bytes, table_location(), 21, TABLE_PAGE, &entries());
    (bytes, page)
}

fn open_table_page(bytes: &[u8]) -> Decoded {
    // Take the expected CRC from the page itself, so that mutated and resealed pages reach entry validation.
    let crc = bytes.get(4..8).and_then(|crc| crc.try_into().ok()).map_or(0, u32::from_le_bytes);
    let expected = PageRef { generation: 21, crc };
    compare(table::decode_page(bytes, table_location(), expected, &layout(), TABLE_PAGE), &entries())
}

fn checksum_location() -> BlockLocation {
    BlockLocation { device: DEVICE, address: layout().checksum_page(PhysicalExtent(70), Slot::Even) }
}

fn checksums() -> [Checksum; checksum_page::PAGE_CHECKSUMS] {
    std::array::from_fn(|block| Checksum((block as u32).wrapping_mul(0x9e37_79b9) % 0xffff_fff0))
}

fn checksum_page_bytes() -> (Vec<u8>, PageRef) {
    let mut bytes = block();
    let page = checksum_page::encode(&mut bytes, checksum_location(), 4, &checksums());
    (bytes, page)
}

fn open_checksum_page(bytes: &[u8]) -> Decoded {
    let (_, page) = checksum_page_bytes();
    compare(checksum_page::decode(bytes, checksum_location(), page).map(|checksums| *checksums), &checksums())
}

fn subject(origin: Origin, carried: bool) -> ChangeSubject {
    ChangeSubject {
        extent: PhysicalExtent(70),
        shard: ShardSlot(3),
        index: ExtentIndex(8000),
        version: Version { epoch: PrimaryEpoch(4), sequence: 77 },
        origin,
        carried,
    }
}

const CHECKSUMS: [Checksum; 3] = [Checksum(2), Checksum(0xffff_ffff), Checksum(0x8000_0001)];

/// Returns a write and a placement of data.
pub(crate) fn data_records(log_address: Option<u64>) -> [Record<'static>; 2] {
    let subject = subject(Origin::Shard, false);
    let blocks = Blocks::new(17, 3).expect("valid block range");
    let tag = Tag { kind: TagKind::Data, layer: Layer(6), index: ExtentIndex(40), blocks };
    let checksums = CHECKSUMS[..].into();
    [
        Record::Write { subject, blocks, checksums, log_address },
        Record::Placed { subject, blocks, tag, checksums, log_address },
    ]
}

/// Returns the records of the sample journal block.
pub(crate) fn records() -> Vec<Record<'static>> {
    let extent = PhysicalExtent(70);
    let shard = ShardSlot(3);
    let version = Version { epoch: PrimaryEpoch(4), sequence: 0x1_0000_0001 };
    let blocks = |first, count| Blocks::new(first, count).expect("valid block range");
    vec![
        Record::Write {
            subject: subject(Origin::Shard, false),
            blocks: blocks(1021, 3),
            checksums: RecordChecksums::from(&CHECKSUMS[..]),
            log_address: None,
        },
        Record::Zero { subject: subject(Origin::Copy, false), blocks: Blocks::ALL },
        Record::Allocate {
            subject: subject(Origin::Shard, true),
            extent_id: ExtentId { segment: SEGMENT, index: ExtentIndex(8000) },
        },
        Record::Free { subject: subject(Origin::Copy, true) },
        Record::Resolved { extent, block: 1023, checksum: CHECKSUMS[0] },
        Record::Committed { shard, version },
        Record::Shard(shard_entry(3)),
        Record::ShardRemoved { shard },
        Record::SlabAcquired { slab: Slab(9), generation: 2 },
        Record::SlabReleased { slab: Slab(9), generation: 3 },
        Record::Empty { shard, version, carried: false },
        Record::Empty { shard, version, carried: true },
        Record::Imported { extent, version },
        Record::Shard(ShardEntry { stage: ShardStage::Incoming, ..shard_entry(3) }),
        Record::Shard(ShardEntry { stage: ShardStage::Retired, ..shard_entry(3) }),
    ]
}

fn journal_header() -> JournalHeader {
    JournalHeader {
        sequence: 100_001,
        incarnation: 9,
        predecessor: 0xcafe_f00d,
        first_record: 0x1_0000_0000,
        acked_through: 99_999,
        landed: 0xffff_fff0,
    }
}

/// Returns a block with the copies of two predecessors, which have one record each.
fn journal_bytes() -> Vec<u8> {
    let mut recent = RecentBlocks::default();
    let mut seal = |age: u64, records: &[Record<'_>]| {
        let mut builder = JournalBuilder::new(block());
        for record in records {
            builder.push(record).expect("records fit in one block");
        }
        let newest = journal_header();
        let header = JournalHeader {
            sequence: newest.sequence - age,
            first_record: newest.first_record - age,
            ..newest
        };
        builder.seal_with_copies(&header, &mut recent, &layout(), DEVICE, LANE).0
    };
    seal(2, &records()[..1]);
    seal(1, &records()[1..2]);
    seal(0, &records())
}

fn open_journal(bytes: &[u8]) -> Decoded {
    let layout = layout();
    let address = layout.journal_block(LANE, journal_header().sequence);
    match JournalBlock::open(bytes, &layout, DEVICE, LANE, address) {
        Err(_) => Decoded::Rejected,
        Ok(block) => {
            let numbered = block.records().collect::<Vec<_>>();
            assert_eq!(numbered.len(), block.records as usize, "iteration yields every validated record");
            let expected = (journal_header().first_record..).zip(records());
            let same = block.header == journal_header() && numbered.into_iter().eq(expected);
            if same { Decoded::Same } else { Decoded::Different }
        }
    }
}

/// Returns the error, if any, from decoding the sample slab header as if read from `location`.
pub(crate) fn misread_slab_header(location: BlockLocation) -> Option<BadBlock> {
    SlabHeader::decode(&slab_header_bytes(), location, &layout(), Slab(11)).err()
}

/// Returns the correct location of the sample slab header.
pub(crate) fn expected_slab_header_location() -> BlockLocation {
    slab_header_location()
}
