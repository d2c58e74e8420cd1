//! The interface between a shard and one of its replicas.
//!
//! A peer is a lane on the same core ([`crate::LocalPeer`]), on any core of this node ([`crate::remote::FencedPeer`])
//! or on another node ([`crate::remote::RemotePeer`]).

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use ashlar_io::{Buffer, Instance, Instant, PrimaryEpoch, VolumeId, World};
use ashlar_store::format::DeviceId;
use ashlar_store::lane::{
    BufferSource, ExtentReport, Footprint, LayerUpdate, Origin, ReadData, Reclaimed, Retention, TailKind,
    TailRecord, ViewUsage,
};
use ashlar_store::qos::{Direction, Reservation, Urgency};
use ashlar_store::{Blocks, COUNTER_MAX, Checksum, Delta, EXTENT_BLOCKS, ExtentIndex, Layer, Version};
use smallvec::SmallVec;

use crate::block_set::BlockSet;
use crate::digest::Digest;

/// The immutable write payload type of a [`World`].
pub type DataOf<W> = <<W as World>::Buffer as Buffer>::Data;

/// Per-block checksums. Stored inline for up to 128 KiB, the size of the largest I/O buffer.
pub type Checksums = SmallVec<Checksum, 32>;

/// A snapshot from which a clone inherits. Its shards are in the same lanes as the clone's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ancestor {
    /// The snapshot's volume.
    pub volume: VolumeId,
    /// The layer that the snapshot ended.
    pub layer: Layer,
}

/// A snapshot or the head of a segment, with everything that it inherits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct View {
    /// The view's own delta. It inherits all older layers.
    pub delta: Delta,
    /// See [`crate::Ancestry`].
    pub ancestors: Vec<Ancestor>,
}

/// The versions of a shard's blocks that a request addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scope {
    /// The only versions, of a segment that has no ancestors and is still written in layer 0.
    Plain,
    /// What one delta holds. Other blocks read as zeroes and have the checksum [`Checksum::UNWRITTEN`].
    Delta(Delta),
    /// What a view sees. Operations on checksums address only its own delta.
    View(Arc<View>),
}

impl Scope {
    /// Returns the scope's own delta, or `None` for [`Scope::Plain`].
    #[inline]
    pub fn delta(&self) -> Option<Delta> {
        match self {
            Self::Plain => None,
            Self::Delta(delta) => Some(*delta),
            Self::View(view) => Some(view.delta),
        }
    }
}

impl From<Option<Delta>> for Scope {
    #[inline]
    fn from(delta: Option<Delta>) -> Self {
        delta.map_or(Self::Plain, Self::Delta)
    }
}

/// The operation that an [`Update`] performs.
#[derive(Debug, Clone)]
pub enum UpdateKind<D> {
    /// Writes data to a block range.
    Write {
        /// Block range within the extent.
        blocks: Blocks,
        /// One checksum per block.
        checksums: Checksums,
        data: D,
    },
    /// Zeroes a block range.
    Zero(Blocks),
    /// Deallocates the whole extent, which then reads as zeroes.
    Free,
    /// Removes what the update's delta holds for a block range, which is then inherited again.
    Erase(Blocks),
    /// A no-op that fills an assigned but unused sequence number (PROTOCOL S3).
    Empty,
}

impl<D> UpdateKind<D> {
    /// Returns the blocks that the update changes.
    pub(crate) fn blocks(&self) -> Option<Blocks> {
        match self {
            Self::Write { blocks, .. } | Self::Zero(blocks) | Self::Erase(blocks) => Some(*blocks),
            Self::Free => Some(Blocks::ALL),
            Self::Empty => None,
        }
    }
}

/// A modification of a shard's data, as sent to its replicas.
#[derive(Debug, Clone)]
pub struct Update<D> {
    pub extent: ExtentIndex,
    /// The delta to modify, or `None` for [`Scope::Plain`]. Fixed together with the version (SNAPSHOTS H1).
    pub delta: Option<Delta>,
    pub version: Version,
    /// Whether the update goes to all replicas, or to only one for repair or resync.
    pub origin: Origin,
    pub kind: UpdateKind<D>,
}

