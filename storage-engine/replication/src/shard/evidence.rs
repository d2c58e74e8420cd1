//! Decides what a block contains when it fails verification on every in-sync replica (PROTOCOL R26). Performs no I/O.
//!
//! Data and journal are written in parallel, so a crash can leave new data next to an old checksum. On one replica,
//! that looks exactly like corruption. Suppose that a block holds `A`, and a host is writing `B` to two replicas:
//!
//! | replica 1: data, checksum | replica 2: data, checksum | conclusion |
//! |---|---|---|
//! | `B`, of `A` | `A`, of `A` | replica 2 is valid, so ordinary repair applies |
//! | `B`, of `A` | garbage, of `B` | `B`: one replica has the data, the other its checksum |
//! | `B`, of `A` | `B`, of `A` | `B`: two devices do not corrupt a block in the same way |
//! | `B`, of `A` | absent | unknown: `B` may just as well be a corrupt `A` |
//!
//! The third row holds only for bytes that reached both replicas from a host. A resync therefore never copies
//! unverified data without marking it, and bytes that look like an erased block do not count.
//!
//! A crash of undamaged replicas always ends in one of the first three rows, because at most one write per block lacks
//! a durable record (PROTOCOL S20), and data that looks erased is never written before its record.

use ashlar_store::Checksum;

use super::Content;

/// The result of verifying a block on one replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BlockState {
    Valid(Content),
    /// The data fails its checksum, and a crash may be the cause (PROTOCOL S2).
    Suspect,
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
    /// The checksum of `bytes`.
    pub(super) actual: Checksum,
}

/// What is known about the age of a replica's block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    InSync,
    /// The replica is out of sync, but provably has missed no update of this block.
    Current,
    /// The replica may have missed an update, so a valid block may be outdated.
    Unknown,
}

/// Whether a write to the block's delta may have been in flight during a crash since it was last verified.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mutability {
    Writable,
    /// The in-sync replicas were verified when the snapshot was sealed (SNAPSHOTS H9).
    Sealed,
}

/// Returns whether a block has one of the patterns that devices return for erased or unmapped blocks.
#[inline]
pub(super) fn looks_erased(block: &[u8]) -> bool {
    is_filled_with(block, 0) || is_filled_with(block, u8::MAX)
}

/// Returns whether all bytes of a block equal `byte`. For most data, the first word decides.
#[inline]
pub(super) fn is_filled_with(block: &[u8], byte: u8) -> bool {
    block.as_chunks::<8>().0.iter().all(|word| *word == [byte; 8])
}

