//! Detects that this core was stalled (process stopped, machine suspended). That time does not count against replicas.

use std::cell::Cell;

use ashlar_io::Instant;

#[derive(Debug, Default)]
pub(crate) struct WatchdogClock {
    /// The latest time at which the sleeping watchdog wakes up unless the core stalls.
    deadline: Cell<Option<Instant>>,
    resumed_at: Cell<Instant>,
}

impl WatchdogClock {
    /// Notes that the watchdog goes to sleep. Waking up after `deadline` shows a stall.
    pub(crate) fn sleep(&self, deadline: Instant) {
        self.deadline.set(Some(deadline));
    }

    pub(crate) fn wake(&self, now: Instant) {
        self.resumed_at.set(self.resumed_at(now));
        self.deadline.set(None);
    }

    /// Returns the end of the last stall.
    pub(crate) fn resumed_at(&self, now: Instant) -> Instant {
        if self.deadline.get().is_some_and(|deadline| now > deadline) { now } else { self.resumed_at.get() }
    }
}
