//! The fault matrix: the outcome that the engine guarantees for each fault in each device zone, with one replica and
//! with two.
//!
//! The injector draws only from this table, because faults outside the guarantees would produce false failures.

use std::fmt;

/// A region of the device layout (docs/reference/on-disk-format.md).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Zone {
    /// The copies of the superblock.
    Superblock,
    /// The device catalog.
    Catalog,
    /// Checkpoint roots.
    Root,
    /// The ring of journal blocks.
    Journal,
    SlabHeader,
    /// Pages of the extent table.
    TablePage,
    /// Pages of block checksums.
    ChecksumPage,
    /// Extents.
    Data,
}

impl Zone {
    pub const ALL: [Self; 8] = [
        Self::Superblock,
        Self::Catalog,
        Self::Root,
        Self::Journal,
        Self::SlabHeader,
        Self::TablePage,
        Self::ChecksumPage,
        Self::Data,
    ];
}

impl fmt::Display for Zone {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Zone::Superblock => "superblock",
            Zone::Catalog => "catalog",
            Zone::Root => "root",
            Zone::Journal => "journal",
            Zone::SlabHeader => "slab header",
            Zone::TablePage => "table page",
            Zone::ChecksumPage => "checksum page",
            Zone::Data => "data",
        })
    }
}

/// An injectable device fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Fault {
    /// A read fails once.
    ReadErrorOnce,
    /// A block cannot be read until it is written again.
    ReadErrorUntilWritten,
    /// A write fails once, leaving each block with either old or new data.
    WriteErrorOnce,
    /// Silent corruption of stored data.
    BitRot,
    /// A write is acknowledged but stored at another address in the same zone.
    MisdirectedWrite,
    /// A write is acknowledged but never stored.
    LostWrite,
}

impl Fault {
    pub const ALL: [Self; 6] = [
        Self::ReadErrorOnce,
        Self::ReadErrorUntilWritten,
        Self::WriteErrorOnce,
        Self::BitRot,
        Self::MisdirectedWrite,
        Self::LostWrite,
    ];
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Fault::ReadErrorOnce => "read error",
            Fault::ReadErrorUntilWritten => "read error until written",
            Fault::WriteErrorOnce => "write error",
            Fault::BitRot => "bit rot",
            Fault::MisdirectedWrite => "misdirected write",
            Fault::LostWrite => "lost write",
        })
    }
}

/// The worst permitted outcome of a fault, in order of increasing severity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Guarantee {
    /// The fault is visible only in counters.
    Masked,
    /// Requests for the affected block fail with a typed error. No wrong data is returned, and other I/O continues.
    Reported,
    /// The lane stops or fails to open with an error. No wrong data is returned.
    Stopped,
    /// There is no guarantee, so the fault is never injected.
    Unsupported,
}

/// Replica count of a scenario. Faults are injected on only one replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Replicas {
    /// Only the faulty replica exists.
    One,
    /// A second replica is in sync and has no faults.
    Two,
}

/// A row of the fault matrix.
#[derive(Debug, Clone, Copy)]
pub struct Entry {
    /// The zones that this row covers.
    pub zones: &'static [Zone],
    /// The faults that this row covers.
    pub faults: &'static [Fault],
    pub one_replica: Guarantee,
    pub two_replicas: Guarantee,
    /// Rationale for the guarantees.
    pub reason: &'static str,
}

use Fault::{BitRot, LostWrite, MisdirectedWrite, ReadErrorOnce, ReadErrorUntilWritten, WriteErrorOnce};
use Guarantee::{Masked, Reported, Stopped, Unsupported};
use Zone::{Catalog, ChecksumPage, Data, Journal, Root, SlabHeader, Superblock, TablePage};

/// Faults that make a block unreadable or cause it to fail its own CRC.
const UNREADABLE: &[Fault] = &[ReadErrorUntilWritten, BitRot];