/// Where a replica is stored, as seen from the core that owns the shard. Ordered nearest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Location {
    /// In a lane of the same core.
    Core { device: DeviceId },
    /// In a lane of another core of this node.
    Node { device: DeviceId },
    /// On another node.
    Remote {
        /// ID of the process instance that serves the replica.
        instance: Instance,
    },
}

/// One of the two nodes between which the data of a remote replica travels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkEnd {
    Primary,
    Replica,
}

/// Integrity of a replica, which determines whether its report can be trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// The replica has every update that it acknowledged.
    Intact,
    /// A device that stores part of the replica is missing (PROTOCOL R4).
    Incomplete,
    /// The replica has lost metadata. Its uncertain blocks appear as lost, and their extents need a comparison
    /// (PROTOCOL S22).
    Damaged,
}

/// A replica's state for one shard, used for recovery and resync.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaReport {
    pub condition: Condition,
    /// Whether the replica's device takes no writes, so that any update would fail (PROTOCOL S35).
    pub is_read_only: bool,
    /// Whether the replica may have updates only in the cache of a read-only device that fails its flushes.
    pub has_unflushable_updates: bool,
    /// Commit watermark: all updates up to this version were durable on every replica that was in sync at the time.
    pub committed: Version,
    /// Set during an unfinished resync. Only updates up to this version are known to be present (PROTOCOL R5). See
    /// [`Peer::set_base`].
    pub base: Option<Version>,
    /// Records applied above `committed`. Unordered, because old records are carried forward in the journal (PROTOCOL
    /// S1).
    pub tail: Vec<TailRecord>,
    /// The allocated extents, without duplicates.
    pub extents: Vec<ExtentReport>,
}

impl ReplicaReport {
    /// Returns the report of an empty replica.
    pub fn blank() -> Self {
        Self {
            condition: Condition::Intact,
            is_read_only: false,
            has_unflushable_updates: false,
            committed: Version::ZERO,
            base: None,
            tail: Vec::new(),
            extents: Vec::new(),
        }
    }

    pub(crate) fn uncertain_extents(&self) -> impl Iterator<Item = ExtentIndex> {
        self.extents.iter().filter(|extent| extent.is_uncertain).map(|extent| extent.index)
    }

    /// Returns the highest epoch and sequence number that appear anywhere in the report.
    pub(crate) fn highest_version(&self) -> Version {
        let tail = self.tail.iter().map(|record| record.version);
        let extents = self.extents.iter().map(|extent| extent.last);
        tail.chain(extents).chain(self.base).fold(self.committed, upper_bound)
    }

    /// Checks the numbers from which a primary derives versions and the sizes of its tables.
    pub(crate) fn validate(&self, extents_per_segment: u32) -> Result<(), PeerError> {
        let allocated = self.extents.iter().map(|extent| extent.index);
        let changed = self.tail.iter().filter(|record| record.kind != TailKind::Empty);
        let last_extent = allocated.chain(changed.map(|record| record.extent)).max();
        if let Some(extent) = last_extent
            && extent.0 >= extents_per_segment
        {
            return Err(PeerError::Device { cause: format!("extent {extent} is outside the segment") });
        }
        let sequence = self.highest_version().sequence;
        if sequence > COUNTER_MAX {
            return Err(PeerError::Device { cause: format!("sequence number {sequence} is out of range") });
        }
        Ok(())
    }
}

/// Returns the higher epoch and the higher sequence number of two versions, which may come from different ones.
pub(crate) fn upper_bound(one: Version, other: Version) -> Version {
    Version { epoch: one.epoch.max(other.epoch), sequence: one.sequence.max(other.sequence) }
}

/// What a replica has in the layers of a shard. Complements its [`ReplicaReport`], which covers only the homes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Inventory {
    /// The extents in which the delta holds anything, without duplicates.
    pub extents: Vec<ExtentReport>,
    /// The extents in which an ancestor holds anything, or only [`Self::ANY_EXTENT`].
    pub inherited: Vec<ExtentIndex>,
    /// The delta's updates above the commit watermark, in version order.
    pub updates: Vec<LayerUpdate>,
}

