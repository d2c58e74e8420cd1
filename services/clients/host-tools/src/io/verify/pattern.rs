//! The self-describing test pattern. Each 512-byte sector holds its offset, write generation and checksum, so that a
//! check can classify any mismatch.

use ashlar_nvme::digest::crc32c;
use rand::{Rng, SeedableRng};
use rand_xoshiro::SplitMix64;

/// Pattern block size: the store's atomic write unit (NVME N8). It must not be torn even if the namespace has smaller
/// logical blocks.
pub(crate) const BLOCK_BYTES: usize = 4096;

/// Granularity of pattern headers: the smallest logical block size.
const SECTOR_BYTES: usize = 512;

const MAGIC: [u8; 8] = *b"ASHLARv2";

/// Offsets of the little-endian sector fields: magic, seed, byte offset in the namespace, generation, and CRC-32C of
/// the sector with the CRC field zeroed. Pseudorandom bytes fill the rest.
const SEED: usize = 8;
const OFFSET: usize = 16;
const GENERATION: usize = 24;
const CRC: usize = 28;
const NOISE: usize = 32;

/// Number of the pass that wrote a block, starting at 1. Zero means never written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct Generation(pub(crate) u32);

/// Generations that a block may hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Expect {
    /// A range: `floor` was acknowledged or read, and nothing newer than `ceiling` was sent.
    Between {
        /// Oldest valid generation.
        floor: Generation,
        /// Newest valid generation.
        ceiling: Generation,
    },
    /// Any generation of the pattern.
    Any,
}

/// Reason that a block failed verification.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Mismatch {
    /// The block is older than the acknowledged write.
    Stale {
        /// Generation that was read.
        found: Generation,
        /// Generation that was acknowledged.
        acknowledged: Generation,
    },
    /// The block is all zeros although a write was acknowledged.
    Lost,
    /// The block is intact but was written for another offset.
    Misplaced {
        /// Byte offset recorded in the block.
        written_for: u64,
    },
    /// The block mixes sectors from different writes, or pattern sectors with other data.
    Torn,
    /// A sector has the pattern's magic but a bad checksum.
    Corrupt,
    /// The block has no pattern, a different seed, or a generation that was never sent.
    Foreign,
    /// The target returned a read error.
    Unreadable,
}

/// Result of verifying one block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The block holds the acknowledged write.
    Good(Generation),
    /// The block holds a write that was sent but not acknowledged. This is valid, but it must not revert once read.
    Unacknowledged(Generation),
    /// No write was acknowledged, and the block holds no data from this run.
    Untouched,
    /// The block failed verification.
    Mismatch(Mismatch),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sector {
    Pattern { written_for: u64, generation: Generation },
    Zero,
    Corrupt,
    Foreign,
}

fn is_zero(sector: &[u8]) -> bool {
    [0; SECTOR_BYTES].starts_with(sector)
}

/// Returns whether every sector is all zeros or holds the pattern of any run.
pub(crate) fn is_unused(bytes: &[u8]) -> bool {
    let mut sectors = bytes.chunks(SECTOR_BYTES);
    sectors.all(|sector| sector.starts_with(&MAGIC) || is_zero(sector))
}

/// Fills `block` with the pattern for `offset` and `generation`.
pub(crate) fn fill(block: &mut [u8], seed: u64, offset: u64, generation: Generation) {
    for (index, sector) in block.as_chunks_mut::<SECTOR_BYTES>().0.iter_mut().enumerate() {
        let at = offset + (index * SECTOR_BYTES) as u64;
        put(sector, 0, &MAGIC);
        put(sector, SEED, &seed.to_le_bytes());
        put(sector, OFFSET, &at.to_le_bytes());
        put(sector, GENERATION, &generation.0.to_le_bytes());
        put(sector, CRC, &[0; 4]);
        let noise = seed ^ at.rotate_left(20) ^ (u64::from(generation.0) << 40);
        if let Some(rest) = sector.get_mut(NOISE..) {
            SplitMix64::seed_from_u64(noise).fill_bytes(rest);
        }
        let crc = crc32c(sector);
        put(sector, CRC, &crc.to_le_bytes());
    }
}

fn put(sector: &mut [u8], at: usize, bytes: &[u8]) {
    if let Some(to) = sector.get_mut(at..at + bytes.len()) {
        to.copy_from_slice(bytes);
    }
}

