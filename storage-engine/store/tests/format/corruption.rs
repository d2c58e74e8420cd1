//! Tests that decoders reject corrupt input and never panic.

use ashlar_store::COUNTER_MAX;
use ashlar_store::format::{BadBlock, BlockKind, BlockLocation, DeviceId, block, journal};
use proptest::prelude::*;
use uuid::Uuid;

use crate::format::samples::{self, Decoded};

/// Byte range of the CRC in a metadata block.
const CRC: std::ops::Range<usize> = 4..8;

/// Recomputes a block's CRC so that decoding reaches the later checks.
fn reseal(block: &mut [u8]) {
    block[CRC].fill(0);
    let crc = if block.starts_with(b"ASLJ") { journal::crc(block) } else { crc32c::crc32c(block) };
    block[CRC].copy_from_slice(&crc.to_le_bytes());
}

#[test]
fn every_sample_round_trips() {
    for sample in samples::all() {
        assert_eq!((sample.open)(&sample.bytes), Decoded::Same, "{}", sample.name);
    }
}

#[test]
fn any_single_byte_corruption_is_detected() {
    for sample in samples::all() {
        let mut bytes = sample.bytes.clone();
        // The padding after a body is not covered by a CRC.
        let end = if bytes.len() > 4096 { 4096 + 32 } else { 4096 };
        for offset in 0..end {
            bytes[offset] ^= 0x10;
            assert_eq!(
                (sample.open)(&bytes),
                Decoded::Rejected,
                "{} with byte {offset} changed",
                sample.name
            );
            bytes[offset] ^= 0x10;
        }
    }
}

#[test]
fn generation_that_could_overflow_is_rejected() {
    let mut block = [0; 4096];
    let location = samples::expected_slab_header_location();
    let mut open = |generation| {
        block::seal(&mut block, BlockKind::Root, location, generation);
        block::open(&block, BlockKind::Root, location).map(|header| header.generation)
    };
    assert_eq!(open(COUNTER_MAX), Ok(COUNTER_MAX));
    assert_eq!(open(u64::MAX), Err(BadBlock::Field { field: "generation", value: u64::MAX }));
}

#[test]
fn truncated_block_is_rejected() {
    for sample in samples::all() {
        for length in [0, 1, 39, 40, 79, 4095] {
            assert_eq!(
                (sample.open)(&sample.bytes[..length]),
                Decoded::Rejected,
                "{length} bytes of {}",
                sample.name
            );
        }
    }
}

#[test]
fn wrong_address_or_device_is_reported() {
    let location = samples::expected_slab_header_location();
    assert_eq!(samples::misread_slab_header(location), None);
    let elsewhere = BlockLocation { address: location.address + 1, ..location };
    let expected = BadBlock::Address { expected: location.address + 1, found: location.address };
    assert_eq!(samples::misread_slab_header(elsewhere), Some(expected));
    let other = BlockLocation { device: DeviceId(Uuid::nil()), ..location };
    assert_eq!(samples::misread_slab_header(other), Some(BadBlock::Device { found: location.device }));
}

proptest! {
    #[test]
    fn random_bytes_are_rejected(bytes in prop::collection::vec(any::<u8>(), 0..=8192)) {
        for sample in samples::all() {
            prop_assert_eq!((sample.open)(&bytes), Decoded::Rejected);
        }
    }

    /// Arbitrary field values with valid CRCs.
    #[test]
    fn mutations_with_valid_crc_never_panic(
        changes in prop::collection::vec((8_usize..8192, any::<[u8; 4]>()), 1..8),
        near in prop::collection::vec((40_usize..160, any::<u8>()), 0..8),
    ) {
        for sample in samples::all() {
            let mut bytes = sample.bytes.clone();
            let near = near.iter().map(|(offset, value)| (*offset, *value));
            let changes = changes.iter().flat_map(|(offset, value)| (*offset..).zip(*value));
            for (offset, value) in changes.chain(near) {
                if let Some(byte) = bytes.get_mut(offset) {
                    *byte = value;
                }
            }
            if sample.name == "root" {
                reseal_root_body(&mut bytes);
            }
            if sample.name != "checksum-page" {
                reseal(&mut bytes[..4096]);
            }
            // Some mutations are valid, so only panics fail the test.
            let _ = (sample.open)(&bytes);
        }
    }
}

/// Recomputes the body CRC for the body length in the root header.
fn reseal_root_body(bytes: &mut [u8]) {
    let (first, body) = bytes.split_at_mut(4096);
    let length = u32::from_le_bytes([first[72], first[73], first[74], first[75]]);
    if let Some(body) = body.get(..length as usize) {
        first[76..80].copy_from_slice(&crc32c::crc32c(body).to_le_bytes());
    }
}
