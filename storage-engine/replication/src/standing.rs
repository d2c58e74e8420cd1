//! Decides for which blocks a returning replica is *current*, so that it may heal them (PROTOCOL R27). Performs no I/O.
//!
//! A valid block of a returning replica may be outdated. It replaces a lost block only with one of these proofs:
//!
//! | proof | source | ends with |
//! |---|---|---|
//! | The block is in a snapshot that the replica had when it left | the control plane | a flatten |
//! | Neither side has changed it | extent versions, or the source's tracking (R34) | a write to the extent or block |
//! | The takeover that removed the replica found it damaged, and no host has seen it since | the primary | a takeover |
//!
//! Without a proof, an equal checksum is accepted instead (`shard::evidence`), unless the tracking shows a write: all
//! versions of a block that ends with its own CRC-32C have the same checksum.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_store::{Delta, ExtentIndex, Layer};

use crate::block_set::BlockSet;
use crate::changes::ChangeTracker;

/// What is known about the age of a replica's block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Standing {
    InSync,
    /// The replica is out of sync, but provably has missed no update of this block.
    Current,
    /// The replica may have missed an update, so a valid block may be outdated.
    Unknown,
    /// The block has been written since the replica left.
    Outdated,
}

/// What the control plane knows about the time at which a replica left the in-sync set.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Absence {
    /// Whether the current takeover has removed it.
    pub(crate) began_at_open: bool,
    /// It had all snapshots up to this layer.
    pub(crate) snapshots: Option<Layer>,
}

/// A block that no in-sync replica can provide.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LostBlock {
    pub(crate) delta: Delta,
    pub(crate) extent: ExtentIndex,
    pub(crate) block: u32,
    /// Whether a flatten may have copied it into the delta.
    pub(crate) may_be_flattened: bool,
    /// Whether the takeover found it damaged, and no host or clone can have read or written it since.
    pub(crate) is_unseen: bool,
}

/// What the running resync has found out about a returning replica. It holds for as long as the replica receives every
/// write.
#[derive(Debug, Default)]
pub(crate) struct Proofs {
    /// The replica has all snapshots up to this layer.
    pub(crate) snapshots: Option<Layer>,
    /// Whether the replica was in sync until the current takeover, and has lost nothing since.
    pub(crate) was_in_sync_until_open: bool,
    /// The blocks for which it has the record of a committed write, but not the data.
    pub(crate) regressed: BTreeMap<ExtentIndex, BlockSet>,
    /// Its uncommitted updates, which the source may not have, if all are known.
    pub(crate) uncommitted: Option<ChangeTracker>,
    /// The extents that have changed on neither side above the replica's base.
    pub(crate) unchanged: BTreeSet<(Delta, ExtentIndex)>,
    /// The extents of which the replica has every update that the source has, possibly as an uncommitted one.
    pub(crate) received: BTreeSet<(Delta, ExtentIndex)>,
    /// The blocks that the source has changed in any delta since the replica left, for the extents where it knows.
    pub(crate) missed: BTreeMap<ExtentIndex, BlockSet>,
}

impl Proofs {
    pub(crate) fn standing(&self, lost: LostBlock) -> Standing {
        let LostBlock { delta, extent, block, may_be_flattened, is_unseen } = lost;
        let is_in_snapshot = !may_be_flattened && self.snapshots.is_some_and(|newest| delta.last() <= newest);
        let is_missed = self.missed.get(&extent).map(|blocks| blocks.contains(block));
        let has_all_updates = self.received.contains(&(delta, extent)) || is_missed == Some(false);
        let uncommitted = self.uncommitted.as_ref().and_then(|own| own.changed_blocks(extent));
        let is_committed = uncommitted.is_some_and(|own| !own.blocks.contains(block));
        let is_unchanged = self.unchanged.contains(&(delta, extent)) || (has_all_updates && is_committed);
        let is_regressed = self.regressed.get(&extent).is_some_and(|blocks| blocks.contains(block));
        let is_as_at_takeover = is_unseen && self.was_in_sync_until_open && !is_regressed;
        if is_in_snapshot || is_unchanged || is_as_at_takeover {
            Standing::Current
        } else if is_missed == Some(true) && !has_all_updates {
            Standing::Outdated
        } else {
            Standing::Unknown
        }
    }
}
