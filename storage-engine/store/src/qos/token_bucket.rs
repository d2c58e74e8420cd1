//! A token bucket that all cores share without a lock (PROTOCOL Q1).
//!
//! It uses the generic cell rate algorithm, whose only state is the time at which the bucket is full again. There are
//! no per-core shares to rebalance, so the rate is exact however the load is spread.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use ashlar_io::{Instant, World};

use super::{MILLISECOND_NS, SECOND_NS};

/// Smallest capacity, as time at the configured rate. A caller that is scheduled this late loses no tokens.
const BURST_MIN_NS: u64 = 20 * MILLISECOND_NS;

/// A rate limit. Clones share their tokens.
#[derive(Debug, Clone)]
pub struct TokenBucket {
    per_s: u64,
    burst_ns: u64,
    full_at_ns: Arc<AtomicU64>,
}

fn refill_ns(tokens: u64, per_s: u64) -> u64 {
    u64::try_from(u128::from(tokens) * u128::from(SECOND_NS) / u128::from(per_s.max(1))).unwrap_or(u64::MAX)
}

impl From<u64> for TokenBucket {
    /// Creates a bucket of the smallest capacity.
    fn from(per_s: u64) -> Self {
        Self::new(per_s, 0)
    }
}

impl TokenBucket {
    /// Creates a full bucket that gains `per_s` tokens per second and holds `burst`, or those of 20 ms if that is more.
    pub fn new(per_s: u64, burst: u64) -> Self {
        Self { per_s, burst_ns: refill_ns(burst, per_s).max(BURST_MIN_NS), full_at_ns: Arc::default() }
    }

    /// Returns whether [`Self::reserve`] would return `now`.
    pub fn is_ready(&self, now: Instant) -> bool {
        self.full_at_ns.load(Relaxed).saturating_sub(self.burst_ns) <= now.as_ns()
    }

    /// Takes `tokens` and returns the time at which they may be used: when the bucket is no longer in debt. The number
    /// may thus exceed the capacity.
    pub fn reserve(&self, tokens: u64, now: Instant) -> Instant {
        let refill_ns = refill_ns(tokens, self.per_s);
        let take = |full_at_ns: u64| Some(full_at_ns.max(now.as_ns()).saturating_add(refill_ns));
        let (Ok(full_at_ns) | Err(full_at_ns)) = self.full_at_ns.try_update(Relaxed, Relaxed, take);
        Instant::from_ns(full_at_ns.saturating_sub(self.burst_ns)).max(now)
    }

    /// Takes `tokens` and waits until they may be used.
    pub async fn acquire(&self, world: &impl World, tokens: u64) {
        let delay = self.reserve(tokens, world.now()).since(world.now());
        if !delay.is_zero() {
            world.sleep(delay).await;
        }
    }
}
