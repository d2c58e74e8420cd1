//! How records, tables and roots identify a shard, its stage and the origin of its changes.

/// Index of a shard in the lane's shard table, used as its identifier in journal records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardSlot(pub u32);

/// The part that a lane's copy of a shard plays in a shard move (PROTOCOL V4).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ShardStage {
    /// The authoritative copy, and the only one that may be served.
    Live,
    /// The destination of a move. It is complete only if the source is retired.
    Incoming,
    /// The source of a committed move. It may be stale.
    Retired,
}

/// Origin of a change, which determines whether it has a sequence number of its own (PROTOCOL S3).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// A replicated change, sent to all in-sync replicas with its own sequence number.
    Shard,
    /// A resync copy or repair of this replica only. It reuses the shard's newest assigned version.
    Copy,
    /// A copy that may restore an acknowledged write during a takeover, and so may exceed the space limit (SNAPSHOTS
    /// H6). The journal records it as a [`Self::Copy`].
    Equalization,
    /// A replicated change of an import, restore, revert or flattening, which is background I/O (PROTOCOL Q3). Lanes
    /// get it as a [`Self::Shard`].
    Transfer,
}

impl Origin {
    /// Returns whether the change goes to all replicas, and has a sequence number of its own.
    #[inline]
    pub fn is_replicated(self) -> bool {
        matches!(self, Self::Shard | Self::Transfer)
    }

    /// Returns the origin under which a lane applies the change.
    #[inline]
    #[must_use]
    pub fn in_lane(self) -> Self {
        if self == Self::Transfer { Self::Shard } else { self }
    }
}
