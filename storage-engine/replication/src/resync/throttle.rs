//! Rate limiting for resync and scrub (design §7).
//!
//! While hosts are idle, only the configured limit applies. Under load, the rate adapts to host latency by additive
//! increase and multiplicative decrease.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ashlar_io::{Instant, World};

use crate::host_load::HostLoad;

/// Minimum adaptive rate in bytes per second, which guarantees that a resync finishes.
const RATE_MIN: u64 = 8 << 20;
/// Rate increase per period with acceptable host latency, in bytes per second.
const RATE_STEP: u64 = 16 << 20;
/// Highest acceptable ratio of host latency to its baseline.
const SLOWDOWN_MAX: f64 = 1.15;
/// Interval between rate adjustments.
const ADJUST_INTERVAL: Duration = Duration::from_millis(100);

/// A configured rate, created from bytes per second. Clones share it, so the cores that have work divide it among
/// themselves and idle cores waste none of it.
#[derive(Debug, Clone)]
pub struct RateLimit {
    bytes_per_s: u64,
    /// Earliest start time of the next operation on any core.
    next_start_ns: Arc<AtomicU64>,
}

impl From<u64> for RateLimit {
    fn from(bytes_per_s: u64) -> Self {
        Self { bytes_per_s: bytes_per_s.max(1), next_start_ns: Arc::default() }
    }
}

impl RateLimit {
    /// Reserves `bytes` and returns the time at which they may be used.
    fn reserve(&self, bytes: u64, now: Instant) -> Instant {
        let duration_ns = bytes.saturating_mul(1_000_000_000) / self.bytes_per_s;
        self.next_start_ns.fetch_max(now.as_ns(), Ordering::Relaxed);
        Instant::from_ns(self.next_start_ns.fetch_add(duration_ns, Ordering::Relaxed))
    }
}

/// Adaptive rate limiter for background I/O of one volume on one core.
#[derive(Debug)]
pub struct Throttle<W> {
    world: W,
    load: Rc<HostLoad>,
    limit: RefCell<Option<RateLimit>>,
    /// Adaptive rate under host load, in bytes per second.
    rate: Cell<u64>,
    adjusted_at: Cell<Instant>,
    /// Earliest start time of the next operation.
    next_start: Cell<Instant>,
}

impl<W: World> Throttle<W> {
    /// Creates a throttle with no configured limit.
    pub fn new(world: W, load: Rc<HostLoad>) -> Self {
        Self {
            world,
            load,
            limit: RefCell::new(None),
            rate: Cell::new(RATE_MIN * 8),
            adjusted_at: Cell::default(),
            next_start: Cell::default(),
        }
    }

    /// Sets the configured limit, effective immediately. With `None`, only the adaptive rate applies.
    pub fn set_limit(&self, limit: Option<RateLimit>) {
        self.limit.replace(limit);
    }

    fn adjust_rate(&self, now: Instant) {
        if now.since(self.adjusted_at.get()) < ADJUST_INTERVAL {
            return;
        }
        self.adjusted_at.set(now);
        let slow = self.load.slowdown().is_some_and(|slowdown| slowdown > SLOWDOWN_MAX);
        let rate = self.rate.get();
        self.rate.set(if slow { (rate / 2).max(RATE_MIN) } else { rate.saturating_add(RATE_STEP) });
    }

    /// Waits until the rate allows another `bytes` of I/O.
    pub(crate) async fn acquire(&self, bytes: u64) {
        let now = self.world.now();
        let mut start = self.limit.borrow().as_ref().map_or(now, |limit| limit.reserve(bytes, now));
        if !self.load.is_idle(now) {
            self.adjust_rate(now);
            start = start.max(self.next_start.get());
            self.next_start.set(start + Duration::from_secs_f64(bytes as f64 / self.rate.get() as f64));
        }
        if start > now {
            self.world.sleep(start - now).await;
        } else {
            self.world.yield_now().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_cores_share_the_whole_limit() {
        for busy in [1, 4, 32] {
            let (cores, now) = (vec![RateLimit::from(1 << 20); 32], Instant::from_ns(7));
            let starts = (0..=64).map(|turn| cores[turn % busy].reserve(1 << 16, now));
            assert_eq!(starts.max(), Some(now + Duration::from_secs(4)));
        }
    }
}