fn get<const N: usize>(sector: &[u8], at: usize) -> [u8; N] {
    sector.get(at..at + N).and_then(|bytes| bytes.try_into().ok()).unwrap_or([0; N])
}

fn parse_sector(sector: &[u8], seed: u64) -> Sector {
    if get::<8>(sector, 0) != MAGIC {
        return if is_zero(sector) { Sector::Zero } else { Sector::Foreign };
    }
    let mut copy = [0; SECTOR_BYTES];
    put(&mut copy, 0, sector);
    put(&mut copy, CRC, &[0; 4]);
    if crc32c(&copy) != u32::from_le_bytes(get(sector, CRC)) {
        return Sector::Corrupt;
    }
    if u64::from_le_bytes(get(sector, SEED)) != seed {
        return Sector::Foreign;
    }
    Sector::Pattern {
        written_for: u64::from_le_bytes(get(sector, OFFSET)),
        generation: Generation(u32::from_le_bytes(get(sector, GENERATION))),
    }
}

/// Classifies a block that was read from `offset`.
pub(crate) fn classify(block: &[u8], seed: u64, offset: u64, expect: Expect) -> Verdict {
    let sectors = || block.as_chunks::<SECTOR_BYTES>().0.iter().map(|sector| parse_sector(sector, seed));
    let Some(first) = sectors().next() else { return Verdict::Mismatch(Mismatch::Unreadable) };
    let matches_first = |index: usize, sector: Sector| match (first, sector) {
        (
            Sector::Pattern { written_for, generation },
            Sector::Pattern { written_for: sector_offset, generation: sector_generation },
        ) => {
            generation == sector_generation
                && written_for.checked_add((index * SECTOR_BYTES) as u64) == Some(sector_offset)
        }
        (first, sector) => first == sector,
    };
    if sectors().any(|sector| sector == Sector::Corrupt) {
        return Verdict::Mismatch(Mismatch::Corrupt);
    }
    let is_uniform = sectors().enumerate().all(|(index, sector)| matches_first(index, sector));
    let nothing_expected = matches!(expect, Expect::Between { floor: Generation(0), .. });
    if !is_uniform {
        // Foreign data can contain zero sectors, so a mixed block is torn only if it has a pattern sector.
        let has_pattern = sectors().any(|sector| matches!(sector, Sector::Pattern { .. }));
        return match (has_pattern, nothing_expected) {
            (true, _) => Verdict::Mismatch(Mismatch::Torn),
            (false, true) => Verdict::Untouched,
            (false, false) => Verdict::Mismatch(Mismatch::Foreign),
        };
    }
    match first {
        Sector::Pattern { written_for, .. } if written_for != offset => {
            Verdict::Mismatch(Mismatch::Misplaced { written_for })
        }
        Sector::Pattern { generation, .. } => classify_generation(generation, expect),
        _ if nothing_expected => Verdict::Untouched,
        Sector::Zero => Verdict::Mismatch(Mismatch::Lost),
        Sector::Corrupt | Sector::Foreign => Verdict::Mismatch(Mismatch::Foreign),
    }
}

