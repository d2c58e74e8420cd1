//! Decides what a block contains when it fails verification on every in-sync replica (PROTOCOL R27). Performs no I/O.
//!
//! A mismatch always means damage (S2), which may have hit the data or its checksum. Suppose that a block holds `B`,
//! and held `A` before:
//!
//! | in sync: data, checksum | other replica: data, checksum | conclusion |
//! |---|---|---|
//! | `B`, lost | garbage, of `B` | `B`: one replica has the data, the other its checksum |
//! | garbage, of `B` | `B`, of `B` | `B`: even on a returning replica, data that matches is current |
//! | garbage, of `B` | `A`, of `A` | lost: the other replica has missed a write |
//! | garbage, lost | `B`, of `B` | `B` if the other replica provably has missed no write (R27), or else lost |
//!
//! Bytes that match no checksum are never accepted, not even if several replicas have them: a resync copies the bytes
//! of a lost block, and devices can fail in the same way.

use ashlar_store::checksum::{Checksum, Checksummer};

use super::content::Content;
use crate::standing::Standing;

/// The result of verifying a block on one replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BlockState {
    Valid(Content),
    /// The data is intact, but was marked as possibly outdated. See [`Checksum::withheld`].
    Withheld,
    /// The data fails its checksum, or the checksum is lost.
    Corrupt,
    Unreadable,
}

/// What one replica has for one block.
#[derive(Debug, Clone)]
pub(super) struct StoredBlock {
    pub(super) state: BlockState,
    /// The stored checksum, or [`Checksum::LOST`] if it is unknown.
    pub(super) stored: Checksum,
    /// The bytes on the device. Zeroes if the block has no data or is unreadable.
    pub(super) bytes: Box<[u8]>,
    /// The checksummer of the block's extent.
    pub(super) checksummer: Checksummer,
    /// Position within that extent.
    pub(super) index: u32,
}

impl StoredBlock {
    /// Hashes the bytes on the device.
    fn actual_checksum(&self) -> Checksum {
        self.checksummer.checksum(self.index, &self.bytes)
    }
}

/// Returns whether all bytes of a block equal `byte`. For most data, the first word decides.
#[inline]
pub(super) fn is_filled_with(block: &[u8], byte: u8) -> bool {
    block.as_chunks::<8>().0.iter().all(|word| *word == [byte; 8])
}

/// Returns the replica's block that the evidence supports and its content, or `None` if the block is lost.
pub(super) fn select<'a>(replicas: &[(Standing, &'a StoredBlock)]) -> Option<(&'a StoredBlock, Content)> {
    let current =
        || replicas.iter().filter(|(standing, _)| *standing != Standing::Unknown).map(|(_, block)| *block);
    for block in current() {
        if let BlockState::Valid(content) = block.state {
            return Some((block, content));
        }
    }
    for &(_, block) in replicas {
        if matches!(block.state, BlockState::Unreadable | BlockState::Withheld) {
            continue;
        }
        let actual = block.actual_checksum();
        if current().any(|other| other.stored == actual) {
            return Some((block, Content::Data));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use ashlar_io::{BLOCK_BYTES, SegmentIndex, VolumeId};
    use ashlar_store::{ExtentId, ExtentIndex, SegmentId};
    use uuid::Uuid;

    use super::BlockState::{Corrupt, Unreadable, Valid, Withheld};
    use super::Standing::{Current, InSync, Unknown};
    use super::*;

    /// A replica's standing, its block's state, its fill byte, and the fill byte that its checksum stands for.
    type Replica = (Standing, BlockState, u8, u8);

    const VALID: BlockState = Valid(Content::Data);

    fn selected(replicas: &[Replica]) -> Option<u8> {
        let segment = SegmentId { volume: VolumeId(Uuid::nil()), index: SegmentIndex::FIRST };
        let checksummer = Checksummer::new(ExtentId { segment, index: ExtentIndex::FIRST });
        let blocks = Vec::from_iter(replicas.iter().map(|&(_, state, fill, stored)| StoredBlock {
            state,
            stored: checksummer.checksum(0, &[stored; BLOCK_BYTES]),
            bytes: vec![fill; BLOCK_BYTES].into(),
            checksummer,
            index: 0,
        }));
        let replicas = Vec::from_iter(replicas.iter().map(|replica| replica.0).zip(&blocks));
        select(&replicas).map(|(block, _)| block.bytes[0])
    }

    #[test]
    fn data_is_accepted_only_with_independent_evidence() {
        let cases: [(&[Replica], Option<u8>); 11] = [
            (&[(InSync, Corrupt, 9, 1), (InSync, Withheld, 1, 8)], None),
            (&[(InSync, Corrupt, 2, 1)], None),
            (&[(InSync, Corrupt, 2, 1), (InSync, Corrupt, 2, 1)], None),
            (&[(InSync, Corrupt, 2, 1), (InSync, Unreadable, 0, 2)], Some(2)),
            (&[(InSync, Corrupt, 2, 1), (InSync, Withheld, 2, 9)], None),
            (&[(InSync, Corrupt, 9, 1), (Unknown, VALID, 1, 1)], Some(1)),
            (&[(InSync, Corrupt, 2, 1), (Unknown, VALID, 2, 2)], None),
            (&[(InSync, Corrupt, 2, 3), (Unknown, Corrupt, 1, 2)], None),
            (&[(InSync, Corrupt, 2, 3), (Current, Corrupt, 1, 2)], Some(2)),
            (&[(InSync, Corrupt, 9, 1), (Unknown, Corrupt, 1, 3)], Some(1)),
            (&[(InSync, Corrupt, 9, 1), (Current, VALID, 2, 2)], Some(2)),
        ];
        for (replicas, expected) in cases {
            assert_eq!(selected(replicas), expected, "{replicas:?}");
        }
    }
}
