//! Failures of shard requests.

use ashlar_io::PrimaryEpoch;
use ashlar_store::{ExtentIndex, ShardId};

use crate::peer::PeerError;

/// Failure of a shard request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ShardError {
    /// A replica has no space for the extent. The blocks are unchanged, unless that replica then failed (SNAPSHOTS H6).
    #[error("no space for extent {extent} of shard {shard}")]
    NoSpace {
        shard: ShardId,
        extent: ExtentIndex,
        /// Whether a shard move is expected to free space (PROTOCOL V5).
        is_temporary: bool,
    },
    /// No replica has valid data for these blocks (design D4).
    #[error("blocks {blocks:?} of extent {extent} of shard {shard} are lost")]
    Unrecovered {
        shard: ShardId,
        extent: ExtentIndex,
        /// Indices of the lost blocks in the extent.
        blocks: Vec<u32>,
    },
    /// The last in-sync replica failed the request.
    #[error("the last replica of shard {shard} failed: {cause}")]
    Failed {
        shard: ShardId,
        /// The replica's error.
        cause: PeerError,
    },
    /// The replicas that would have to store the update are on devices that take no writes (PROTOCOL S35). The blocks
    /// are unchanged.
    #[error("shard {shard} has in-sync replicas only on read-only devices")]
    ReadOnly { shard: ShardId },
    /// A snapshot cannot be sealed, because a power loss could still change it (PROTOCOL S35).
    #[error(
        "the last writes to shard {shard} cannot be flushed on its read-only device; replace the device, or add a \
         replica"
    )]
    Unflushable { shard: ShardId },
    /// The comparison of a compare-and-write failed.
    #[error("miscompare at block {block} of extent {extent}")]
    Miscompare {
        extent: ExtentIndex,
        /// The first block that differs.
        block: u32,
    },
    /// Another primary has taken over. In-flight writes may or may not have been applied.
    #[error("no longer the primary of shard {shard}: the volume is now at primary epoch {epoch}")]
    Demoted {
        shard: ShardId,
        /// The current primary epoch.
        epoch: PrimaryEpoch,
    },
    /// The volume is being reverted, or it was deleted and only its snapshots remain.
    #[error("shard {shard} cannot serve hosts: its volume was deleted and has only snapshots")]
    NoHead { shard: ShardId },
    /// The request does not fit in one buffer.
    #[error("request of {blocks} blocks exceeds the maximum buffer size")]
    TooLarge {
        /// Number of blocks requested.
        blocks: u32,
    },
}
