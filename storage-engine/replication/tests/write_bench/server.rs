//! The modeled servers, which decide over how many drives and lanes a volume is spread (PROTOCOL M2).

use ashlar_replication::layout::SHARDS_PER_SEGMENT;

/// Where each of the two replicas of a volume is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Server {
    pub(super) name: &'static str,
    /// Size of each drive, which decides how many lanes it has.
    pub(super) drive_blocks: u64,
    pub(super) drives: usize,
    /// The lanes that the replica uses on each drive.
    pub(super) lanes: usize,
}

/// The lanes of a volume on a node that has a core for each.
const REFERENCE_LANES: usize = SHARDS_PER_SEGMENT as usize;

/// Two nodes with 4 cores and a drive of 64 GiB each.
pub(super) const SMALL: Server = Server { name: "small", drive_blocks: 1 << 24, drives: 1, lanes: 4 };

/// A local mirror on a node with 48 cores and drives of 1 TiB.
pub(super) const TWO_DRIVES: Server =
    Server { name: "2 drives", drive_blocks: 1 << 28, drives: 1, lanes: REFERENCE_LANES / 2 };

/// The same with more drives.
pub(super) const EIGHT_DRIVES: Server =
    Server { name: "8 drives", drives: 4, lanes: REFERENCE_LANES / 8, ..TWO_DRIVES };

/// A mirror on two such nodes.
pub(super) const TWO_NODES: Server = Server { name: "2 × 8 drives", drives: 8, ..EIGHT_DRIVES };
