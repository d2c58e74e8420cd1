//! The fault matrix: the outcome that the engine guarantees for each fault in each device zone, with one replica and
//! with two.
//!
//! A row describes a single fault. Several can destroy both copies of metadata, which makes blocks uncertain (S22).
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
use Guarantee::{Masked, Reported, Unsupported};
use Zone::{Catalog, ChecksumPage, Data, Journal, Root, SlabHeader, Superblock, TablePage};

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
        zones: &[Catalog, Root, SlabHeader, TablePage, ChecksumPage],
        faults: &[ReadErrorUntilWritten, BitRot, MisdirectedWrite, LostWrite],
        one_replica: Masked,
        two_replicas: Masked,
        reason: "CRC, address and generation reveal the fault (S4), and the other copy is used (S32)",
    },
    Entry {
        zones: &[Journal],
        faults: &[ReadErrorUntilWritten, BitRot, MisdirectedWrite, LostWrite],
        one_replica: Reported,
        two_replicas: Masked,
        reason: "the next block has a copy (S5); the newest block has none, and its loss is detectable only from \
             the saved position (S25) or another replica's watermark",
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
