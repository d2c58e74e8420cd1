//! Tests the encoding of pack maps, their summaries and layer records.

use ashlar_io::{PrimaryEpoch, SegmentIndex, VolumeId};
use ashlar_store::format::pack::CellRun;
use ashlar_store::format::pack::PACK_CELLS;
use ashlar_store::format::record::BadRecord;
use ashlar_store::format::{
    BadBlock, CellSummary, ChangeSubject, ExtentSet, MapRef, PackMap, PhysicalExtent, Record, Root,
    RootHeader, Slot, Tag, TagKind,
};
use ashlar_store::lane::{Origin, ShardSlot};
use ashlar_store::{Blocks, Checksum, ExtentId, ExtentIndex, Layer, SegmentId, Version};
use proptest::prelude::*;
use uuid::Uuid;

use crate::format::{golden, samples};

const PACK: ExtentId = ExtentId {
    segment: SegmentId { volume: VolumeId(Uuid::from_u128(0x1112_1314)), index: SegmentIndex(7) },
    index: ExtentIndex(ExtentIndex::FIRST_PACK.0 + 5),
};
const CHECKSUMS: [Checksum; 2] = [Checksum(0xa1a2_a3a4), Checksum(0xb1b2_b3b4)];

fn blocks(first: u32, count: u32) -> Blocks {
    Blocks::new(first, count).expect("valid block range")
}

fn tag(kind: TagKind, blocks: Blocks) -> Tag {
    Tag { kind, layer: Layer(0x0102_0304), index: ExtentIndex(8191), blocks }
}

fn records() -> [Record<'static>; 5] {
    let version = Version { epoch: PrimaryEpoch(3), sequence: 0x1_0000_0002 };
    let subject = ChangeSubject {
        extent: PhysicalExtent(9),
        index: PACK.index,
        ..ChangeSubject::empty(ShardSlot(4), version)
    };
    let copy = ChangeSubject { origin: Origin::Copy, ..subject };
    let logical = ChangeSubject { index: ExtentIndex(8191), ..subject };
    let data = tag(TagKind::Data, blocks(1022, 2));
    let zero = tag(TagKind::Zero, Blocks::ALL);
    let checksums = CHECKSUMS[..].into();
    let none = CHECKSUMS[..0].into();
    [
        Record::Placed { subject, blocks: blocks(17, 2), tag: data, checksums, log_address: None },
        Record::Placed { subject, blocks: blocks(19, 1), tag: zero, checksums: none, log_address: None },
        Record::Placed {
            subject: copy,
            blocks: blocks(17, 3),
            tag: Tag::FREE,
            checksums: none,
            log_address: None,
        },
        Record::Updated { subject: logical, tag: data, checksums },
        Record::Updated { subject: ChangeSubject { carried: true, ..logical }, tag: zero, checksums: none },
    ]
}

fn encoded(record: &Record<'_>) -> Vec<u8> {
    let mut bytes = vec![0; record.encoded_bytes()];
    record.encode(&mut bytes).expect("the record fits");
    bytes
}

fn encoded_map(map: &PackMap) -> (Vec<u8>, MapRef) {
    let mut bytes = vec![0xa5; PackMap::BLOCKS * 4096];
    let crc = map.encode(&mut bytes, PACK);
    (bytes, MapRef { slot: Slot::Even, crc })
}

#[test]
fn golden_layer_records_round_trip() {
    let golden = golden::check("layer-records", &Vec::from_iter(records().iter().flat_map(encoded)));
    let mut rest = &golden[..];
    for expected in records() {
        let (record, length) = Record::decode(rest, &samples::layout()).expect("decode record");
        assert_eq!(record, expected);
        rest = &rest[length..];
    }
}

#[test]
fn golden_map_round_trips_and_detects_damage() {
    let mut map = PackMap::default();
    map.fill(0..1, tag(TagKind::Data, blocks(1023, 1)));
    map.fill(PACK_CELLS - 1..PACK_CELLS, tag(TagKind::Zero, Blocks::ALL));
    let (mut bytes, expected) = encoded_map(&map);
    bytes.extend(expected.crc.to_le_bytes());
    let mut golden = golden::check("pack-map", &bytes);
    assert_eq!(PackMap::decode(&golden, PACK, expected), Ok(map));
    assert!(
        PackMap::decode(&golden, ExtentId { index: ExtentIndex(PACK.index.0 + 1), ..PACK }, expected)
            .is_err()
    );
    assert!(PackMap::decode(&golden[..4096], PACK, expected).is_err());
    golden[PACK_CELLS as usize * 12 - 1] ^= 0x10;
    assert!(PackMap::decode(&golden, PACK, expected).is_err());
}

