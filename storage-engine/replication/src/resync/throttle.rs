//! Rate limiting for resync and scrub (design §7).
//!
//! While hosts are idle, only the configured limit applies. Under load, the rate adapts to host latency by additive
//! increase and multiplicative decrease.

use std::cell::Cell;
use std::rc::Rc;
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

/// Adaptive rate limiter for background I/O of one volume on one core.
#[derive(Debug)]
pub struct Throttle<W> {
    world: W,
    load: Rc<HostLoad>,
    /// Configured limit in bytes per second.
    limit: Cell<Option<u64>>,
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
            limit: Cell::new(None),
            rate: Cell::new(RATE_MIN * 8),
            adjusted_at: Cell::default(),
            next_start: Cell::default(),
        }
    }

    /// Sets the limit in bytes per second, effective immediately. With `None`, only the adaptive rate applies.
    pub fn set_limit(&self, bytes_per_s: Option<u64>) {
        self.limit.set(bytes_per_s.map(|limit| limit.max(1)));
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
        let rate = if self.load.is_idle(now) {
            self.limit.get()
        } else {
            self.adjust_rate(now);
            Some(self.limit.get().unwrap_or(u64::MAX).min(self.rate.get()))
        };
        let Some(rate) = rate else { return self.world.yield_now().await };
        let start = self.next_start.get().max(now);
        let duration = Duration::from_secs_f64(bytes as f64 / rate as f64);
        self.next_start.set(start + duration);
        if start > now {
            self.world.sleep(start - now).await;
        } else {
            self.world.yield_now().await;
        }
    }
}
