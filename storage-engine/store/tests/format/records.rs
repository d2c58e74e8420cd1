//! Tests for journal record round trips and rejection of malformed records.

use ashlar_io::{PrimaryEpoch, SegmentIndex, VolumeId};
use ashlar_store::format::journal::{MAX_WRITE_BLOCKS, RECORD_BYTES};
use ashlar_store::format::record::BadRecord;
use ashlar_store::format::{
    ChangeSubject, JournalBlock, JournalBuilder, JournalHeader, PhysicalExtent, Record, RecordChecksums,
    ShardEntry, Slab,
};
use ashlar_store::lane::{Origin, ShardSlot, ShardStage};
use ashlar_store::{
    Blocks, COUNTER_MAX, Checksum, EXTENT_BLOCKS, ExtentId, ExtentIndex, SegmentId, ShardId, ShardIndex,
    Version,
};
use proptest::prelude::*;
use uuid::Uuid;

use crate::format::{golden, samples};

/// A record that owns its checksums.
#[derive(Debug, Clone)]
struct OwnedRecord {
    record: Record<'static>,
    checksums: Vec<Checksum>,
}

impl OwnedRecord {
    fn get(&self) -> Record<'_> {
        match self.record {
            Record::Write { subject, blocks, log_address, .. } => {
                Record::Write { subject, blocks, checksums: self.checksums[..].into(), log_address }
            }
            record => record,
        }
    }
}

fn version() -> impl Strategy<Value = Version> {
    (any::<u32>(), any::<u64>())
        .prop_map(|(epoch, sequence)| Version { epoch: PrimaryEpoch(epoch), sequence })
}

fn extent() -> impl Strategy<Value = PhysicalExtent> {
    (0..samples::layout().extents()).prop_map(PhysicalExtent)
}

fn slab() -> impl Strategy<Value = Slab> {
    (0..samples::layout().slabs()).prop_map(Slab)
}

fn segment() -> impl Strategy<Value = SegmentId> {
    (any::<u128>(), any::<u32>().prop_map(SegmentIndex))
        .prop_map(|(volume, index)| SegmentId { volume: VolumeId(Uuid::from_u128(volume)), index })
}

fn subject() -> impl Strategy<Value = ChangeSubject> {
    (extent(), any::<u32>(), any::<u32>(), version(), any::<bool>(), any::<bool>()).prop_map(
        |(extent, shard, index, version, copy, carried)| ChangeSubject {
            extent,
            shard: ShardSlot(shard),
            index: ExtentIndex(index),
            version,
            origin: if copy { Origin::Copy } else { Origin::Shard },
            carried,
        },
    )
}

fn blocks(max_count: u32) -> impl Strategy<Value = Blocks> {
    (0..EXTENT_BLOCKS).prop_flat_map(move |first| {
        (1..=(EXTENT_BLOCKS - first).min(max_count))
            .prop_map(move |count| Blocks::new(first, count).expect("valid block range"))
    })
}

fn shard() -> impl Strategy<Value = ShardEntry> {
    (any::<u32>(), segment(), any::<u32>(), version(), version()).prop_map(
        |(slot, segment, index, committed, base)| ShardEntry {
            slot: ShardSlot(slot),
            shard: ShardId { segment, index: ShardIndex(index) },
            stage: [ShardStage::Live, ShardStage::Incoming, ShardStage::Retired][index as usize % 3],
            committed,
            base,
        },
    )
}

