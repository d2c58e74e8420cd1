//! Decides how often a write that found no space is retried, and when it is handed back to the host (SNAPSHOTS F10).
//!
//! The host then submits it again, so these limits do not end the wait. They keep the write within the host's command
//! timeout, and keep it from occupying the queue entries and buffers that reads need.

use std::cell::Cell;
use std::time::Duration;

use ashlar_io::Instant;

/// How long a write is held. Shorter than the host's 30 s command timeout.
const HOLD_MAX: Duration = Duration::from_secs(20);

/// While writes keep waiting in a full pool, other commands may be queued behind them for buffers (NVME N14). Each is
/// then held this long per waiting write. However few buffers a queue has, its 128 commands thus pass in 4 to 8 s.
const HOLD_PER_WAITER: Duration = Duration::from_millis(30);

/// The limit of that, since the writes may be those of several queues.
const SHARED_HOLD_MAX: Duration = Duration::from_secs(1);

const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);

/// Each attempt is written to the replicas that have space, and undone there, so a long wait must retry rarely.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// Counts the writes that are waiting for space in one gate.
#[derive(Default)]
pub(super) struct SpaceWaiters {
    count: Cell<u32>,
    /// When a write was last handed back because of a full pool.
    handed_back_at: Cell<Option<Instant>>,
}

impl SpaceWaiters {
    pub(super) fn enter(&self, now: Instant) -> SpaceWait<'_> {
        self.count.update(|count| count + 1);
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
        let SpaceWaiters { count, handed_back_at } = self.waiters;
        // A single write can take all buffers of its queue, so only the first is held for long.
        let is_first = count.get() == 1 && handed_back_at.get().is_none_or(|at| now.since(at) >= HOLD_MAX);
        let hold =
            if is_first { HOLD_MAX } else { (HOLD_PER_WAITER * count.get().max(2)).min(SHARED_HOLD_MAX) };
        if elapsed >= hold {
            handed_back_at.set(Some(now));
            return None;
        }
        Some(if is_first { elapsed.clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX) } else { hold - elapsed })
    }
}

impl Drop for SpaceWait<'_> {
    fn drop(&mut self) {
        self.waiters.count.update(|count| count - 1);
    }
}