impl Inventory {
    /// Stands for all extents of the shard, if an ancestor has lost metadata and cannot tell which ones it had.
    pub(crate) const ANY_EXTENT: ExtentIndex = ExtentIndex::MAX;

    /// See [`ReplicaReport::validate`].
    pub(crate) fn validate(&self, extents_per_segment: u32) -> Result<(), PeerError> {
        let own = self.extents.iter().map(|extent| (extent.index, extent.last));
        let changed = self.updates.iter().map(|update| (update.tag.index, update.version));
        let inherited = self.inherited.iter().map(|index| (*index, Version::ZERO));
        let mut all = own.chain(changed).chain(inherited);
        match all.find(|(index, version)| index.0 >= extents_per_segment || version.sequence > COUNTER_MAX) {
            Some((index, version)) => Err(PeerError::Device {
                cause: format!("extent {index} at version {version} is out of range"),
            }),
            None => Ok(()),
        }
    }
}

/// Whether a replica records which blocks change (PROTOCOL R34).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Tracking {
    #[default]
    Off,
    On,
}

/// The blocks of one extent that updates above `since` have changed, in any layer. May include others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangedBlocks {
    /// The replica's commit watermark when it began to track.
    pub since: Version,
    pub blocks: BlockSet,
}

/// Where a step of reclamation starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReclaimFrom {
    /// At the shard's first extent.
    Start,
    /// After the previous step, if the replica remembers one with the same views.
    LastStep,
}

/// Result of [`Peer::reclaim`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReclaimStep {
    /// More steps are needed.
    Paused {
        /// Number of blocks that the step copied.
        blocks: u32,
    },
    /// The run is complete.
    Finished {
        /// Totals of all its steps.
        reclaimed: Reclaimed,
    },
}

/// Failure of a request to a replica.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PeerError {
    /// The replica has no space to allocate the extent.
    #[error("no space for extent {extent}")]
    NoSpace {
        extent: ExtentIndex,
        /// Whether a shard move or the release of a snapshot is expected to free space (PROTOCOL V5).
        is_temporary: bool,
    },
    /// The backing file system or the lane is full. The request had no effect.
    #[error("{cause}")]
    Full {
        /// Description of the exhausted resource.
        cause: String,
    },
    /// A device I/O error. A retry may succeed.
    #[error("device error: {cause}")]
    Device { cause: String },
    /// Data failed checksum verification.
    #[error("checksum mismatch in blocks {blocks:?} of extent {extent}")]
    Mismatch {
        extent: ExtentIndex,
        /// Indices of the affected blocks in the extent.
        blocks: Vec<u32>,
    },
    /// The replica has failed permanently and must be reopened.
    #[error("replica stopped: {cause}")]
    Stopped { cause: String },
    /// The replica did not respond in time.
    #[error("replica timed out")]
    TimedOut,
    /// The replica was detached from the shard, or its session was closed.
    #[error("replica was detached")]
    Detached,
    /// Another primary has taken over the volume (PROTOCOL R1, R6).
    #[error("fenced: the volume is now at primary epoch {epoch}")]
    Fenced {
        /// The current primary epoch.
        epoch: PrimaryEpoch,
    },
    /// Data that a view inherits failed checksum verification.
    #[error("checksum mismatch in extent {extent} of layer {layer} of volume {volume}")]
    InheritedMismatch {
        /// The volume that was read, or one of its ancestors.
        volume: VolumeId,
        /// A layer of the delta that must be repaired.
        layer: Layer,
        extent: ExtentIndex,
    },
    /// The replica's lane does not have the shard of an ancestor.
    #[error("the replica lacks the data that it inherits from volume {volume}; rebuild that volume first")]
    MissingAncestor {
        /// The ancestor's volume.
        volume: VolumeId,
    },
}

/// The cause of [`PeerError::full_while_damaged`]. Peers compare it, so it is part of the protocol.
const FULL_WHILE_DAMAGED: &str = "no space left for a shard that has lost metadata";

