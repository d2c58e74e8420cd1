//! Injectable bugs. Each violates one rule in `docs/design`, to prove that the tests detect the violation.
//!
//! `tests/injected-bugs.txt` names the test that detects each.

use std::fmt;
use std::str::FromStr;

macro_rules! bugs {
    ($($(#[$doc:meta])+ $name:ident = $rule:literal,)+) => {
        /// A rule violation that only tests can enable. In a release build, the code for it is unreachable.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Bug {
            $($(#[$doc])+ $name,)+
        }

        impl Bug {
            /// All injectable bugs.
            pub const ALL: &'static [Self] = &[$(Self::$name,)+];

            /// Returns the name that [`FromStr`] accepts.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$name => stringify!($name),)+
                }
            }

            /// Returns the protocol rule that this bug violates.
            pub const fn rule(self) -> &'static str {
                match self {
                    $(Self::$name => $rule,)+
                }
            }
        }
    };
}

bugs! {
    /// A write counts as complete before every in-sync replica has accepted it.
    AcknowledgeBeforeAll = "S1",
    /// The commit watermark passes a write that the last in-sync replica missed.
    CommitWithoutLastReplica = "S1",
    /// The landed watermark covers records whose data write is still in flight.
    MarkLandedEarly = "S1",
    /// Recovery checks a block against its newest record only, instead of all records back to the last landed one.
    CheckNewestRecordOnly = "S1",
    /// The journal tail advances past an uncommitted record without carrying it forward.
    TailPassesUncommitted = "S1",
    /// Recovery reports only records whose data is valid.
    HideInvalidTail = "S1",
    /// The landed watermark passes in-doubt records although recovery has not journaled which of them did not land.
    ForgetRecoveryResult = "S1",
    /// A block that matches no checksum is accepted as it is.
    AcceptWithoutEvidence = "R27",
    /// A lost block is healed from a returning replica that may have missed a write to it.
    TrustOutdatedReplica = "R27",
    /// An unreadable block of the source fails the resync.
    StopResyncAtBadSector = "R27",
    /// Scrub verifies each replica, but does not compare them.
    ScrubSkipsComparison = "R27",
    /// A block that has data is overwritten in parallel with its record.
    OverwriteInParallel = "S2",
    /// Resync copies and repairs are applied without a shard version.
    AdoptWithoutVersion = "S3",
    /// An assigned but unused sequence number leaves a gap.
    LeaveSequenceUnfilled = "S3",
    /// Metadata pages are written over their only valid copy.
    OneSlotPages = "S4",
    /// A checksum page is accepted without checking the generation and CRC in its table entry.
    AcceptStaleChecksumPage = "S4",
    /// The root is written before the pages it references are durable.
    RootBeforePages = "S4",
    /// Page images contain entries whose data has not landed.
    CheckpointUnlanded = "S4",
    /// The journal incarnation is not incremented at open.
    KeepOldIncarnation = "S5",
    /// A record is acknowledged although an earlier journal block is not durable yet.
    AcknowledgeOutOfOrder = "S5",
    /// A gap at or below *acked-through* is treated as the end of the journal.
    IgnoreGapBelowAcked = "S5",
    /// Replay accepts a journal block whose predecessor CRC does not match.
    IgnoreBrokenChain = "S5",
    /// A lane that has lost a journal block, table page or pack map fails to open, and with it its device.
    FailDeviceOnBadMetadata = "S22",
    /// The blocks that lost metadata may have described are served as if nothing had been lost.
    ServeUncertainBlocks = "S22",
    /// The damaged replicas of a segment that was never written stay damaged after its first write.
    SkipUnwrittenRepair = "S23",
    /// A lane is served although its journal ends before the position that its node has recorded.
    IgnoreJournalPosition = "S25",
    /// A node serves its replicas without asking the others how far it had come.
    IgnorePeerMarks = "R40",
    /// A replica is resynced before its node has been asked whether the source was restored from an image.
    SkipCrossCheck = "R40",
    /// A checkpoint writes only the first copy of its metadata.
    WriteOneMetadataCopy = "S32",
    /// Recovery uses the intact copy of a root or table page, and leaves the other one bad.
    KeepBadMetadataCopy = "S33",
    /// One unwritable block stops all writes to its device.
    FailDeviceOnUnwritableBlock = "S34",
    /// Every block that cannot be written counts as bad, even if the device takes no writes at all.
    SkipControlWrite = "S34",
    /// A write whose copy in the log is incomplete is acknowledged before it is in place.
    StrandBeforeLanded = "S34",
    /// The data of an unwritable block goes to no spare.
    StrandOnlyInMemory = "S34",
    /// A journal block that cannot be written is acknowledged before any other block repeats it.
    SkipUnwritableJournalBlock = "S34",
    /// The node does not record which shards have left a read-only device.
    ForgetDeferredSteps = "S35",
    /// Only the writes of its lanes can reveal that a device takes no writes.
    IgnoreFailedCatalogWrite = "S35",
    /// FUA does not flush a volatile cache.
    FuaWithoutFlush = "S6",
    /// The tail moves before the data is flushed.
    RootBeforeDataDurable = "S6",
    /// An overwrite starts while its record is only in a volatile cache.
    DataBeforeRecordFlushed = "S6",
    /// A freed extent is reused while logged data is still on its way there.
    FreeBeforeWriteBack = "S7",
    /// An extent is reused before its free record is durable.
    ReuseBeforeFreeDurable = "S7",
    /// An extent is reused while I/O or discards on it are in flight.
    ReuseWhileBusy = "S7",
    /// Allocation keeps the checksum page from the extent's previous use.
    KeepChecksumsAtAllocation = "S7",
    /// A slab is used by another lane before its release and its new owner entry are durable.
    TakeSlabBeforeReleaseDurable = "S7",
    /// Replay applies records from a slab's previous owner.
    ReplayOldOwner = "S7",
    /// The visible checksum changes when a write starts.
    ShowChecksumEarly = "S8",
    /// Repair and scrub rewrite after one mismatch, without a confirming read.
    RepairWithoutReread = "S8",
    /// A device that was formatted as atomic stays so without proof.
    TrustFormattedAtomicity = "S2",
    /// A device that tears blocks overwrites them without a logged copy.
    OverwriteTearingBlock = "S2",
    /// Logged data is written in place before its record and copy are durable.
    WriteBackBeforeDurable = "S2",
    /// A logged copy is overwritten before its data is durable in place.
    ReuseLogBeforeFlush = "S2",
    /// A block that waits for write-back is overwritten in place.
    BypassLoggedBlock = "S2",
    /// Reads do not see logged data until it is in place.
    ReadIgnoresLog = "S2",
    /// An overwrite reads its checksum page.
    ReadPageOnOverwrite = "S10",
    /// Group commit is disabled: each record gets its own journal block.
    DisableGroupCommit = "S10",
    /// A cold read waits for the checksum page before it reads data.
    SerializeColdRead = "S10",
    /// A block counts as fresh while the record that has cleared it is only in a volatile cache.
    FreshBeforeZeroDurable = "S2",
    /// Blocks that resync skipped because their CRCs match are not verified by hash.
    SkipHashProof = "R5",
    /// Resync relies on change tracking that began after the returning replica had missed updates.
    TrustLateTracking = "R34",
    /// A returning replica counts as unchanged although it has updates that the source lacks.
    JoinWithOwnUpdates = "R39",
    /// Resync does not zero blocks that were deallocated while the replica was offline.
    ForgetDeallocations = "S3",
    /// Ordinary records use the journal's reserve.
    FillJournalReserve = "S4",
    /// Capacity Exceeded is returned while another lane has free extents.
    CapacityBeforeHandover = "S7",
    /// Growing writes the front copies of the superblock first.
    GrowFrontFirst = "S4",
    /// A device is opened while I/O from the previous process may still be in flight.
    OpenBusyDevice = "S18",
    /// A lane relies on a device flush that was already running when the lane requested one.
    JoinRunningFlush = "S6",
    /// A lane relies on another lane's flush that started after a write's record, but before its data was written.
    ShareFlushBeforeData = "S6",
    /// A lane relies on another lane's flush that started before a record was written.
    ShareFlushBeforeRecord = "S6",
    /// A flush that has failed counts as done for the lanes that share it.
    HideFailedFlush = "S6",
    /// A replica accepts requests from a superseded primary.
    AcceptOldEpoch = "R1",
    /// The primary stops waiting for a failed replica before its removal is committed.
    DropReplicaBeforeCommit = "R2",
    /// A replica is added to the in-sync set while it is still resyncing.
    AddWhileResyncing = "R2",
    /// A new instance of a replica counts as in sync.
    TrustReturnedInstance = "R3",
    /// A restarted replica stays in sync as if it were the previous instance.
    RejoinSilently = "R3",
    /// A restarted replica claims to have kept its write cache even after a power loss.
    TrustLostCache = "R3",
    /// A replica keeps its standing although its device was reopened.
    TrustReopenedDevice = "R3",
    /// A replica that was rebuilt within its pool counts as restarted when its former device returns.
    DistrustRebuiltReplica = "R3",
    /// A core stops looking for restarted replicas as soon as it has closed its last session.
    SkipProbeAfterLastSession = "R3",
    /// Only a host request can make a primary give up a last replica whose device was reopened.
    IgnoreStoppedLastReplica = "R3",
    /// A primary that resigns claims to have flushed all writes.
    ClaimFlushedAtClose = "R36",
    /// A Flush succeeds although the host has not been told of a possible loss.
    HideWriteLoss = "R37",
    /// The writes of a host that could not be told of a loss are left in volatile caches.
    CacheUnrecordedWrites = "R37",
    /// Restarted replicas with volatile write caches wait for all others indefinitely.
    WaitForAllReplicas = "R31",
    /// Restarted replicas that may have lost their write cache do not wait for absent ones.
    SkipReplicaWait = "R31",
    /// A replica with a missing device serves the affected shards.
    ServeIncomplete = "R4",
    /// The base advances past sequence numbers that were not applied.
    HoleInBase = "R5",
    /// The base advances before resync has finished.
    BaseDuringResync = "R5",
    /// Only extents that changed on the primary are compared.
    CompareOneSide = "R5",
    /// Extents freed on the primary remain allocated on a returning replica.
    KeepFreedExtents = "R5",
    /// A fence is acknowledged while older requests are still in flight.
    FenceWithRequestsInFlight = "R6",
    /// Requests that arrive late on a connection are executed although its session has moved to another one.
    ServeReplacedConnection = "R6",
    /// A resync copy overwrites blocks that were written since the comparison.
    CopyOvertakesWrite = "R7",
    /// Resync frees an extent that was written since the comparison.
    FreeRacingWrite = "R7",
    /// A takeover reconciles in-doubt writes but not zeroed or deallocated blocks.
    ReconcileWritesOnly = "R8",
    /// A shard opens before its in-doubt blocks are identical on all replicas.
    OpenBeforeEqual = "R8",
    /// The commit watermark advances past in-doubt blocks that are not reconciled yet.
    CommitBeforeEqual = "R8",
    /// A delayed host command is executed under a later primary epoch.
    StartLateCommand = "R9",
    /// A control plane restored from a backup does not query replicas for newer configurations.
    LowerEpochAtRestore = "R10",
    /// A node acts on a change that a restore of the control plane has undone.
    IgnoreRestoreDuringChange = "R10",
    /// A node drops its record of a deleted volume while another node still has a replica.
    ForgetDeletedVolumeEarly = "R10",
    /// A recovered control plane ignores the deletions that its nodes report.
    IgnoreLedger = "C13",
    /// A read does not wait for an overlapping write in flight.
    ReadInFlight = "R11",
    /// A joining replica serves reads after the last in-sync replica has failed.
    ReadAfterLastReplicaFails = "R11",
    /// An out-of-sync replica serves reads.
    ReadStaleReplica = "R11",
    /// A read completes without a valid lease.
    ReadWithoutLease = "R12",
    /// A lease is timed from the arrival of the grant instead of from the request.
    CountLeaseFromResponse = "R12",
    /// A request times out while it is queued or in transit on a connection that makes progress.
    TimeOutInTransit = "R35",
    /// A renewal on the lease connection counts although another process has granted it.
    AcceptLeaseOfOtherProcess = "R35",
    /// A fence is acknowledged before the previous primary's lease has expired.
    FenceBeforeLeaseEnds = "R13",
    /// A replica that can still reach the previous primary rejects the new one.
    ObjectToTakeover = "R1",
    /// Sequence numbers restart each time the volume is opened.
    RestartSequence = "R15",
    /// During a switchover, the primary releases its leases before the promotion of its successor is committed.
    ReleaseBeforePromotion = "R13",
    /// A stopping primary acknowledges cached writes after its last flush.
    ShutdownKeepsCaching = "R13",
    /// A local replica counts as lease coverage for replicas on other nodes.
    CoverByLocalReplica = "R12",
    /// A shard counts as clean as soon as its flush starts, so a concurrent Flush returns early.
    CleanBeforeFlushed = "R20",
    /// A Flush succeeds without a valid lease if nothing is dirty.
    FlushWithoutLease = "R20",
    /// A Flush visits only one of the cores that have dirty shards.
    FlushOneCore = "R20",
    /// A write-through volume acknowledges writes that are only in a volatile cache.
    WriteThroughKeepsCaching = "N16",
    /// The agent does not give up a primary epoch in which the volume failed.
    AgentKeepsFailedEpoch = "R1",
    /// A replica is added to the in-sync set as soon as one core has resynced it.
    AddReplicaOnFirstVote = "R3",
    /// A node creates the shards of all segments when a volume opens.
    OpenAllSegments = "R21",
    /// An unwritten segment is read without checking any lease.
    ReadUnwrittenWithoutLease = "R21",
    /// A replica counts as unwritten although one of its devices is missing.
    MissingShardsAreUnwritten = "R21",
    /// A response is attributed to the node that is registered at the address, whichever node sent it.
    TrustRegisteredAddress = "C7",
    /// A takeover relies on a node's list of unwritten replicas from before the node was fenced.
    ListUnwrittenBeforeFence = "R21",
    /// An unwritten segment is opened although a change of its in-sync set may still commit.
    OpenUnwrittenInDoubt = "R21",
    /// An import records its replicas as if the pool had no other devices than the imported ones.
    ImportIgnoresAbsentDevices = "R22",
    /// An import trusts the replica IDs in an outdated state backup.
    ImportTrustsBackup = "R22",
    /// An import keeps a deleted volume that its backup last saw before a control plane restore.
    ImportKeepsDeletedVolume = "R22",
    /// The agent does not report a missing device to the control plane.
    AgentHidesMissingDevice = "R4",
    /// The agent does not remove a drained device from its pool.
    AgentNeverRetiresDevice = "R4",
    /// A resync reassigns the shards to cores, although the primary epoch has not changed.
    ReassignOwnersInEpoch = "M3",
    /// A call to another core starts before an earlier commit watermark is applied.
    CallOvertakesWatermark = "M4",
    /// A call to another core stops counting as in flight when its caller gives up.
    ForgetAbandonedCall = "M4",
    /// A session that reconnects is served by another core, which does not wait for its earlier requests.
    ReconnectToOtherCore = "M4",
    /// A takeover fences only the cores through which the new primary enters.
    FenceEntryCoreOnly = "M6",
    /// A shard move does not copy the blocks that are written meanwhile.
    MoveMissesWrites = "V1",
    /// A shard move does not copy the uncommitted records.
    MoveDropsUncommitted = "V1",
    /// Updates are not flushed after a move to a volatile cache that the primary does not know about.
    MoveHidesVolatileCache = "V1",
    /// A device that was opened without a volatile cache leaves its writes in one that is turned on later.
    TrustCacheMode = "S30",
    /// A shard move activates the destination without retiring the source.
    MoveKeepsSourceLive = "V4",
    /// An incoming copy is served although its source is missing.
    ServeIncomingShard = "V4",
    /// A copy of a moving shard is deleted while the other copy's device is missing.
    DeleteUndecidedShard = "V4",
    /// Shards stay on an oversubscribed device.
    NeverMoveShards = "V5",
    /// A write fails although a shard move is about to free space.
    FailWriteBeforeMove = "V5",
    /// The shards of a clone are placed without regard to its ancestors.
    PlaceCloneInAnyLane = "F2",
    /// The ancestors of an in-sync clone give up a missing device and are recreated.
    RecreateNeededAncestor = "F3",
    /// A shard moves without the shards of its clones.
    MoveLeavesClones = "F4",
    /// Recovery completes an interrupted move only for the shards whose source is retired.
    RecoverySplitsFamily = "F5",
    /// The quota of a shard with snapshots or ancestors covers only what it already stores.
    QuotaOmitsRewrite = "F6",
    /// Volumes with thin snapshots allocate the space that is guaranteed to other volumes.
    IgnoreSpaceLimit = "F9",
    /// A write to a reserved volume fails in a full pool.
    FailReservedWrite = "F10",
    /// A write fails for lack of space while the snapshots of backups have yet to be released.
    FailWriteBeforeRelease = "B16",
    /// A restore in place takes its volume for blank, and so keeps the data that the backup lacks.
    RestoreInPlaceKeepsNewBlocks = "B17",
    /// The shared limit keeps a takeover from restoring a write that a replica has lost with its cache.
    LimitEqualization = "H6",
    /// A deleted ancestor is freed while its deleted clone can still be read.
    FreeAncestorBeforeClone = "F7",
    /// A snapshot is taken although the state backup does not record it.
    SnapshotWithoutBackup = "F8",
    /// The snapshots in an outdated backup of the node state are recovered.
    TrustOutdatedSnapshots = "F8",
    /// A catalog's blocks are first written when a backup needs them.
    AllocateCatalogLate = "F11",
    /// Requests can grow a node's metadata without a limit.
    IgnoreMetadataLimit = "C90",
    /// The agent does not resync out-of-sync replicas.
    AgentSkipsResync = "R5",
    /// The agent removes an export along with its last replica, although a host is connected.
    AgentDropsConnectedExport = "C17",
    /// A slow replica keeps receiving writes after it has left the in-sync set.
    AgentWritesToSlowReplica = "C19",
    /// A slow replica leaves the in-sync set although it delays no write.
    AgentDropsIdleSlowReplica = "C19",
    /// A slow replica is dropped from a mirror whatever the latency.
    AgentDropsSlowMirror = "C19",
    /// A primary whose own links are blocked removes its remote replicas at once.
    AgentBlamesReplicas = "C53",
    /// The agent does not report that its state directory is full.
    AgentHidesFullStateDisk = "C19",
    /// The agent does not free replicas that were deleted or replaced.
    AgentLeaksObsoleteReplicas = "R10",
    /// A lane serves all volumes in arrival order.
    FifoDeviceQueue = "Q1",
    /// A volume serves all host queues in arrival order.
    FifoHostQueues = "Q1",
    /// Each core enforces a volume's limits on its own.
    LimitPerCore = "Q1",
    /// Background I/O ignores the load on its devices.
    UnthrottledBackground = "Q3",
    /// The writes of imports and restores reserve no time on their devices.
    UnpacedTransfer = "Q3",
    /// Background traffic ignores the load on the network.
    UnthrottledNetwork = "Q3",
    /// A new primary admits I/O without enforcing the volume's reservations.
    TakeoverIgnoresReservations = "R23",
    /// A reservation command completes before the target enforces its result.
    AcknowledgeReservationEarly = "R23",
    /// The agent does not reopen a resized volume.
    AgentIgnoresResize = "C12",
    /// A write overwrites a block's newest version even if a snapshot contains it.
    OverwriteSnapshotBlock = "L1",
    /// A discard removes the delta's own data without hiding the inherited data.
    DiscardExposesInherited = "L2",
    /// Recovery keeps the tag of a cell whose first write did not land.
    KeepUnlandedCell = "L3",
    /// Only the newest version of a block in a delta is removed.
    RemoveNewestVersionOnly = "L5",
    /// A pack map is overwritten in place.
    OneSlotPackMaps = "L6",
    /// A read does not check whether its blocks have moved.
    ReadMovedCell = "L7",
    /// Reclamation merges layers that its list of snapshots does not cover yet.
    ReclaimUnknownLayers = "L8",
    /// Reclamation releases a version before its replacement has landed.
    ReclaimBeforeLanded = "L9",
    /// Reclamation does not exclude changes to the extent.
    ReclaimWithoutLock = "L10",
    /// Reclamation gives a corrupt block a new checksum.
    ReclaimCorruptBlock = "L11",
    /// A clone reads from a deleted snapshot whose blocks have been reused.
    ReadDeletedAncestor = "L13",
    /// The index of a shard is evicted while an update needs it.
    EvictPinnedShard = "L15",
    /// A root repeats the previous summary of a shard whose cells have changed.
    KeepOldCellSummary = "L16",
    /// Host writes are assigned versions while their core holds for a cut.
    WriteDuringHold = "H1",
    /// A core switches to the next layer although its hold has ended.
    SwitchAfterTimeout = "H2",
    /// A snapshot is sealed before its updates are complete and durable.
    SealIncomplete = "H3",
    /// A clone skips the discard of an extent that it has only inherited.
    DropInheritedDiscard = "H4",
    /// Recovery ignores the uncommitted updates of layers.
    SkipLayerRecovery = "H5",
    /// An update of a delta that was refused for lack of space is undone by zeroing.
    UndoByZeroing = "H6",
    /// A resync compares only the newest delta.
    ResyncHeadOnly = "H7",
    /// Reclamation starts while requests still use the deltas from before a deletion.
    ReclaimBeforeDrain = "H8",
    /// Corruption that a clone finds in an ancestor is not reported to the ancestor's primary.
    AgentSkipsAncestorRepair = "H9",
    /// A revert keeps the blocks that were first written after the snapshot.
    RevertKeepsNewBlocks = "H10",
    /// A primary acts on a history that the nodes of its in-sync replicas have not persisted.
    AgentSkipsHistoryRecord = "A1",
    /// Each primary of a group makes its cut without waiting for the others.
    AgentSwitchesWithoutGroup = "A2",
    /// A primary reports a snapshot without sealing it.
    AgentSkipsSeal = "A3",
    /// A snapshot becomes ready before the nodes have persisted its seal.
    ReadyBeforeSealIsPersisted = "A3",
    /// The space of deleted snapshots is never reclaimed.
    AgentSkipsReclaim = "A4",
    /// A flatten is reported without copying the inherited blocks.
    AgentSkipsFlattenCopy = "A5",
    /// A deleted volume that still has snapshots or clones is exported again.
    AgentExportsHidden = "A6",
    /// Failover does not notice that a primary's node has restarted.
    KeepRestartedPrimary = "R1",
    /// Missing replicas are never placed.
    SkipRebuild = "C11",
    /// A drained replica is kept after its replacement is in sync.
    KeepDrainedReplica = "C11",
    /// Primary selection and drains disregard host paths.
    IgnoreHostPaths = "C18",
    /// The primary moves to a stranded host even if that strands another.
    RerouteForAnyHost = "C18",
    /// Adoption does not wait for a primary that has no replica.
    AdoptWithoutPrimary = "C13",
    /// Replica moves start and continue while rebalancing is paused.
    IgnoreRebalancePause = "C22",
    /// A replica moves to an emptier pool even if that makes the difference larger.
    OvershootRebalance = "C22",
    /// A replica moves into the failure domain of another one.
    RebalanceIntoUsedDomain = "C22",
    /// The primary does not follow a host that runs on a storage node.
    IgnoreLocalHost = "C72",
    /// The primary follows its host although an operator has chosen another node.
    LocalityOverridesRequest = "C72",
    /// A volume with two hosts follows one of them.
    FollowOneOfTwoHosts = "C73",
    /// Replicas follow a host as soon as it has connected.
    MoveWithoutDelay = "C73",
    /// Rebalancing moves a replica away from the node on which its host runs.
    RebalanceLocalReplica = "C73",
    /// Learners never become voters.
    SkipLearnerPromotion = "C7",
    /// The only voter keeps its vote when it shuts down.
    KeepOnlyVote = "C7",
    /// Members do not look for peers that have moved.
    IgnoreSeeds = "C7",
    /// A poor probe result counts as slow even if the peers are no faster.
    IgnoreSlowPeers = "C19",
    /// A slow device stays on record after it has recovered.
    KeepRecoveredDeviceSlow = "C19",
    /// An impaired node stays the leader.
    KeepImpairedLeader = "C19",
    /// A switchover ignores whether the new primary can reach the data.
    PromoteCutOffNode = "C53",
    /// Segment changes skip the membership epoch check.
    DecideUnderOldEpoch = "R15",
    /// A superseded primary can change reservations.
    AcceptStaleReservation = "C30",
    /// Replicas on a node that is down get no tombstone.
    ForgetTombstone = "R10",
    /// The layer of an aborted snapshot is allocated again.
    ReuseAbortedLayer = "C32",
    /// A pending snapshot survives a new primary epoch.
    KeepCutInNewEpoch = "C32",
    /// The first seal of a group makes all its snapshots ready.
    ReadyBeforeGroupIsSealed = "C32",
    /// A snapshot is taken although a pool is too full.
    SnapshotWithoutSpace = "C33",
    /// A replica of a clone joins the in-sync set before that of its parent.
    JoinBeforeParent = "C34",
    /// A replica is discarded although a clone is in sync in its pool.
    RemoveParentFirst = "C34",
    /// A deleted snapshot is removed although it has a clone.
    DropClonedSnapshot = "C35",
    /// A volume is reverted although a host can still use it.
    RevertAttachedVolume = "C36",
    /// A replica that has missed a flatten is not marked as blank.
    KeepUnflattenedReplica = "C36",
    /// Adoption keeps a pending snapshot.
    AdoptPendingSnapshot = "C37",
    /// Accepting data loss keeps the snapshots that the stale replica has missed.
    KeepMissedSnapshots = "C37",
    /// A pending snapshot counts toward those that a policy keeps.
    ExpireBeforeSuccessorIsReady = "C32",
    /// A damaged backup counts toward those that a policy keeps.
    RetainDamagedAsGood = "B19",
    /// A backup counts toward those that a group keeps although another member lacks it.
    RetainPartialGroupAsWhole = "B19",
    /// The record of lost blocks is cleared when the primary changes.
    ForgetLostBlocks = "C43",
    /// Lost blocks are accepted although an out-of-sync replica may have them.
    AcceptBeforeResync = "R38",
    /// A recovery gives up replicas that nobody has declared lost.
    RecoverWithoutDeclaration = "R38",
    /// A replica is removed on the strength of the records alone.
    RemoveWithoutVerification = "R41",
    /// The primary confirms a removal without reading the replicas that remain.
    ConfirmWithoutReading = "R41",
    /// A recovery does not know which stale replica has left the in-sync set last.
    ForgetWhenReplicaLeft = "R32",
    /// A requested scrub of a clone omits what it inherits.
    ScrubWithoutAncestors = "C43",
    /// A primary's report is used regardless of its age.
    TrustStaleReport = "C16",
    /// Stalled I/O raises no condition.
    IgnoreStall = "C16",
    /// The condition of an unavailable volume does not name the failed node or device.
    OmitCause = "C16",
    /// An encrypted volume is served before its wrapped key is on the devices.
    ServeBeforeKeyIsStored = "E8",
    /// A primary without the master key keeps its volumes.
    KeepLockedPrimary = "E10",
    /// A master key that is in use is dropped when it vanishes from the keyring file.
    ForgetVanishedKey = "E10",
    /// A node confirms a rotation before the new records are on its devices.
    ConfirmRewrapEarly = "E12",
    /// A recovered control plane returns to the master key of its backup.
    UndoRotationAtRecovery = "E12",
    /// Snapshots stay the bases of backups and listings after a remedy has altered them.
    TrustAlteredSnapshot = "B15",
    /// A restore continues where it was after a remedy has altered its volume.
    KeepRestoreProgress = "B15",
    /// A backup is deleted while a volume is being restored from it.
    DeleteBackupInUse = "B4",
    /// A volume's record does not say that it is backed up.
    ForgetBackupTargets = "B5",
    /// A backup extends a chain without checking that its objects exist.
    ExtendUncheckedChain = "B18",
    /// A scheduled verification ends at the start of the newest chain.
    VerifyOnlyNewestChain = "B18",
    /// A restore that skips a damaged chunk leaves the data of earlier backups in its range.
    KeepOlderDataInLostRange = "B18",
    /// An adopted series uses numbers and attempts that its former owner uses too.
    AdoptWithoutGap = "B5",
    /// A target keeps a grant that has been revoked since the last backup.
    KeepOldDescription = "B20",
    /// A recovered volume admits a host without the keys that it had.
    RecoverGrantWithoutKeys = "B20",
    /// A host attaches a volume without regard to the hosts that have access to it.
    AttachDespiteOtherHost = "C60",
    /// A host's credential attaches a volume that it does not name.
    AttachOutsideCredential = "C60",
    /// A boot that has lost an exclusive attachment can take it over again.
    FencedBootReturns = "C89",
    /// The absence of an attachment's holder is counted while the cluster has no quorum.
    CountAbsenceInOutage = "C89",
    /// An attachment with a running copy is not pinned to the address of the original.
    SkipHolderPin = "C89",
    /// A maintenance starts although its check did not know of another.
    AdmitConcurrentMaintenance = "C51",
    /// The dropouts of a node are not counted.
    IgnoreFlapping = "C54",
    /// Rebuilds use all capacity although several nodes are down.
    RebuildFillsSurvivors = "C11",
    /// A forced format overwrites a device that a node is using through another path.
    FormatDeviceInUse = "C59",
    /// A resize does not add the new space to the provisioned bytes of its pools.
    GrowWithoutProvisioning = "C11",
    /// A read whose transfer process has ended reports the object as missing.
    TransferCrashIsMissing = "B13",
    /// All transfer permits are shared, so a backup target that hangs can hold them all.
    ShareAllTransfers = "B14",
    /// A permanent deletion ignores delete protection.
    PurgeProtectedVolume = "C62",
    /// An undeleted volume admits the hosts of its former attachments.
    UndeleteAttachments = "C62",
    /// A purge is applied although its volume has left the trash since it was planned.
    PurgeUndeletedVolume = "C62",
    /// The retention of the trash follows the wall clock.
    ExpireByWallClock = "C62",
    /// The trash is emptied for a request or a rebuild that fails anyway.
    PurgeInVain = "C64",
    /// The log is compacted without syncing the state first.
    StateIsNotSynced = "C4",
    /// The applied index is not written atomically with the state.
    IndexIsWrittenSeparately = "C4",
    /// Messages are sent before the log entries and votes that they depend on are durable.
    LogIsNotSynced = "C4",
}

