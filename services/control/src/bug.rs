//! Injectable control plane bugs, which prove that the simulations detect each kind of violation (CONTROL C5).

/// A deliberate defect, enabled through the member's settings. Only simulations enable one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Bug {
    /// Failover does not notice that a primary's node has restarted (PROTOCOL R1).
    KeepRestartedPrimary,
    /// Missing replicas are never placed (CONTROL C11).
    SkipRebuild,
    /// A drained replica is kept after its replacement is in sync (CONTROL C11).
    KeepDrainedReplica,
    /// Primary selection and drains disregard host paths (CONTROL C18).
    IgnoreHostPaths,
    /// The primary moves to a stranded host even if that strands another (CONTROL C18).
    RerouteForAnyHost,
    /// Adoption does not wait for a primary that has no replica (CONTROL C13).
    AdoptWithoutPrimary,
    /// Replica moves start and continue while rebalancing is paused (CONTROL C22).
    IgnoreRebalancePause,
    /// A replica moves to an emptier pool even if that makes the difference larger (CONTROL C22).
    OvershootRebalance,
    /// A replica moves into the failure domain of another one (CONTROL C22).
    RebalanceIntoUsedDomain,
    /// Learners never become voters (CONTROL C7).
    SkipLearnerPromotion,
    /// The only voter keeps its vote when it shuts down (CONTROL C7).
    KeepOnlyVote,
    /// Members do not look for peers that have moved (CONTROL C7).
    IgnoreSeeds,
    /// A poor probe result counts as slow even if the peers are no faster (CONTROL C19).
    IgnoreSlowPeers,
    /// A slow device stays on record after it has recovered (CONTROL C19).
    KeepRecoveredDeviceSlow,
    /// An impaired node stays the leader (CONTROL C19).
    KeepImpairedLeader,
    /// Segment changes skip the membership epoch check (PROTOCOL R15).
    DecideUnderOldEpoch,
    /// A superseded primary can change reservations (CONTROL C30).
    AcceptStaleReservation,
    /// Replicas on a node that is down get no tombstone (PROTOCOL R10).
    ForgetTombstone,
    /// The layer of an aborted snapshot is allocated again (CONTROL C31).
    ReuseAbortedLayer,
    /// A pending snapshot survives a new primary epoch (CONTROL C32).
    KeepCutInNewEpoch,
    /// The first seal of a group makes all its snapshots ready (CONTROL C32).
    ReadyBeforeGroupIsSealed,
    /// A snapshot is taken although a pool is too full (CONTROL C33).
    SnapshotWithoutSpace,
    /// A replica of a clone joins the in-sync set before that of its parent (CONTROL C34).
    JoinBeforeParent,
    /// A replica is discarded although a clone is in sync in its pool (CONTROL C34).
    RemoveParentFirst,
    /// A deleted snapshot is removed although it has a clone (CONTROL C35).
    DropClonedSnapshot,
    /// A volume is reverted although a host can still use it (CONTROL C36).
    RevertAttachedVolume,
    /// A replica that has missed a flatten is not marked as blank (CONTROL C36).
    KeepUnflattenedReplica,
    /// Adoption keeps a pending snapshot (CONTROL C37).
    AdoptPendingSnapshot,
    /// Accepting data loss keeps the snapshots that the stale replica has missed (CONTROL C37).
    KeepMissedSnapshots,
    /// A pending snapshot counts toward those that a schedule keeps (CONTROL C38).
    ExpireBeforeSuccessorIsReady,
    /// The record of lost blocks is cleared when the primary changes (CONTROL C43).
    ForgetLostBlocks,
    /// A requested scrub of a clone omits what it inherits (CONTROL C46).
    ScrubWithoutAncestors,
    /// A primary's report is used regardless of its age (CONTROL C16).
    TrustStaleReport,
    /// Stalled I/O raises no condition (CONTROL C16).
    IgnoreStall,
    /// The condition of an unavailable volume does not name the failed node or device (CONTROL C16).
    OmitCause,
    /// The log is compacted without syncing the state first (CONTROL C4).
    StateIsNotSynced,
    /// The applied index is not written atomically with the state (CONTROL C4).
    IndexIsWrittenSeparately,
}

impl Bug {
    /// The bugs in the leader's reconcilers. Each violates liveness.
    pub const RECONCILERS: [Self; 4] =
        [Self::KeepRestartedPrimary, Self::SkipRebuild, Self::KeepDrainedReplica, Self::SkipLearnerPromotion];
}