impl PeerError {
    /// Returns the error of a damaged shard that has no space for an extent.
    ///
    /// After [`Self::NoSpace`] or [`Self::Full`], a primary concludes that the blocks were unwritten, and rolls back by
    /// zeroing them everywhere. Here they may be uncertain instead (PROTOCOL S22). No primary does that after a device
    /// error, and those of 0.6 could not decode a new variant.
    pub(crate) fn full_while_damaged() -> Self {
        Self::Device { cause: FULL_WHILE_DAMAGED.to_owned() }
    }

    /// Returns whether the request can succeed once the replica has more space.
    pub fn is_out_of_space(&self) -> bool {
        match self {
            Self::NoSpace { .. } | Self::Full { .. } => true,
            Self::Device { cause } => cause == FULL_WHILE_DAMAGED,
            _ => false,
        }
    }

    /// Returns whether a retry may succeed.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self, PeerError::Device { .. })
    }

    /// Returns the blocks of `requested` to repair from another replica, or `None` if the replica as a whole has
    /// failed.
    pub(crate) fn bad_blocks(&self, requested: Blocks) -> Option<Vec<u32>> {
        match self {
            PeerError::Mismatch { blocks, .. } => Some(blocks.clone()),
            // Rewriting a bad sector makes it readable again.
            PeerError::Device { .. } | PeerError::InheritedMismatch { .. } => {
                Some((requested.first()..requested.end()).collect())
            }
            _ => None,
        }
    }
}