impl fmt::Display for Bug {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Error for a name that matches no [`Bug`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unknown injectable bug {0}")]
pub struct UnknownBug(pub String);

impl FromStr for Bug {
    type Err = UnknownBug;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        let found = Self::ALL.iter().find(|bug| bug.name() == name);
        found.copied().ok_or_else(|| UnknownBug(name.to_owned()))
    }
}

/// A bit set of injected bugs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Bugs([u64; Bug::ALL.len().div_ceil(64)]);

impl Bugs {
    /// The empty set.
    pub const NONE: Self = Self([0; _]);

    /// Returns the set with `bug` added.
    #[must_use]
    pub const fn with(mut self, bug: Bug) -> Self {
        self.0[bug as usize / 64] |= 1 << (bug as usize % 64);
        self
    }

    pub const fn contains(self, bug: Bug) -> bool {
        self.0[bug as usize / 64] >> (bug as usize % 64) & 1 == 1
    }
}

impl FromIterator<Bug> for Bugs {
    fn from_iter<I: IntoIterator<Item = Bug>>(bugs: I) -> Self {
        bugs.into_iter().fold(Self::NONE, Self::with)
    }
}

/// Parses names that are separated by commas.
impl FromStr for Bugs {
    type Err = UnknownBug;

    fn from_str(names: &str) -> Result<Self, Self::Err> {
        names.split_terminator(',').map(str::parse::<Bug>).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip() {
        for &bug in Bug::ALL {
            assert_eq!(bug.name().parse(), Ok(bug));
        }
        assert_eq!("Unheard".parse::<Bug>(), Err(UnknownBug("Unheard".to_owned())));
    }

    #[test]
    fn every_breakable_rule_has_a_bug() {
        let unused = ["S9", "S11", "S12", "S13", "S14", "S15", "S16", "S17", "R14", "L4", "L12", "F1"];
        for (prefix, last) in [('S', 18), ('R', 15), ('L', 13), ('H', 9), ('A', 6), ('F', 8)] {
            for rule in (1..=last).map(|number| format!("{prefix}{number}")) {
                let is_covered = Bug::ALL.iter().any(|bug| bug.rule() == rule);
                assert!(is_covered || unused.contains(&rule.as_str()), "no bug covers rule {rule}");
            }
        }
    }
}
