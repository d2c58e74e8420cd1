//! Volume status and counters.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_io::{MembershipEpoch, SegmentIndex};
use ashlar_store::{ExtentIndex, Layer};

use crate::in_sync_set::ReplicaFailure;
use crate::membership::ReplicaId;

/// A monotonic counter.
#[derive(Debug, Default)]
pub struct Counter(Cell<u64>);

impl Counter {
    pub(crate) fn add(&self, count: u64) {
        self.0.set(self.0.get() + count);
    }

    pub fn get(&self) -> u64 {
        self.0.get()
    }
}

/// Data integrity counters of the shards that one core owns in a volume, in blocks.
#[derive(Debug, Default)]
pub struct Counters {
    /// Blocks with data that failed their checksum, had lost it or were unreadable, counted per replica.
    pub corrupted: Counter,
    /// Corrupt blocks rewritten from another replica.
    pub repaired: Counter,
    /// Reads of blocks that are corrupt on every replica.
    pub lost: Counter,
    /// In-doubt blocks rewritten to all replicas when the shard opened (PROTOCOL R8).
    pub equalized: Counter,
    /// Blocks copied by resync or rebuild. Excludes blocks that were skipped as identical.
    pub copied: Counter,
}

/// Consecutive blocks within one extent for which no replica has data that is known to be current (PROTOCOL R27).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LostRange {
    /// A layer of the delta that holds the blocks, which identifies the head or a snapshot.
    pub layer: Layer,
    /// Offset from the start of the volume, in 4 KiB blocks.
    pub first_block: u64,
    /// Number of 4 KiB blocks.
    pub blocks: u32,
}

/// A snapshot of [`Counters`] that can be summed across cores.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counts {
    /// See [`Counters::corrupted`].
    pub corrupted: u64,
    /// See [`Counters::repaired`].
    pub repaired: u64,
    /// See [`Counters::lost`].
    pub lost: u64,
    /// See [`Counters::equalized`].
    pub equalized: u64,
    /// See [`Counters::copied`].
    pub copied: u64,
}

impl std::ops::Add for Counts {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            corrupted: self.corrupted + other.corrupted,
            repaired: self.repaired + other.repaired,
            lost: self.lost + other.lost,
            equalized: self.equalized + other.equalized,
            copied: self.copied + other.copied,
        }
    }
}

impl Counters {
    pub(crate) fn counts(&self) -> Counts {
        Counts {
            corrupted: self.corrupted.get(),
            repaired: self.repaired.get(),
            lost: self.lost.get(),
            equalized: self.equalized.get(),
            copied: self.copied.get(),
        }
    }
}

/// Progress of a resync.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ResyncStatus {
    /// Estimated total size of the extents to compare.
    pub total_bytes: u64,
    /// Bytes compared and synchronized so far.
    pub done_bytes: u64,
    /// Bytes that differed and were copied.
    pub copied_bytes: u64,
    /// Average comparison rate since the resync started, in bytes per second.
    pub bytes_per_s: f64,
    /// Estimated time remaining, or `None` before any progress.
    pub eta: Option<Duration>,
}

impl ResyncStatus {
    /// Returns the progress as a percentage from 0 to 100.
    pub fn percent(&self) -> f64 {
        if self.total_bytes == 0 {
            return 0.0;
        }
        self.done_bytes as f64 * 100.0 / self.total_bytes as f64
    }
}

/// Position of a scrub pass, ordered by volume address. All earlier extents have been verified.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Position {
    /// Index of the segment in the volume.
    pub segment: SegmentIndex,
    pub extent: ExtentIndex,
}

/// Scrub progress on one core. Counters accumulate across passes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ScrubStatus {
    /// Position of the running or interrupted pass.
    pub position: Option<Position>,
    /// Bytes read, summed over replicas.
    pub verified_bytes: u64,
    /// Blocks whose first read failed, counted per replica. Those that also failed a reread were repaired or are lost.
    pub bad_blocks: u64,
    /// Blocks that were valid on several replicas, but different. They were repaired from a majority or are lost.
    pub divergent_blocks: u64,
    /// Blocks that are corrupt on every replica, or differ without a majority.
    pub lost_blocks: u64,
    /// Blocks that could not be read because the last replica failed.
    pub unread_blocks: u64,
}

/// Replication state of a segment replica.
#[derive(Debug, Clone, PartialEq)]
pub enum ReplicaState {
    InSync,
    /// Failed, but its removal from the in-sync set is not committed yet. Writes are blocked (PROTOCOL R2).
    RemovalPending(ReplicaFailure),
    /// Being resynced or rebuilt.
    Resyncing {
        progress: ResyncStatus,
        /// The original failure or that of the last resync attempt, if this core observed it.
        failure: Option<ReplicaFailure>,
    },
    /// Out of sync, with the cause if this core observed it.
    OutOfSync(Option<ReplicaFailure>),
}

impl ReplicaState {
    /// Returns the replica's failure, if this core observed one.
    pub fn failure(&self) -> Option<&ReplicaFailure> {
        match self {
            ReplicaState::InSync => None,
            ReplicaState::RemovalPending(failure) => Some(failure),
            ReplicaState::Resyncing { failure, .. } | ReplicaState::OutOfSync(failure) => failure.as_ref(),
        }
    }
}

/// One core's view of a segment.
#[derive(Debug, Clone, PartialEq)]
pub struct SegmentStatus {
    /// Index in the volume.
    pub index: SegmentIndex,
    /// Epoch of the in-sync set.
    pub epoch: MembershipEpoch,
    /// Current members, former members and resyncing replicas.
    pub replicas: BTreeMap<ReplicaId, ReplicaState>,
}

/// One core's view of a volume.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct VolumeStatus {
    /// The segments that have shards on this core, in index order.
    pub segments: Vec<SegmentStatus>,
    /// Counters summed over this core's shards.
    pub counts: Counts,
    /// Scrub progress of this core's shards.
    pub scrub: ScrubStatus,
}

/// The replicas of a volume that one core has trouble with. Empty, and free of allocations, for a healthy volume.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ReplicaSymptoms {
    /// Replicas that have been blocking I/O for longer than an eviction takes.
    pub blocking: BTreeSet<ReplicaId>,
    /// Replicas that have held up I/O for as long, possibly with a series of slow responses. Unlike `blocking`, these
    /// do not make a primary without a quorum withdraw its paths (CONTROL C17).
    pub delaying: BTreeSet<ReplicaId>,
    /// Replicas with a request of any age in transit on a full link (PROTOCOL R35).
    pub congested: BTreeSet<ReplicaId>,
    /// The reason that each failed replica left, or is leaving, the in-sync set.
    pub failures: BTreeMap<ReplicaId, String>,
    /// Replicas that are being resynced or rebuilt.
    pub resyncing: BTreeSet<ReplicaId>,
    /// The bytes that those resyncs have yet to compare.
    pub resync_remaining_bytes: u64,
    /// The sum of their average rates.
    pub resync_bytes_per_s: u64,
    /// How long the oldest has been running.
    pub resync_age: Duration,
}