/// A replica of one shard. Operations may run concurrently, but the shard never has two overlapping updates in flight.
/// An operation may still take effect after its future is dropped.
pub trait Peer<W: World>: 'static {
    /// Returns the replica's current state, including updates applied since it was opened.
    fn report(&self) -> impl Future<Output = Result<ReplicaReport, PeerError>>;

    /// Applies an update. On return, this and all previously accepted updates are *accepted* (PROTOCOL S1): durable,
    /// except for a volatile write cache. A duplicate update is acknowledged again. Without a delta, zeroing or freeing
    /// needs no space.
    fn apply(&self, update: &Update<DataOf<W>>) -> impl Future<Output = Result<(), PeerError>>;

    /// Reads blocks for a host and verifies their checksums.
    fn read(
        &self,
        scope: Scope,
        extent: ExtentIndex,
        blocks: Blocks,
        memory: BufferSource<W::Buffer>,
    ) -> impl Future<Output = Result<ReadData<W::Buffer>, PeerError>>;

    /// Like [`Peer::read`], for repair, recovery and background work. Waits neither for a buffer nor in the device's
    /// queue, because the caller holds a range lock, and does not count as host I/O (PROTOCOL Q3).
    fn read_internal(
        &self,
        scope: Scope,
        extent: ExtentIndex,
        blocks: Blocks,
    ) -> impl Future<Output = Result<ReadData<W::Buffer>, PeerError>> {
        self.read(scope, extent, blocks, BufferSource::Spare)
    }

    /// Requests time for `bytes` of background I/O on the replica's device (PROTOCOL Q3). Responds immediately.
    fn reserve_background(
        &self,
        _bytes: u32,
        _urgency: Urgency,
    ) -> impl Future<Output = Result<Reservation, PeerError>> {
        async { Ok(Reservation::IMMEDIATE) }
    }

    /// Requests time for `bytes` of background traffic on the link of one node (PROTOCOL Q3). `direction` is that which
    /// the primary sees. Responds immediately.
    fn reserve_network(
        &self,
        _end: LinkEnd,
        _direction: Direction,
        _bytes: u32,
        _urgency: Urgency,
    ) -> impl Future<Output = Result<Reservation, PeerError>> {
        async { Ok(Reservation::IMMEDIATE) }
    }

    /// Reads blocks without verifying them, and returns the data with its stored checksums (PROTOCOL R27).
    fn read_unverified(
        &self,
        scope: Scope,
        extent: ExtentIndex,
        blocks: Blocks,
    ) -> impl Future<Output = Result<(W::Buffer, Vec<Checksum>), PeerError>>;

    /// Returns the checksums of an extent, all [`Checksum::UNWRITTEN`] if the extent is unallocated.
    fn checksums(
        &self,
        scope: Scope,
        extent: ExtentIndex,
    ) -> impl Future<Output = Result<Box<[Checksum; EXTENT_BLOCKS as usize]>, PeerError>>;

    /// Reads and verifies blocks, and returns their digest (PROTOCOL R5).
    fn digest(
        &self,
        scope: Scope,
        extent: ExtentIndex,
        blocks: Blocks,
    ) -> impl Future<Output = Result<Digest, PeerError>>;

    /// Starts or stops tracking which blocks change (PROTOCOL R34). Starting again keeps what has been tracked.
    fn track_changes(&self, tracking: Tracking) -> impl Future<Output = Result<(), PeerError>>;

    /// Returns the tracked changes of an extent, or `None` if they are not known. Performs no device I/O.
    fn changed_blocks(
        &self,
        extent: ExtentIndex,
    ) -> impl Future<Output = Result<Option<ChangedBlocks>, PeerError>>;

    /// Lists what the replica has in `scope`. Fails if an ancestor is missing.
    fn inventory(&self, scope: Scope) -> impl Future<Output = Result<Inventory, PeerError>>;

    /// Makes all accepted updates durable and no longer in doubt on the device (SNAPSHOTS H3).
    fn settle(&self) -> impl Future<Output = Result<(), PeerError>>;

    /// Performs one step of freeing what no view in `retention` sees. The future must not be dropped.
    fn reclaim(
        &self,
        retention: Retention,
        from: ReclaimFrom,
    ) -> impl Future<Output = Result<ReclaimStep, PeerError>>;

    /// Verifies and repairs both copies of the shard's metadata. Returns the number of corrupt copies.
    fn scrub_metadata(&self) -> impl Future<Output = Result<u64, PeerError>>;

    /// Returns the exclusive and shared blocks of each view in `retention`, oldest first.
    fn usage(&self, retention: Retention) -> impl Future<Output = Result<Vec<ViewUsage>, PeerError>>;

    /// Returns what snapshots cost, given the delta of the head if there is one. Performs no device I/O.
    fn footprint(&self, head: Option<Delta>) -> impl Future<Output = Result<Footprint, PeerError>>;

    /// Advances the commit watermark to `version` (PROTOCOL S1). The watermark is persisted asynchronously.
    fn set_committed(&self, version: Version);

    /// Freezes the resync base, or with `None` makes it track the commit watermark again. Both base and watermark are
    /// durable on return.
    fn set_base(&self, base: Option<Version>) -> impl Future<Output = Result<(), PeerError>>;

    /// Flushes the device's volatile write cache, making all accepted updates durable.
    fn flush(&self) -> impl Future<Output = Result<(), PeerError>>;

    /// Deletes the shard's data and metadata from this replica. Durable on return.
    fn delete(&self) -> impl Future<Output = Result<(), PeerError>>;

    /// Returns whether a power loss can discard accepted but unflushed updates.
    fn volatile(&self) -> bool;

    /// Returns where the replica is stored. Only a shard move within the node changes that.
    fn location(&self) -> Location;

    /// Returns whether a full link explains why a request has not completed within `timeout` (PROTOCOL R35). The
    /// replica has then neither failed nor been slow. Takes time proportional to the requests in flight to its node.
    fn is_in_transit(&self, _timeout: Duration) -> bool {
        false
    }

    /// Returns whether the lease granted by this replica is valid at `now` (PROTOCOL R12). A read completes only with a
    /// valid lease from every in-sync replica.
    fn has_lease(&self, _now: Instant) -> bool {
        true
    }

    /// Renews the lease granted by this replica.
    fn renew_lease(&self) -> impl Future<Output = Result<(), PeerError>> {
        async { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_with_numbers_out_of_range_is_invalid() {
        let validate = |index, sequence| {
            let extent = ExtentReport {
                index,
                last: Version { epoch: PrimaryEpoch(1), sequence },
                is_uncertain: false,
            };
            ReplicaReport { extents: vec![extent], ..ReplicaReport::blank() }.validate(8)
        };
        assert_eq!(validate(ExtentIndex(7), COUNTER_MAX), Ok(()));
        assert!(validate(ExtentIndex(8), 1).is_err());
        assert!(validate(ExtentIndex(0), COUNTER_MAX + 1).is_err());
    }
}
