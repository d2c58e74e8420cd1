//! The reservations of a volume that this node has enforced, and the locks that order their changes.

use std::cell::Cell;

use ashlar_control::state::{ReservationRecord, Revision};
use tokio::sync::{Mutex, Semaphore};

/// Maximum number of commands in progress per volume: one for each possible registrant.
const COMMANDS_MAX: usize = ashlar_nvme::reservation::REGISTRANTS_MAX;

/// The reservation state of a volume on this node.
#[derive(Debug)]
pub(crate) struct VolumeReservations {
    pub(crate) permits: Semaphore,
    /// Held from reading a version until its successor is enforced. A takeover does not wait for this lock.
    pub(crate) changes: Mutex<()>,
    pub(crate) enforced: Mutex<Enforced>,
    pub(crate) is_catching_up: Cell<bool>,
}

impl Default for VolumeReservations {
    fn default() -> Self {
        let (changes, enforced, is_catching_up) = Default::default();
        Self { permits: Semaphore::new(COMMANDS_MAX), changes, enforced, is_catching_up }
    }
}

/// What was last passed to the target.
#[derive(Debug, Default)]
pub(crate) struct Enforced {
    pub(crate) record: ReservationRecord,
    pub(crate) as_of: Revision,
    /// The primary epoch in which the target finished enforcing `record`, unless that was interrupted.
    pub(crate) epoch: Option<u32>,
}

impl Enforced {
    pub(crate) fn is(&self, record: &ReservationRecord, epoch: u32) -> bool {
        self.record == *record && (self.epoch == Some(epoch) || record.is_unused())
    }
}