fn classify_generation(found: Generation, expect: Expect) -> Verdict {
    match expect {
        Expect::Any => Verdict::Good(found),
        Expect::Between { floor, .. } if found < floor => {
            Verdict::Mismatch(Mismatch::Stale { found, acknowledged: floor })
        }
        // Left over from an earlier run with the same seed, which is valid if this run had no write acknowledged.
        Expect::Between { floor: Generation(0), ceiling } if found > ceiling => Verdict::Untouched,
        Expect::Between { ceiling, .. } if found > ceiling => Verdict::Mismatch(Mismatch::Foreign),
        Expect::Between { floor, .. } if found > floor => Verdict::Unacknowledged(found),
        Expect::Between { .. } => Verdict::Good(found),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEED: u64 = 42;
    const AT: u64 = 1 << 20;

    fn block(offset: u64, generation: u32) -> Vec<u8> {
        let mut block = vec![0xEE; BLOCK_BYTES];
        fill(&mut block, SEED, offset, Generation(generation));
        block
    }

    fn between(floor: u32, ceiling: u32) -> Expect {
        Expect::Between { floor: Generation(floor), ceiling: Generation(ceiling) }
    }

    fn verdict_for(block: &[u8], expect: Expect) -> Verdict {
        classify(block, SEED, AT, expect)
    }

    #[test]
    fn acknowledged_write_is_good() {
        assert_eq!(verdict_for(&block(AT, 3), between(3, 3)), Verdict::Good(Generation(3)));
        assert_eq!(verdict_for(&block(AT, 3), Expect::Any), Verdict::Good(Generation(3)));
    }

    #[test]
    fn older_generation_is_stale() {
        let stale = Mismatch::Stale { found: Generation(2), acknowledged: Generation(3) };
        assert_eq!(verdict_for(&block(AT, 2), between(3, 4)), Verdict::Mismatch(stale));
    }

    #[test]
    fn unacknowledged_write_is_allowed() {
        assert_eq!(verdict_for(&block(AT, 4), between(3, 4)), Verdict::Unacknowledged(Generation(4)));
        assert_eq!(verdict_for(&block(AT, 1), between(0, 1)), Verdict::Unacknowledged(Generation(1)));
    }

    #[test]
    fn a_generation_that_was_never_sent_is_foreign() {
        assert_eq!(verdict_for(&block(AT, 5), between(3, 4)), Verdict::Mismatch(Mismatch::Foreign));
        assert_eq!(verdict_for(&block(AT, 5), between(0, 4)), Verdict::Untouched);
    }

    #[test]
    fn block_for_another_offset_is_misplaced() {
        let misplaced = Mismatch::Misplaced { written_for: AT + 4096 };
        assert_eq!(verdict_for(&block(AT + 4096, 3), between(3, 3)), Verdict::Mismatch(misplaced));
        assert_eq!(verdict_for(&block(AT + 4096, 3), between(0, 3)), Verdict::Mismatch(misplaced));
    }

    #[test]
    fn mixed_sectors_are_torn() {
        let mut torn = block(AT, 3);
        torn[2048..].copy_from_slice(&block(AT, 4)[2048..]);
        assert_eq!(verdict_for(&torn, between(3, 4)), Verdict::Mismatch(Mismatch::Torn));
        let mut half = block(AT, 1);
        half[512..].fill(0);
        assert_eq!(verdict_for(&half, between(0, 1)), Verdict::Mismatch(Mismatch::Torn));
    }

    #[test]
    fn a_flipped_bit_is_corruption() {
        for at in [BLOCK_BYTES - 1, 512 + 20, 40] {
            let mut flipped = block(AT, 3);
            flipped[at] ^= 0x10;
            assert_eq!(
                verdict_for(&flipped, between(3, 3)),
                Verdict::Mismatch(Mismatch::Corrupt),
                "byte {at}"
            );
        }
    }

    #[test]
    fn zeroes_are_a_lost_write_only_if_one_was_acknowledged() {
        let zeroes = vec![0; BLOCK_BYTES];
        assert_eq!(verdict_for(&zeroes, between(3, 3)), Verdict::Mismatch(Mismatch::Lost));
        assert_eq!(verdict_for(&zeroes, Expect::Any), Verdict::Mismatch(Mismatch::Lost));
        assert_eq!(verdict_for(&zeroes, between(0, 3)), Verdict::Untouched);
    }

    #[test]
    fn other_data_is_foreign_only_after_an_acknowledged_write() {
        let mut other = vec![0; BLOCK_BYTES];
        fill(&mut other, SEED + 1, AT, Generation(3));
        let text = b"text and zeroes".iter().copied().chain(std::iter::repeat(0));
        let text: Vec<u8> = text.take(BLOCK_BYTES).collect();
        for foreign in [other, vec![0xA5; BLOCK_BYTES], text] {
            assert_eq!(verdict_for(&foreign, between(3, 3)), Verdict::Mismatch(Mismatch::Foreign));
            assert_eq!(verdict_for(&foreign, between(0, 3)), Verdict::Untouched);
        }
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_bytes_never_verify(
            bytes in proptest::collection::vec(proptest::num::u8::ANY, 0..=BLOCK_BYTES),
            floor in 0_u32..3,
        ) {
            let verdict = verdict_for(&bytes, between(floor, 3));
            proptest::prop_assert!(!matches!(verdict, Verdict::Good(_) | Verdict::Unacknowledged(_)));
        }
    }
}
