//! The progress and failures of the shard moves of a node.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_io::{DeviceId, DiskOperation, Instant, VolumeId};
use ashlar_store::ShardId;
use ashlar_store::lane::{LaneError, TransferError};

use super::policy::{Candidate, MoveReason};
use crate::error::MoveError;
use crate::space::EXTENT_BYTES;

/// Delay before a shard's failed move is retried. It doubles with each failure.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(300);

/// Writes stop waiting for a move whose backoff has grown to this.
const BACKOFF_AWAITED_MAX: Duration = Duration::from_secs(16);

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

struct Failure {
    at: Instant,
    backoff: Duration,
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

/// What the node's moves have achieved and have yet to do. Performs no I/O.
#[derive(Default)]
pub struct MoveTracker {
    /// By source device.
    progress: RefCell<BTreeMap<DeviceId, MoveProgress>>,
    /// The rebalancing that a pause holds back, by source device. Unlike `progress`, it is not work that is due.
    paused: RefCell<BTreeMap<DeviceId, MoveProgress>>,
    copied_bytes: RefCell<BTreeMap<DeviceId, u64>>,
    /// The last failed move, by source device and shard.
    failures: RefCell<BTreeMap<(DeviceId, ShardId), Failure>>,
    /// The volumes in which a move has come across damage, until their scrub has been requested.
    due_scrubs: RefCell<BTreeSet<VolumeId>>,
}

impl MoveTracker {
    /// Returns the progress of each device from which shards are moving or need to move.
    pub fn move_progress(&self) -> BTreeMap<DeviceId, MoveProgress> {
        self.progress.borrow().clone()
    }

    /// Returns the volumes with damage that stops a move. A scrub repairs it, or lists the blocks as lost.
    pub fn due_scrubs(&self) -> BTreeSet<VolumeId> {
        self.due_scrubs.borrow().clone()
    }

    /// Removes a volume from [`Self::due_scrubs`].
    pub fn forget_due_scrub(&self, volume: VolumeId) {
        self.due_scrubs.borrow_mut().remove(&volume);
    }

    pub(super) fn add_due_scrubs(&self, volumes: impl Iterator<Item = VolumeId>) {
        self.due_scrubs.borrow_mut().extend(volumes);
    }

    /// Returns the progress of the moves off a device, including those that a pause holds back.
    pub(crate) fn due_or_paused(&self, device: DeviceId) -> Option<MoveProgress> {
        self.progress.borrow().get(&device).or(self.paused.borrow().get(&device)).cloned()
    }

    /// Replaces the progress of all devices after a new plan.
    pub(super) fn record_plan(
        &self,
        due: BTreeMap<DeviceId, MoveProgress>,
        paused: BTreeMap<DeviceId, MoveProgress>,
    ) {
        for (device, ended) in self.progress.borrow().iter().filter(|(id, _)| !due.contains_key(*id)) {
            tracing::info!(%device, reason = ?ended.reason, bytes = ended.done_bytes, "stopped moving shards off device");
        }
        self.progress.replace(due);
        self.paused.replace(paused);
    }

    /// Returns the bytes of data that have been copied off a device since the start.
    pub(crate) fn copied_bytes(&self, device: DeviceId) -> u64 {
        self.copied_bytes.borrow().get(&device).copied().unwrap_or(0)
    }

    pub(super) fn record_copied(&self, device: DeviceId, bytes: u64) {
        *self.copied_bytes.borrow_mut().entry(device).or_default() += bytes;
    }

    /// Returns whether a move has failed because of damage that its last attempt did not come across.
    pub(super) fn is_new_damage(&self, shard: &Candidate, error: &MoveError) -> bool {
        let failures = self.failures.borrow();
        is_damage(error) && failures.get(&(shard.lane.device, shard.id)).is_none_or(|last| !last.is_damage)
    }

    pub(super) fn record_result(&self, shard: &Candidate, result: Result<(), MoveError>, at: Instant) {
        let device = shard.lane.device;
        let mut failures = self.failures.borrow_mut();
        let previous = failures.remove(&(device, shard.id));
        if let Err(error) = result {
            let backoff = if matches!(error, MoveError::Transfer(TransferError::Canceled)) {
                BACKOFF_MIN
            } else {
                tracing::warn!(shard = %shard.id, %device, %error, "failed to move shard");
                previous.map_or(BACKOFF_MIN, |previous| (previous.backoff * 2).min(BACKOFF_MAX))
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

    pub(super) fn blocked_reason(&self, device: DeviceId) -> String {
        let failures = self.failures.borrow();
        let latest =
            failures.iter().filter(|((id, _), _)| *id == device).max_by_key(|(_, failure)| failure.at);
        let no_destination =
            "the pool has a missing device or no room for the shards; reattach or add a device";
        latest.map_or(no_destination, |(_, failure)| &failure.message).to_owned()
    }

    /// Returns whether a shard must not move yet, because its last move has failed.
    pub(super) fn is_backing_off(&self, shard: &Candidate, now: Instant) -> bool {
        let failures = self.failures.borrow();
        failures
            .get(&(shard.lane.device, shard.id))
            .is_some_and(|failure| now.since(failure.at) < failure.backoff)
    }

    /// Returns the source devices of the failed moves whose retry is still worth waiting for.
    pub(super) fn awaited_retries(&self, now: Instant) -> Vec<DeviceId> {
        let failures = self.failures.borrow();
        let awaited = failures
            .iter()
            .filter(|(_, failure)| failure.backoff.max(now.since(failure.at)) < BACKOFF_AWAITED_MAX);
        awaited.map(|((device, _), _)| *device).collect()
    }

    pub(super) fn forget_old_failures(&self, now: Instant) {
        self.failures.borrow_mut().retain(|_, failure| now.since(failure.at) < BACKOFF_MAX + failure.backoff);
    }
}
