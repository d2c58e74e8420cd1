//! Decides how often a write that found no space is retried, and when it is handed back to the host (SNAPSHOTS F10).
//!
//! The host then submits it again, so these limits do not end the wait. They keep the write within the host's command
//! timeout, and keep it from occupying the queue entries and buffers that reads need.

use std::cell::Cell;
use std::time::Duration;

use ashlar_io::Instant;

/// How long a write is held. Shorter than the host's 30 s command timeout.
const HOLD_MAX: Duration = Duration::from_secs(20);

/// If several writes wait in a full pool, other commands may be queued behind them for buffers (NVME N14). Each is then
/// held this long per waiting write. However few buffers a queue has, its 128 commands thus pass in about 4 s.
const HOLD_PER_WAITER: Duration = Duration::from_millis(30);

/// The limit of that, since the writes may be those of several queues.
const SHARED_HOLD_MAX: Duration = Duration::from_secs(1);

const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);

/// Each attempt is written to the replicas that have space, and undone there, so a long wait must retry rarely.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// Counts the writes that are waiting for space in one gate.
#[derive(Default)]
pub(super) struct SpaceWaiters(Cell<u32>);

impl SpaceWaiters {
    pub(super) fn enter(&self, now: Instant) -> SpaceWait<'_> {
        self.0.update(|count| count + 1);
        SpaceWait { waiters: self, since: now }
    }
}

/// The wait of one write.
pub(super) struct SpaceWait<'a> {
    waiters: &'a SpaceWaiters,
    since: Instant,
}

impl SpaceWait<'_> {
    pub(super) fn elapsed(&self, now: Instant) -> Duration {
        now.since(self.since)
    }

    /// Returns the delay until the next attempt while the node is making room (PROTOCOL V5), or `None` to hand the
    /// write back.
    pub(super) fn while_freeing(&self, now: Instant) -> Option<Duration> {
        (self.elapsed(now) < HOLD_MAX).then_some(RETRY_DELAY_MIN)
    }

    /// Like [`Self::while_freeing`], while only an operator can make room.
    pub(super) fn while_full(&self, now: Instant) -> Option<Duration> {
        let elapsed = self.elapsed(now);
        let waiters = self.waiters.0.get();
        if waiters > 1 {
            let hold = (HOLD_PER_WAITER * waiters).min(SHARED_HOLD_MAX);
            (elapsed < hold).then(|| hold - elapsed)
        } else {
            (elapsed < HOLD_MAX).then(|| elapsed.clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX))
        }
    }
}

impl Drop for SpaceWait<'_> {
    fn drop(&mut self) {
        self.waiters.0.update(|count| count - 1);
    }
}
