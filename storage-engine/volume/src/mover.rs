//! The policy, progress and failures of the shard moves of a node.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::sync::Notify;
use ashlar_io::{DiskOperation, Instant};
use ashlar_replication::Layout;
use ashlar_store::lane::{LaneError, TransferError};
use ashlar_store::{SegmentId, ShardId};
use uuid::Uuid;

use crate::error::MoveError;
use crate::ids::LaneId;
use crate::space::{EXTENT_BYTES, LayeredSpace};

/// Initial and maximum delay before a shard's failed move is retried.
pub(crate) const BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(300));

/// Writes stop waiting for a move whose backoff has grown to this.
pub(crate) const BACKOFF_AWAITED_MAX: Duration = Duration::from_secs(16);

/// Why shards move off a device, most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MoveReason {
    /// The device cannot hold what its shards may grow to.
    Capacity,
    /// The device is being removed.
    Evacuation,
    /// The device is fuller than others in its pool.
    Rebalance,
}

/// The control plane's input to shard moves.
#[derive(Debug, Clone, Default)]
pub struct MovePolicy {
    /// The layout of each volume with local replicas.
    pub layouts: BTreeMap<Uuid, Layout>,
    /// The space of those segments that are provisioned with more or less than their size.
    pub layered: BTreeMap<SegmentId, LayeredSpace>,
    /// The devices that may receive shards.
    pub destinations: BTreeSet<Uuid>,
    /// Other devices, whose shards must move to the rest of their pool.
    pub evacuating: BTreeSet<Uuid>,
    /// Replicas on those devices whose segment has another in-sync replica.
    pub redundant: BTreeSet<Uuid>,
    /// Slow devices. Their pools are not rebalanced.
    pub slow: BTreeSet<Uuid>,
    /// Suspends moves for [`MoveReason::Rebalance`].
    pub is_rebalance_paused: bool,
}

impl MovePolicy {
    pub(crate) fn allows(&self, planned: &PlannedMove) -> bool {
        match planned.reason {
            MoveReason::Capacity => true,
            MoveReason::Evacuation => self.evacuating.contains(&planned.shard.lane.0),
            MoveReason::Rebalance => !self.is_rebalance_paused,
        }
    }
}

/// Progress of the moves off one device. Sizes count allocated extents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MoveProgress {
    /// The most urgent reason.
    pub reason: MoveReason,
    /// When the moves started.
    pub started: Instant,
    /// Bytes moved since then.
    pub done_bytes: u64,
    /// Estimate of the bytes that have yet to move.
    pub remaining_bytes: u64,
    /// Average rate, as of the last completed move.
    pub bytes_per_s: u64,
    /// Why no move is possible at present.
    pub blocked: Option<String>,
}

pub(crate) struct Failure {
    pub(crate) at: Instant,
    pub(crate) backoff: Duration,
    message: String,
    is_damage: bool,
}

fn is_damage(error: &MoveError) -> bool {
    match error {
        MoveError::Transfer(TransferError::Lane(LaneError::Disk(error))) => {
            error.operation == DiskOperation::Read
        }
        error => matches!(error, MoveError::Transfer(TransferError::Damaged)),
    }
}

/// The state of the node's moves.
#[derive(Default)]
pub(crate) struct Mover {
    pub(crate) policy: RefCell<Rc<MovePolicy>>,
    pub(crate) policy_changed: Notify,
    /// An oversubscribed device is nearly full, so moves are not throttled.
    pub(crate) is_urgent: Cell<bool>,
    /// By source device.
    pub(crate) progress: RefCell<BTreeMap<Uuid, MoveProgress>>,
    /// The rebalancing that a pause holds back, by source device. Unlike `progress`, it is not work that is due.
    pub(crate) paused: RefCell<BTreeMap<Uuid, MoveProgress>>,
    /// Bytes of data copied off each device since the start.
    pub(crate) copied_bytes: RefCell<BTreeMap<Uuid, u64>>,
    /// The last failed move, by source device and shard.
    pub(crate) failures: RefCell<BTreeMap<(Uuid, ShardId), Failure>>,
    /// The devices whose lanes report a lack of space as permanent.
    pub(crate) exhausted: RefCell<BTreeSet<Uuid>>,
    /// The volumes in which a move has come across damage, until their scrub has been requested.
    pub(crate) due_scrubs: RefCell<BTreeSet<Uuid>>,
}

impl Mover {
    pub(crate) fn policy(&self) -> Rc<MovePolicy> {
        Rc::clone(&self.policy.borrow())
    }

    pub(crate) fn record_copied(&self, device: Uuid, bytes: u64) {
        *self.copied_bytes.borrow_mut().entry(device).or_default() += bytes;
    }

    /// Returns whether a move has failed because of damage that its last attempt did not come across.
    pub(crate) fn is_new_damage(&self, shard: &Candidate, error: &MoveError) -> bool {
        let failures = self.failures.borrow();
        is_damage(error) && failures.get(&(shard.lane.0, shard.id)).is_none_or(|last| !last.is_damage)
    }

    pub(crate) fn record_result(&self, shard: &Candidate, result: Result<(), MoveError>, at: Instant) {
        let device = shard.lane.0;
        let mut failures = self.failures.borrow_mut();
        let previous = failures.remove(&(device, shard.id));
        if let Err(error) = result {
            let backoff = if matches!(error, MoveError::Transfer(TransferError::Canceled)) {
                BACKOFF.0
            } else {
                tracing::warn!(shard = %shard.id, %device, %error, "failed to move shard");
                previous.map_or(BACKOFF.0, |previous| (previous.backoff * 2).min(BACKOFF.1))
            };
            let message = format!("failed to move shard {}: {error}", shard.id);
            failures
                .insert((device, shard.id), Failure { at, backoff, message, is_damage: is_damage(&error) });
        } else if let Some(progress) = self.progress.borrow_mut().get_mut(&device) {
            progress.done_bytes += shard.used * EXTENT_BYTES;
            progress.bytes_per_s =
                progress.done_bytes * 1000 / (at.since(progress.started).as_millis() as u64).max(1);
            progress.remaining_bytes = progress.remaining_bytes.saturating_sub(shard.used * EXTENT_BYTES);
        }
    }

    pub(crate) fn blocked_reason(&self, device: Uuid) -> String {
        let failures = self.failures.borrow();
        let latest =
            failures.iter().filter(|((id, _), _)| *id == device).max_by_key(|(_, failure)| failure.at);
        let no_destination =
            "the pool has a missing device or no room for the shards; reattach or add a device";
        latest.map_or(no_destination, |(_, failure)| &failure.message).to_owned()
    }
}

/// A shard that may be moved. Sizes are in extents, and include the shards of its clones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Candidate {
    pub(crate) id: ShardId,
    pub(crate) lane: LaneId,
    pub(crate) used: u64,
    pub(crate) quota: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PlannedMove {
    pub(crate) shard: Candidate,
    pub(crate) to: LaneId,
    pub(crate) reason: MoveReason,
}