/// The fault matrix. Each combination of zone and fault appears in exactly one row.
pub const FAULT_MATRIX: &[Entry] = &[
    Entry {
        zones: &[Superblock],
        faults: &[ReadErrorOnce, ReadErrorUntilWritten, WriteErrorOnce, BitRot, MisdirectedWrite, LostWrite],
        one_replica: Masked,
        two_replicas: Masked,
        reason: "four copies, written one after the other; the highest valid generation wins (S4)",
    },
    Entry {
        zones: &[Catalog, Root, Journal, SlabHeader, TablePage, ChecksumPage],
        faults: &[ReadErrorOnce, WriteErrorOnce],
        one_replica: Masked,
        two_replicas: Masked,
        reason: "the I/O is retried, and nothing depends on a write until it succeeds (S4, S5)",
    },
    Entry {
        zones: &[Catalog],
        faults: UNREADABLE,
        one_replica: Stopped,
        two_replicas: Masked,
        reason: "the content cannot be reconstructed, and the other slot is older; the other replica has all data \
             (R4)",
    },
    Entry {
        zones: &[Catalog],
        faults: &[MisdirectedWrite, LostWrite],
        one_replica: Unsupported,
        two_replicas: Unsupported,
        reason: "the older slot is still valid; detection would require reading back every write",
    },
    Entry {
        zones: &[Root],
        faults: &[ReadErrorUntilWritten, BitRot, MisdirectedWrite, LostWrite],
        one_replica: Stopped,
        two_replicas: Masked,
        reason: "the lane opens from the other slot, and whatever has since been overwritten counts as lost metadata \
             (S22); it fails to open only without a valid root, or if the older one needs the whole journal",
    },
    Entry {
        zones: &[SlabHeader],
        faults: &[ReadErrorUntilWritten, BitRot, MisdirectedWrite, LostWrite],
        one_replica: Reported,
        two_replicas: Masked,
        reason: "the owner's root or journal restores the header (S7); if another lane has taken the slab, its \
             table pages count as lost (S22)",
    },
    Entry {
        zones: &[TablePage],
        faults: &[ReadErrorUntilWritten, BitRot, MisdirectedWrite, LostWrite],
        one_replica: Reported,
        two_replicas: Masked,
        reason: "CRC, address and generation are checked against the root (S4); the blocks that the page may have \
             described are uncertain (S22), and are repaired from the other replica (S23)",
    },
    Entry {
        zones: &[ChecksumPage],
        faults: &[ReadErrorUntilWritten, BitRot, MisdirectedWrite, LostWrite],
        one_replica: Reported,
        two_replicas: Masked,
        reason: "CRC, address and generation are checked against the table entry (S4); the checksums are \
             restored block by block from the other replica",
    },
    Entry {
        zones: &[Journal],
        faults: &[ReadErrorUntilWritten, BitRot, MisdirectedWrite, LostWrite],
        one_replica: Reported,
        two_replicas: Masked,
        reason: "a later block has a copy (S5), or else the affected shards are uncertain (S22); loss of the \
             newest block is detectable only from another replica's watermark (S5)",
    },
    Entry {
        zones: &[Data],
        faults: &[ReadErrorOnce, WriteErrorOnce],
        one_replica: Reported,
        two_replicas: Masked,
        reason: "the request fails unless another replica can serve it (D4)",
    },
    Entry {
        zones: &[Data],
        faults: &[ReadErrorUntilWritten, BitRot],
        one_replica: Reported,
        two_replicas: Masked,
        reason: "detected by checksum and repaired from the other replica (D4); after a crash, damage to \
             the only copy of an uncommitted write looks like a write that did not land, but the other replica has it",
    },
    Entry {
        zones: &[Data],
        faults: &[MisdirectedWrite, LostWrite],
        one_replica: Unsupported,
        two_replicas: Masked,
        reason: "after a crash, an acknowledged write whose data was lost looks incomplete (S1); a single \
             replica returns the old data, while with two the newest valid data wins",
    },
];

/// Returns the guaranteed outcome of `fault` in `zone`.
pub fn guarantee(zone: Zone, fault: Fault, replicas: Replicas) -> Guarantee {
    let row = FAULT_MATRIX.iter().find(|row| row.zones.contains(&zone) && row.faults.contains(&fault));
    match (row, replicas) {
        (Some(row), Replicas::One) => row.one_replica,
        (Some(row), Replicas::Two) => row.two_replicas,
        (None, _) => Unsupported,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_zone_and_fault_has_exactly_one_row() {
        for zone in Zone::ALL {
            for fault in Fault::ALL {
                let rows = FAULT_MATRIX
                    .iter()
                    .filter(|row| row.zones.contains(&zone) && row.faults.contains(&fault));
                assert_eq!(rows.count(), 1, "{fault} in the {zone}");
            }
        }
    }

    #[test]
    fn second_replica_never_weakens_guarantee() {
        for row in FAULT_MATRIX {
            assert!(row.two_replicas <= row.one_replica, "{}", row.reason);
        }
    }
}
