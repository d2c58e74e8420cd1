//! The stored NVMe reservations of a volume (CONTROL C30).

use std::sync::Arc;

use ashlar_nvme::reservation::Reservations;
use serde::{Deserialize, Serialize};

/// A version of a volume's reservations. The default is that of a volume on which they were never used.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReservationRecord {
    /// Incremented by every successful command, even one that changes nothing, so that a proposal whose outcome is
    /// unknown cannot be applied after a later command.
    pub version: u64,
    /// The registrants and the reservation.
    pub state: Arc<Reservations>,
}

impl ReservationRecord {
    /// Returns the version that follows this one.
    #[must_use]
    pub fn next(&self, state: Reservations) -> Self {
        Self { version: self.version + 1, state: Arc::new(state) }
    }

    /// Returns whether reservations were never used on the volume.
    pub fn is_unused(&self) -> bool {
        self.version == 0
    }
}
