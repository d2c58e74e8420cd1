//! Latency histograms, written by one core and readable from any thread.

use std::ops::AddAssign;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Number of histogram buckets. Kept small because each bucket is a Prometheus time series.
pub const BUCKETS: usize = 10;

/// The first bucket's upper bound is 2^5 µs, roughly the latency of the fastest devices.
const FIRST_BITS: u32 = 5;

/// Each bound is four times the previous one; the last bucket is unbounded.
const BITS: u32 = 2;

/// Single-writer latency histogram.
#[derive(Debug, Default)]
pub struct Latencies {
    buckets: [AtomicU64; BUCKETS],
    sum_ns: AtomicU64,
}

/// Snapshot of a latency histogram.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Histogram {
    /// Operations by latency; see [`Histogram::bound`].
    pub buckets: [u64; BUCKETS],
    /// Sum of all latencies, in nanoseconds.
    pub sum_ns: u64,
}

#[inline]
fn bucket(latency_ns: u64) -> usize {
    let us = latency_ns / 1000;
    let bits = u64::BITS - us.leading_zeros();
    (bits.saturating_sub(FIRST_BITS).div_ceil(BITS) as usize).min(BUCKETS - 1)
}

impl Latencies {
    /// Records one operation. Only the owning core calls this, so no atomic read-modify-write is needed.
    #[inline]
    pub fn record(&self, latency: Duration) {
        self.record_ns(latency.as_nanos() as u64);
    }

    /// Like [`Self::record`], but spares a caller that has nanoseconds the divisions of a [`Duration`].
    #[inline]
    pub fn record_ns(&self, latency_ns: u64) {
        let add = |counter: &AtomicU64, delta| {
            counter.store(counter.load(Ordering::Relaxed).wrapping_add(delta), Ordering::Relaxed);
        };
        if let Some(count) = self.buckets.get(bucket(latency_ns)) {
            add(count, 1);
        }
        add(&self.sum_ns, latency_ns);
    }

    pub fn snapshot(&self) -> Histogram {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Histogram { buckets: self.buckets.each_ref().map(load), sum_ns: load(&self.sum_ns) }
    }
}

impl Histogram {
    /// Records one operation.
    #[inline]
    pub fn record(&mut self, latency: Duration) {
        if let Some(count) = self.buckets.get_mut(bucket(latency.as_nanos() as u64)) {
            *count += 1;
        }
        self.sum_ns = self.sum_ns.wrapping_add(latency.as_nanos() as u64);
    }

    /// Returns the exclusive upper bound of `bucket`, or `None` for the last bucket.
    pub fn bound(bucket: usize) -> Option<Duration> {
        let bits = FIRST_BITS + BITS * bucket as u32;
        (bucket + 1 < BUCKETS).then(|| Duration::from_micros(1 << bits))
    }
}

impl AddAssign for Histogram {
    fn add_assign(&mut self, other: Self) {
        for (sum, delta) in self.buckets.iter_mut().zip(other.buckets) {
            *sum = sum.wrapping_add(delta);
        }
        self.sum_ns = self.sum_ns.wrapping_add(other.sum_ns);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_falls_into_first_matching_bucket() {
        for us in [0, 31, 32, 127, 128, 2_097_151, 2_097_152, 1 << 40] {
            let latency = Duration::from_micros(us);
            let fits = |bucket: &usize| Histogram::bound(*bucket).is_none_or(|bound| latency < bound);
            assert_eq!(Some(bucket(us * 1000)), (0..BUCKETS).find(fits), "{us} µs");
        }
    }
}