fn record() -> impl Strategy<Value = OwnedRecord> {
    let plain = |record| OwnedRecord { record, checksums: Vec::new() };
    let log_address = 0..samples::layout().device_blocks() - u64::from(MAX_WRITE_BLOCKS);
    let write = (subject(), blocks(MAX_WRITE_BLOCKS), any::<u32>(), prop::option::of(log_address)).prop_map(
        |(subject, blocks, seed, log_address)| OwnedRecord {
            record: Record::Write { subject, blocks, checksums: RecordChecksums::from(&[][..]), log_address },
            checksums: (0..blocks.count()).map(|block| Checksum(seed.wrapping_mul(block + 1))).collect(),
        },
    );
    let mark = || (any::<u32>().prop_map(ShardSlot), version(), any::<bool>());
    prop_oneof![
        4 => write,
        1 => (subject(), blocks(EXTENT_BLOCKS))
            .prop_map(move |(subject, blocks)| plain(Record::Zero { subject, blocks })),
        1 => (subject(), segment(), any::<u32>()).prop_map(move |(subject, segment, index)| {
            let subject = ChangeSubject { index: ExtentIndex(index), ..subject };
            plain(Record::Allocate { subject, extent_id: ExtentId { segment, index: ExtentIndex(index) } })
        }),
        1 => subject().prop_map(move |subject| plain(Record::Free { subject })),
        1 => (extent(), 0..EXTENT_BLOCKS as u16, any::<u32>().prop_map(Checksum))
            .prop_map(move |(extent, block, checksum)| plain(Record::Resolved { extent, block, checksum })),
        1 => mark().prop_map(move |(shard, version, _)| plain(Record::Committed { shard, version })),
        1 => mark()
            .prop_map(move |(shard, version, carried)| plain(Record::Empty { shard, version, carried })),
        1 => (extent(), version()).prop_map(move |(extent, version)| plain(Record::Imported { extent, version })),
        1 => shard().prop_map(move |entry| plain(Record::Shard(entry))),
        1 => mark().prop_map(move |(shard, _, _)| plain(Record::ShardRemoved { shard })),
        1 => (slab(), 0..=COUNTER_MAX)
            .prop_map(move |(slab, generation)| plain(Record::SlabAcquired { slab, generation })),
        1 => (slab(), 0..=COUNTER_MAX)
            .prop_map(move |(slab, generation)| plain(Record::SlabReleased { slab, generation })),
    ]
}

/// Encodes a record into an exactly sized buffer.
fn encoded(record: &Record<'_>) -> Vec<u8> {
    let mut bytes = vec![0; record.encoded_bytes()];
    assert_eq!(record.encode(&mut bytes), Some(bytes.len()));
    bytes
}

#[test]
fn every_kind_has_its_documented_length() {
    let lengths: Vec<_> = samples::records().iter().map(Record::encoded_bytes).collect();
    assert_eq!(lengths, [32 + 3 * 4, 32, 48, 28, 14, 20, 60, 8, 16, 16, 20, 20, 20, 60, 60]);
}

#[test]
fn golden_data_records_round_trip() {
    let records = [None, Some(0x00a1_b2c3)].map(samples::data_records).concat();
    let golden = golden::check("data-records", &Vec::from_iter(records.iter().flat_map(encoded)));
    let mut rest = &golden[..];
    for (expected, expected_length) in records.into_iter().zip([44, 56, 52, 64]) {
        assert_eq!(Record::decode(rest, &samples::layout()), Ok((expected, expected_length)));
        rest = &rest[expected_length..];
    }
}

#[test]
fn logged_copy_must_lie_on_the_device() {
    let layout = samples::layout();
    for address in [layout.device_blocks() - 2, u64::MAX] {
        for record in samples::data_records(Some(address)) {
            assert_eq!(
                Record::decode(&encoded(&record), &layout),
                Err(BadRecord::Address { address, count: 3 })
            );
        }
    }
}

#[test]
fn logged_flag_must_match_the_body() {
    const LOGGED: u8 = 1 << 2;
    for record in [None, Some(7)].map(samples::data_records).concat() {
        let original = encoded(&record);
        for flags in [0, LOGGED] {
            let mut bytes = original.clone();
            bytes[1] = flags;
            assert_eq!(Record::decode(&bytes, &samples::layout()).is_ok(), flags == original[1], "{flags}");
        }
    }
}

#[test]
fn out_of_range_extent_or_slab_is_rejected() {
    let layout = samples::layout();
    let extent = PhysicalExtent(layout.extents());
    let bytes = encoded(&Record::Imported { extent, version: Version::ZERO });
    assert_eq!(Record::decode(&bytes, &layout), Err(BadRecord::Extent(extent)));
    let slab = Slab(layout.slabs());
    let bytes = encoded(&Record::SlabAcquired { slab, generation: 1 });
    assert_eq!(Record::decode(&bytes, &layout), Err(BadRecord::Slab(slab)));
}

#[test]
fn unknown_kind_or_flag_is_rejected() {
    let layout = samples::layout();
    let mut bytes = encoded(&Record::ShardRemoved { shard: ShardSlot(0) });
    bytes[0] = 99;
    assert_eq!(Record::decode(&bytes, &layout), Err(BadRecord::Kind(99)));
    bytes[0] = 10;
    bytes[1] = 2;
    assert_eq!(
        Record::decode(&bytes, &layout),
        Err(BadRecord::Flags(2)),
        "a removal cannot have the carried flag"
    );
}