/// Returns the replica's block that the evidence supports and its content, or `None` if the block is lost.
pub(super) fn select<'a>(
    replicas: &[(Standing, &'a StoredBlock)],
    mutability: Mutability,
) -> Option<(&'a StoredBlock, Content)> {
    // A replica that has the checksum of an in-sync one has the same last record of the block.
    let has_newest_record = |block: &StoredBlock| {
        let is_same = |(standing, other): &(Standing, &StoredBlock)| {
            *standing == Standing::InSync && other.stored == block.stored
        };
        block.stored.has_data() && block.stored != Checksum::LOST && replicas.iter().any(is_same)
    };
    let current = || {
        replicas.iter().filter(|(standing, block)| *standing != Standing::Unknown || has_newest_record(block))
    };
    let valid = current().find_map(|(_, block)| match block.state {
        BlockState::Valid(content) => Some((*block, content)),
        _ => None,
    });
    let matches_checksum = || {
        let readable = replicas.iter().filter(|(_, block)| block.state != BlockState::Unreadable);
        readable
            .map(|(_, block)| *block)
            .find(|block| current().any(|(_, other)| other.stored == block.actual))
    };
    let identical = || {
        let suspects = Vec::from_iter(current().filter(|(_, block)| block.state == BlockState::Suspect));
        let confirms = |(index, (standing, block)): (usize, &&(Standing, &'a StoredBlock))| {
            let is_eligible = mutability == Mutability::Writable || *standing != Standing::InSync;
            let mut others = suspects.iter().enumerate().filter(|(other, _)| *other != index);
            // Returning replicas alone could agree on a write that the in-sync ones never had.
            let is_confirmed = others.any(|(_, (other_standing, other))| {
                other.bytes == block.bytes && [standing, other_standing].contains(&&Standing::InSync)
            });
            (is_eligible && is_confirmed && !looks_erased(&block.bytes)).then_some(*block)
        };
        suspects.iter().enumerate().find_map(confirms)
    };
    valid.or_else(|| Some((matches_checksum().or_else(identical)?, Content::Data)))
}

#[cfg(test)]
mod tests {
    use ashlar_io::BLOCK_BYTES;

    use super::BlockState::{Corrupt, Suspect, Unreadable, Valid, Withheld};
    use super::Standing::{Current, InSync, Unknown};
    use super::*;

    /// A replica's standing, its block's state, its fill byte, and the fill byte that its checksum stands for.
    type Replica = (Standing, BlockState, u8, u8);

    const VALID: BlockState = Valid(Content::Data);

    fn selected(replicas: &[Replica], mutability: Mutability) -> Option<u8> {
        let checksum = |fill: u8| Checksum(100 + u32::from(fill));
        let blocks = Vec::from_iter(replicas.iter().map(|&(_, state, fill, stored)| StoredBlock {
            state,
            stored: checksum(stored),
            bytes: vec![fill; BLOCK_BYTES].into(),
            actual: checksum(fill),
        }));
        let replicas = Vec::from_iter(replicas.iter().map(|replica| replica.0).zip(&blocks));
        select(&replicas, mutability).map(|(block, _)| block.bytes[0])
    }

    #[test]
    fn data_is_accepted_only_with_independent_evidence() {
        let cases: [(&[Replica], Option<u8>); 14] = [
            (&[(InSync, Suspect, 2, 1)], None),
            (&[(InSync, Suspect, 2, 1), (InSync, Suspect, 3, 1)], None),
            (&[(InSync, Suspect, 2, 1), (InSync, Suspect, 2, 1)], Some(2)),
            (&[(InSync, Suspect, 2, 1), (InSync, Unreadable, 0, 2)], Some(2)),
            (&[(InSync, Suspect, 2, 1), (InSync, Corrupt, 2, 1)], None),
            (&[(InSync, Suspect, 2, 1), (InSync, Withheld, 2, 9)], None),
            (&[(InSync, Suspect, 0, 1), (InSync, Suspect, 0, 1)], None),
            (&[(InSync, Suspect, 0xff, 1), (InSync, Suspect, 0xff, 1)], None),
            (&[(InSync, Corrupt, 9, 1), (Unknown, VALID, 1, 1)], Some(1)),
            (&[(InSync, Suspect, 2, 1), (Unknown, VALID, 2, 2)], None),
            (&[(InSync, Suspect, 2, 3), (Unknown, Suspect, 2, 1)], None),
            (&[(InSync, Suspect, 2, 1), (Unknown, Suspect, 2, 1)], Some(2)),
            (&[(InSync, Suspect, 9, 1), (Current, VALID, 2, 2)], Some(2)),
            (&[(InSync, Corrupt, 9, 1), (Unknown, Suspect, 2, 1), (Unknown, Suspect, 2, 1)], None),
        ];
        for (replicas, expected) in cases {
            assert_eq!(selected(replicas, Mutability::Writable), expected, "{replicas:?}");
        }
    }

    #[test]
    fn sealed_block_needs_a_replica_that_missed_the_seal() {
        let with =
            |standing| selected(&[(InSync, Suspect, 2, 1), (standing, Suspect, 2, 1)], Mutability::Sealed);
        assert_eq!((with(InSync), with(Current)), (None, Some(2)));
    }
}