#[test]
fn data_tag_must_match_its_cells() {
    let data = tag(TagKind::Data, blocks(0, 3));
    let mut map = PackMap::default();
    map.fill(5..8, data);
    let (mut bytes, expected) = encoded_map(&map);
    // The block count of the first cell.
    bytes[5 * 12 + 10] = 3;
    let Err(BadBlock::Crc { computed: crc, .. }) = PackMap::decode(&bytes, PACK, expected) else {
        panic!("the CRC covers all tags")
    };
    assert!(PackMap::decode(&bytes, PACK, MapRef { crc, ..expected }).is_err());
    let Record::Placed { subject, blocks, checksums, .. } = records()[0] else {
        panic!("the first is a placement")
    };
    let bytes = encoded(&Record::Placed { subject, blocks, tag: data, checksums, log_address: None });
    assert_eq!(Record::decode(&bytes, &samples::layout()), Err(BadRecord::Tag));
}

/// Returns a root whose shards have cells in the given extents.
fn summarized_root(shards: impl IntoIterator<Item = Vec<u32>>) -> Root {
    let summaries = (0..).zip(shards).map(|(slot, extents)| {
        let extents =
            ExtentSet::new(extents.into_iter().map(ExtentIndex)).expect("the extents are close enough");
        (ShardSlot(slot), CellSummary { extents, oldest: Layer(2), newest: Layer(7), entries: 5000 })
    });
    Root { summaries: summaries.collect(), ..Root::empty(0) }
}

fn encoded_root(root: &Root) -> Vec<u8> {
    let image = root.encode(&samples::layout(), samples::DEVICE).expect("encode root");
    [image.first, image.body].concat()
}

fn decode_root(bytes: &[u8]) -> Result<Root, BadBlock> {
    let (first, body) = bytes.split_at(4096);
    let layout = samples::layout();
    RootHeader::decode(first, &layout, samples::DEVICE, 0, Slot::Odd)?.decode_body(body, &layout)
}

#[test]
fn golden_summaries_round_trip_and_detect_damage() {
    let root = summarized_root([vec![8165, 5, 37], vec![], vec![3]]);
    let mut golden = golden::check("cell-summaries", &encoded_root(&root));
    assert_eq!(decode_root(&golden), Ok(root));
    golden[4096 + 28] ^= 2;
    assert!(decode_root(&golden).is_err());
}

#[test]
fn summaries_that_do_not_fit_are_omitted() {
    let root = summarized_root(vec![vec![0, 1, 8191]; Root::capacity(&samples::layout()) as usize / 1024]);
    let decoded = decode_root(&encoded_root(&root)).expect("decode root").summaries;
    assert!(root.summaries.starts_with(&decoded) && (1..root.summaries.len()).contains(&decoded.len()));
    assert_eq!(ExtentSet::new([0, 1, 8192].into_iter().map(ExtentIndex)), None);
}

proptest! {
    #[test]
    fn extent_set_is_exact(
        (first, stride) in (0..32_u32, 1..64_u32),
        steps in prop::collection::btree_set(0..256_u32, 0..40),
    ) {
        let indices = steps.iter().map(|step| ExtentIndex(first + step * stride));
        let set = ExtentSet::new(indices.clone().rev()).expect("the extents are close enough");
        prop_assert!(set.iter().eq(indices));
    }

    #[test]
    fn map_of_runs_agrees_with_a_tag_per_cell(
        fills in prop::collection::vec((PACK_CELLS - 24..PACK_CELLS, 1..10_u32, 0..3_usize, 0..2_u32), 1..12),
    ) {
        let mut map = PackMap::default();
        let mut cells = vec![Tag::FREE; PACK_CELLS as usize];
        for (first, count, kind, shift) in fills {
            let tag = tag([TagKind::Absent, TagKind::Zero, TagKind::Data][kind], blocks(first + shift, count));
            let is_contained = map.contains(CellRun { first, tag });
            let [old, new] = map.fill(first..first + count, tag);
            if tag.kind == TagKind::Data && first + count <= PACK_CELLS {
                prop_assert_eq!(is_contained, old == new);
            }
            let filled = cells[first as usize..].iter_mut().take(count as usize);
            for (old, new) in filled.zip(tag.per_cell()) {
                *old = new;
            }
        }
        prop_assert_eq!(Vec::from_iter((0..=PACK_CELLS).filter_map(|cell| map.get(cell))), cells);
        let (bytes, expected) = encoded_map(&map);
        prop_assert_eq!(PackMap::decode(&bytes, PACK, expected), Ok(map));
    }

    #[test]
    fn mutated_layer_records_never_panic(offset in 0_usize..44, value: u8) {
        for record in records() {
            let mut bytes = encoded(&record);
            bytes[offset] = value;
            // Some mutations are valid, so only panics fail the test.
            let _ = Record::decode(&bytes, &samples::layout());
        }
    }
}
