//! Constructs CRC collisions. A CRC is linear, so four chosen bytes can give a block any checksum.
//!
//! Hosts control block contents, so equal checksums do not prove equal data (PROTOCOL S13), and a real checksum must
//! never be mistaken for a reserved value (S4).

use std::sync::OnceLock;

use ashlar_io::BLOCK_BYTES;
use ashlar_store::{Checksum, Checksummer, ExtentId};

/// Checksum width in bits.
const BITS: usize = 32;
/// Offset of the four patched bytes, at the end of the block.
const PATCH: usize = BLOCK_BYTES - size_of::<u32>();

/// For each checksum bit, the patch that flips only that bit.
static FLIPS: OnceLock<[u32; BITS]> = OnceLock::new();

/// Overwrites the last four bytes of a block so that its checksum is `checksum`.
pub fn forge(id: ExtentId, block: u32, bytes: &mut [u8], checksum: u32) {
    let checksummer = Checksummer::new(id);
    let flips = FLIPS.get_or_init(|| flips(checksummer));
    bytes[PATCH..].fill(0);
    let missing = checksummer.checksum(block, bytes).0 ^ checksum;
    let patch = (0..BITS).filter(|bit| missing >> bit & 1 == 1).fold(0, |patch, bit| patch ^ flips[bit]);
    bytes[PATCH..].copy_from_slice(&patch.to_le_bytes());
}

/// Computes `FLIPS` by Gaussian elimination. The effect of a patch is independent of the rest of the block.
fn flips(checksummer: Checksummer) -> [u32; BITS] {
    let checksum_with = |patch: u32| {
        let mut block = [0; BLOCK_BYTES];
        block[PATCH..].copy_from_slice(&patch.to_le_bytes());
        checksummer.checksum(0, &block).0
    };
    let unpatched = checksum_with(0);
    // Row `bit` says that `patches[bit]` changes the checksum by `changes[bit]`.
    let mut patches: [u32; BITS] = std::array::from_fn(|bit| 1 << bit);
    let mut changes = patches.map(|patch| checksum_with(patch) ^ unpatched);
    for bit in 0..BITS {
        let pivot = (bit..BITS).find(|&row| changes[row] >> bit & 1 == 1).expect("CRC matrix is invertible");
        changes.swap(bit, pivot);
        patches.swap(bit, pivot);
        for other in (0..BITS).filter(|&other| other != bit) {
            if changes[other] >> bit & 1 == 1 {
                changes[other] ^= changes[bit];
                patches[other] ^= patches[bit];
            }
        }
    }
    patches
}

/// Returns the stored form of a checksum, with reserved values remapped (PROTOCOL S4).
pub fn stored(checksum: u32) -> Checksum {
    if checksum <= Checksum::LOST.0 { Checksum(checksum + 3) } else { Checksum(checksum) }
}

#[cfg(test)]
mod tests {
    use ashlar_io::{SegmentIndex, VolumeId};
    use ashlar_store::{ExtentIndex, SegmentId};

    use super::*;
    use crate::random::Random;

    #[test]
    fn any_block_can_have_any_checksum() {
        let mut random = Random::new(1);
        for checksum in [0, 1, 2, 3, 77, u32::MAX] {
            let segment = SegmentId {
                volume: VolumeId(uuid::Uuid::from_u128(random.bits().into())),
                index: SegmentIndex(3),
            };
            let id = ExtentId { segment, index: ExtentIndex(4) };
            let block = random.below(1024) as u32;
            let mut bytes: Vec<u8> = (0..BLOCK_BYTES).map(|_| random.bits() as u8).collect();
            forge(id, block, &mut bytes, checksum);
            assert_eq!(Checksummer::new(id).checksum(block, &bytes), stored(checksum));
        }
    }
}
