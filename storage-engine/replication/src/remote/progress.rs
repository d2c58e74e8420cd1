//! Tells a connection that is full from one that has failed, and a request in transit from one that hangs (PROTOCOL
//! R35).
//!
//! The session's periodic renewals serve as *markers*. Messages travel in order in both directions, so the answer to a
//! marker proves two things:
//!
//! - the replica has received every request that was sent before the marker;
//! - every response that was ready when the marker was sent has arrived.
//!
//! A request that is still unanswered has therefore been at the replica at least from the answer to the first marker
//! behind it until the latest answered marker was sent. While the connection is congested, only that time counts toward
//! a timeout.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::time::Duration;

use ashlar_io::Instant;
use ashlar_io::sync::Notify;

/// A marker that takes this long, or a request that waits this long to be sent, is behind a queue.
pub(super) const QUEUE_DELAY: Duration = Duration::from_millis(100);

/// Number of markers kept. At four per second, they span more than any timeout.
const MARKERS_MAX: usize = 32;

#[derive(Debug, Clone, Copy)]
struct Marker {
    sent_at: Instant,
    answered_at: Instant,
}

/// What a session knows about the flow of its messages.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// When the latest message, or a part of one, arrived.
    received_at: Cell<Instant>,
    /// When the outstanding marker was sent.
    marker_sent_at: Cell<Option<Instant>>,
    /// Whether the latest request had to wait for [`QUEUE_DELAY`] before it was sent.
    has_backlog: Cell<bool>,
    /// When a message last arrived while others were behind a queue. A stuck connection is never congested.
    congested_at: Cell<Option<Instant>>,
    /// The latest answered markers, oldest first.
    markers: RefCell<VecDeque<Marker>>,
    /// Notified whenever `congested_at` advances.
    pub(super) congested: Notify,
}

impl Progress {
    /// Records that a request was sent after it had `waited` in the session.
    #[inline]
    pub(super) fn record_sent(&self, waited: Duration) {
        self.has_backlog.set(waited >= QUEUE_DELAY);
    }

    #[inline]
    pub(super) fn record_received(&self, now: Instant) {
        self.received_at.set(now);
        let is_marker_late = self.marker_sent_at.get().is_some_and(|at| now.since(at) >= QUEUE_DELAY);
        if is_marker_late || self.has_backlog.get() {
            self.congested_at.set(Some(now));
            self.congested.notify_waiter();
        }
    }

    pub(super) fn start_marker(&self, now: Instant) {
        self.marker_sent_at.set(Some(now));
    }

    pub(super) fn record_marker_answer(&self, answered_at: Instant) {
        let Some(sent_at) = self.marker_sent_at.take() else { return };
        let mut markers = self.markers.borrow_mut();
        if markers.len() == MARKERS_MAX {
            markers.pop_front();
        }
        markers.push_back(Marker { sent_at, answered_at });
    }

    pub(super) fn abandon_marker(&self) {
        self.marker_sent_at.set(None);
    }

    /// Forgets the queues of the previous connection. Otherwise the few small messages that pass after each reconnect
    /// would make a path that drops large ones look congested.
    pub(super) fn reconnect(&self, now: Instant) {
        if self.marker_sent_at.get().is_some() {
            self.start_marker(now);
        }
        self.has_backlog.set(false);
    }

    pub(super) fn received_at(&self) -> Instant {
        self.received_at.get()
    }

    /// Returns whether the connection has been full, yet moving, at some time in the last `period`.
    #[inline]
    pub(super) fn was_congested(&self, period: Duration, now: Instant) -> bool {
        self.congested_at.get().is_some_and(|at| now.since(at) < period)
    }

    /// Returns a lower bound of the time that the replica has spent on an unanswered request.
    pub(super) fn time_at_replica(&self, sent_at: Instant) -> Duration {
        let markers = self.markers.borrow();
        let first = markers.iter().find(|marker| marker.sent_at > sent_at);
        match (first, markers.back()) {
            (Some(first), Some(latest)) => latest.sent_at.since(first.answered_at),
            _ => Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn at(ms: u64) -> Instant {
        Instant::default() + Duration::from_millis(ms)
    }

    #[test]
    fn congestion_takes_both_a_queue_and_progress() {
        let progress = Progress::default();
        progress.start_marker(at(1_000));
        progress.record_received(at(1_050));
        assert!(!progress.was_congested(SECOND, at(1_500)), "nothing has arrived since the marker is late");
        progress.record_received(at(1_500));
        assert!(progress.was_congested(SECOND, at(2_499)));
        assert!(!progress.was_congested(SECOND, at(2_500)));
        progress.record_sent(QUEUE_DELAY);
        progress.reconnect(at(4_000));
        progress.record_received(at(4_000));
        assert!(!progress.was_congested(SECOND, at(4_000)), "a new connection starts without a queue");
    }

    #[test]
    fn time_at_the_replica_excludes_both_directions() {
        let progress = Progress::default();
        for (sent_ms, answered_ms) in [(0, 3_000), (3_000, 6_000), (7_000, 12_000)] {
            progress.start_marker(at(sent_ms));
            progress.record_marker_answer(at(answered_ms));
        }
        assert_eq!(progress.time_at_replica(at(1)), SECOND);
        assert_eq!(progress.time_at_replica(at(3_000)), Duration::ZERO);
        assert_eq!(progress.time_at_replica(at(8_000)), Duration::ZERO);
    }
}