#[test]
fn zero_length_record_is_rejected() {
    let layout = samples::layout();
    let bytes = [5, 0, 0, 0, 0, 0, 0, 0];
    assert_eq!(Record::decode(&bytes, &layout), Err(BadRecord::Length { length: 0, remaining: 8 }));
}

#[test]
fn largest_write_record_fills_a_journal_block() {
    let checksums = vec![Checksum(7); MAX_WRITE_BLOCKS as usize];
    let Record::Write { subject, .. } = samples::records()[0] else { panic!("the first sample is a write") };
    let blocks = Blocks::new(0, MAX_WRITE_BLOCKS).expect("valid block range");
    let record = Record::Write { subject, blocks, checksums: checksums[..].into(), log_address: Some(9) };
    let mut builder = JournalBuilder::new(vec![0; 4096]);
    assert_eq!(builder.push(&record), Some(0));
    assert_eq!(builder.remaining(), RECORD_BYTES % size_of::<Checksum>());
    assert_eq!(builder.push(&Record::ShardRemoved { shard: ShardSlot(0) }), None, "the block is full");
    assert_eq!(builder.records(), 1);
}

proptest! {
    #[test]
    fn record_round_trips(record in record(), behind in prop::collection::vec(any::<u8>(), 0..16)) {
        let mut bytes = encoded(&record.get());
        let length = bytes.len();
        bytes.extend(behind);
        prop_assert_eq!(Record::decode(&bytes, &samples::layout()), Ok((record.get(), length)));
    }

    #[test]
    fn short_buffer_fails_encode_and_decode(record in record(), missing in 1_usize..64) {
        let mut bytes = vec![0xee; record.get().encoded_bytes().saturating_sub(missing)];
        prop_assert_eq!(record.get().encode(&mut bytes), None);
        prop_assert!(bytes.iter().all(|byte| *byte == 0xee), "nothing was written");
        let whole = encoded(&record.get());
        let cut = &whole[..whole.len().saturating_sub(missing)];
        prop_assert!(Record::decode(cut, &samples::layout()).is_err());
    }

    #[test]
    fn random_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..64), kind in 0_u8..16) {
        let layout = samples::layout();
        let mut bytes = bytes;
        if let Some(first) = bytes.first_mut() {
            *first = kind;
        }
        let length = u16::try_from(bytes.len()).expect("length fits in u16");
        if let Some(field) = bytes.get_mut(2..4) {
            field.copy_from_slice(&length.to_le_bytes());
        }
        if let Ok((record, length)) = Record::decode(&bytes, &layout) {
            prop_assert_eq!(encoded(&record).len(), length, "re-encoding preserves the length");
        }
    }

    #[test]
    fn journal_block_round_trips(
        records in prop::collection::vec(record(), 0..40),
        sequence in 1..=COUNTER_MAX,
        first_record in 0..=COUNTER_MAX,
    ) {
        let layout = samples::layout();
        let device = samples::DEVICE;
        let mut builder = JournalBuilder::new(vec![0x5a; 4096]);
        let put: Vec<_> = records.iter().filter(|record| builder.push(&record.get()).is_some()).collect();
        let header = JournalHeader {
            sequence,
            incarnation: 1,
            predecessor: 2,
            first_record,
            acked_through: sequence - 1,
            landed: 3,
        };
        let (bytes, crc) = builder.seal(&header, &layout, device, 3);
        let address = layout.journal_block(3, sequence);
        let block = JournalBlock::open(&bytes, &layout, device, 3, address);
        prop_assert!(block.is_ok(), "{:?}", block.err());
        let block = block.expect("checked above");
        prop_assert_eq!(block.header, header);
        prop_assert_eq!(block.crc, crc);
        let numbered = (first_record..).zip(put.iter().map(|record| record.get()));
        prop_assert!(block.records().eq(numbered));
        // The block is invalid in another lane or at another address.
        prop_assert!(JournalBlock::open(&bytes, &layout, device, 2, address).is_err());
        prop_assert!(JournalBlock::open(&bytes, &layout, device, 3, address + 1).is_err());
    }
}
