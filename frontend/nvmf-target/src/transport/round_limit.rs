//! Limits the PDUs that a connection parses before it yields to the others on its core (NVME N14).
//!
//! Long rounds cost the least CPU per command, but a shallow queue has to wait for one or two of them per round trip.
//! Rounds are therefore short while another queue is shallow.

use std::cell::Cell;
use std::time::Duration;

use ashlar_reactor::Instant;

/// A typical queue depth.
const LONG_ROUND: u32 = 128;
const SHORT_ROUND: u32 = 24;

/// Highest number of running or newly received commands of a shallow queue.
const SHALLOW_DEPTH_MAX: u32 = 8;

/// How long a queue counts as shallow.
const SHALLOW_TIME: Duration = Duration::from_millis(10);

/// One core's limit.
#[derive(Default)]
pub(crate) struct RoundLimit {
    /// The ID of the last shallow queue, and when that status expires.
    shallow: Cell<(u64, Instant)>,
}

impl RoundLimit {
    pub(crate) fn record_depth(&self, queue: u64, depth: u32, now: Instant) {
        if depth <= SHALLOW_DEPTH_MAX {
            self.shallow.set((queue, now + SHALLOW_TIME));
        }
    }

    pub(crate) fn pdus(&self, queue: u64, now: Instant) -> u32 {
        let (shallow, until) = self.shallow.get();
        if shallow != queue && now < until { SHORT_ROUND } else { LONG_ROUND }
    }
}
