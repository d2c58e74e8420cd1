//! Paces all background I/O on one device, so that it does not raise the p99 latency of hosts (PROTOCOL Q3).
//!
//! While no host uses the device, nothing is delayed. Otherwise the throttle compares two latency histograms: the
//! *recent* host requests, and a *baseline* of those that ran without background I/O. Background I/O pauses twice a
//! second, so the baseline follows the workload. The rate falls if more recent requests than baseline requests are
//! slow, and rises otherwise.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::time::Duration;

use ashlar_io::{Instant, World};

use super::{MILLISECOND_NS, SECOND_NS};

/// Lowest rate in bytes per second, which guarantees that redundancy is eventually restored.
const RATE_MIN: u64 = 4 << 20;

/// Hosts use the device if a request follows another within this time.
const HOST_GAP_MAX_NS: u64 = 50 * MILLISECOND_NS;
/// How long the device then counts as busy.
const BUSY_NS: u64 = 250 * MILLISECOND_NS;
/// Interval at which host activity is written to the shared state.
const HOST_UPDATE_NS: u64 = 10 * MILLISECOND_NS;

/// Background I/O pauses at the end of each cycle.
const CYCLE_NS: u64 = 500 * MILLISECOND_NS;
const PAUSE_NS: u64 = 60 * MILLISECOND_NS;
/// Time after background I/O until its effect on hosts has ended.
const SETTLE_NS: u64 = 5 * MILLISECOND_NS;

/// Interval between rate adjustments, and how far ahead time is reserved at the current rate.
const ADJUST_NS: u64 = 100 * MILLISECOND_NS;
/// Latencies are recorded until this long after the last reservation.
const RECORD_NS: u64 = 2 * SECOND_NS;

/// Minimum number of requests in each histogram for an adjustment.
const SAMPLES_MIN: u64 = 100;
/// A baseline with more requests than this is halved once per cycle.
const BASELINE_SAMPLES: u64 = 2000;
/// The fraction of requests that background I/O may make slow. Well below the 1% that would move the p99.
const SLOW_FRACTION_MAX: f64 = 0.0025;
/// Factor by which the rate rises if no request was made slow. Small, because latency rises steeply at saturation.
const GROWTH: f64 = 1.1;
/// Beyond this multiple of [`SLOW_FRACTION_MAX`], the rate is halved and held until the average has recovered.
const OVERLOAD: f64 = 4.0;
const HOLD_MAX_NS: u64 = 10 * SECOND_NS;

/// A histogram has 16 buckets per power of two, each 3–6% wide, from 1 µs to 16 s.
const SUB_BUCKET_BITS: u32 = 4;
const BUCKETS: usize = 21 << SUB_BUCKET_BITS;

#[derive(Debug)]
struct Histogram([AtomicU32; BUCKETS]);

impl Default for Histogram {
    fn default() -> Self {
        Self([const { AtomicU32::new(0) }; BUCKETS])
    }
}

impl Histogram {
    fn record(&self, latency_ns: u64) {
        let micros = latency_ns / 1000;
        let shift = micros.max(1).ilog2().saturating_sub(SUB_BUCKET_BITS);
        let bucket = (shift << SUB_BUCKET_BITS) as usize + (micros >> shift) as usize;
        self.0[bucket.min(BUCKETS - 1)].fetch_add(1, Relaxed);
    }

    /// Returns the number of requests in `bucket` and above.
    fn count_from(&self, bucket: usize) -> u64 {
        self.0.iter().skip(bucket).map(|count| u64::from(count.load(Relaxed))).sum()
    }

    fn fraction_from(&self, bucket: usize) -> f64 {
        self.count_from(bucket) as f64 / self.count_from(0).max(1) as f64
    }

    fn p99_bucket(&self) -> usize {
        let (tail, mut seen) = (self.count_from(0) / 100, 0);
        let reaches_tail = |count: &AtomicU32| {
            seen += u64::from(count.load(Relaxed));
            seen > tail
        };
        self.0.iter().rposition(reaches_tail).unwrap_or(0)
    }

    fn update(&self, change: impl Fn(u32) -> u32) {
        self.0.iter().for_each(|count| count.store(change(count.load(Relaxed)), Relaxed));
    }
}

/// The response to a request for background I/O.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reservation {
    /// The caller may continue after a delay.
    Granted {
        /// The delay in microseconds.
        delay_us: u32,
    },
    /// The near future is fully reserved. The caller must try again.
    Denied,
}

impl Reservation {
    /// A reservation without delay.
    pub const IMMEDIATE: Self = Self::Granted { delay_us: 0 };

    /// Waits until the caller may continue or try again. Returns whether it may continue.
    pub async fn wait(self, world: &impl World) -> bool {
        match self {
            Self::IMMEDIATE => world.yield_now().await,
            Self::Granted { delay_us } => world.sleep(Duration::from_micros(delay_us.into())).await,
            // Random, so that no caller loses every time.
            Self::Denied => world.sleep(Duration::from_nanos(world.random() % (2 * ADJUST_NS))).await,
        }
        self != Self::Denied
    }
}

/// See the module documentation. All lanes of a device share one throttle.
#[derive(Debug, Default)]
pub struct BackgroundThrottle {
    last_host_ns: AtomicU64,
    busy_until_ns: AtomicU64,
    record_until_ns: AtomicU64,
    last_background_ns: AtomicU64,
    /// Bytes per second while the device is busy.
    rate: AtomicU64,
    /// End of the last reservation, on a clock that skips the pauses.
    reserved_until_ns: AtomicU64,
    /// Bytes granted since the last adjustment.
    granted_bytes: AtomicU64,
    adjusted_ns: AtomicU64,
    held_until_ns: AtomicU64,
    recent: Histogram,
    baseline: Histogram,
}

impl BackgroundThrottle {
    /// Records a completed host request.
    #[inline]
    pub fn record_host(&self, started: Instant, now: Instant) {
        let now_ns = now.as_ns();
        if now_ns >= self.last_host_ns.load(Relaxed) + HOST_UPDATE_NS
            || now_ns < self.record_until_ns.load(Relaxed)
        {
            self.record(started.as_ns(), now_ns);
        }
    }

    fn record(&self, started_ns: u64, now_ns: u64) {
        let last_host_ns = self.last_host_ns.load(Relaxed);
        if now_ns >= last_host_ns + HOST_UPDATE_NS {
            self.last_host_ns.store(now_ns, Relaxed);
            if started_ns < last_host_ns + HOST_GAP_MAX_NS {
                self.busy_until_ns.store(now_ns + BUSY_NS, Relaxed);
            }
        }
        if now_ns < self.record_until_ns.load(Relaxed) {
            self.recent.record(now_ns.saturating_sub(started_ns));
            if started_ns > self.last_background_ns.load(Relaxed) + SETTLE_NS {
                self.baseline.record(now_ns.saturating_sub(started_ns));
            }
        }
    }

    /// Records that background I/O has just started or ended, which excludes concurrent requests from the baseline.
    pub fn record_background(&self, now: Instant) {
        self.last_background_ns.fetch_max(now.as_ns(), Relaxed);
    }

    /// Waits until the device has time for `bytes` of background I/O. The caller must hold no lock that hosts need.
    pub async fn acquire(&self, world: &impl World, bytes: u32) {
        while !self.reserve(bytes, world.now()).wait(world).await {}
    }

    /// Requests time for `bytes` of background I/O.
    pub fn reserve(&self, bytes: u32, now: Instant) -> Reservation {
        const RUN_NS: u64 = CYCLE_NS - PAUSE_NS;
        let now_ns = now.as_ns();
        if now_ns >= self.busy_until_ns.load(Relaxed) {
            return Reservation::IMMEDIATE;
        }
        if self.record_until_ns.swap(now_ns + RECORD_NS, Relaxed) < now_ns {
            // The last measurements are of another workload.
            self.recent.update(|_| 0);
            self.baseline.update(|_| 0);
            self.rate.store(RATE_MIN, Relaxed);
        }
        self.adjust(now_ns);
        let duration_ns =
            u64::from(bytes) * (SECOND_NS / CYCLE_NS * RUN_NS) / self.rate.load(Relaxed).max(RATE_MIN);
        let earliest_ns = now_ns / CYCLE_NS * RUN_NS + (now_ns % CYCLE_NS).min(RUN_NS);
        let extend =
            |end_ns: u64| (end_ns <= earliest_ns + ADJUST_NS).then(|| end_ns.max(earliest_ns) + duration_ns);
        let Ok(end_ns) = self.reserved_until_ns.fetch_update(Relaxed, Relaxed, extend) else {
            return Reservation::Denied;
        };
        self.granted_bytes.fetch_add(bytes.into(), Relaxed);
        let slot_ns = end_ns.max(earliest_ns);
        let start_ns = slot_ns / RUN_NS * CYCLE_NS + slot_ns % RUN_NS;
        Reservation::Granted { delay_us: ((start_ns - now_ns) / 1000) as u32 }
    }

    fn adjust(&self, now_ns: u64) {
        let adjusted_ns = self.adjusted_ns.load(Relaxed);
        if now_ns < adjusted_ns + ADJUST_NS
            || self.recent.count_from(0).min(self.baseline.count_from(0)) < SAMPLES_MIN
            || self.adjusted_ns.compare_exchange(adjusted_ns, now_ns, Relaxed, Relaxed).is_err()
        {
            return;
        }
        // A request is slow if it exceeds the baseline's p99 by more than a whole bucket.
        let slow = self.baseline.p99_bucket() + 2;
        let excess =
            (self.recent.fraction_from(slow) - self.baseline.fraction_from(slow)) / SLOW_FRACTION_MAX;
        // Take smaller steps if there are too few requests for even one to be allowed to be slow.
        let weight = (self.recent.count_from(0) as f64 * SLOW_FRACTION_MAX).min(1.0);
        let factor = if weight * excess > OVERLOAD {
            let hold_ns = ((excess - OVERLOAD) * ADJUST_NS as f64) as u64;
            self.held_until_ns.store(now_ns + hold_ns.min(HOLD_MAX_NS), Relaxed);
            0.5
        } else if now_ns < self.held_until_ns.load(Relaxed) {
            1.0
        } else {
            GROWTH.powf(weight - (weight * excess).max(-1.0))
        };
        let rate = self.rate.load(Relaxed) as f64 * factor;
        // A rate that was not used has not been shown to be harmless.
        let used =
            self.granted_bytes.swap(0, Relaxed) as f64 * SECOND_NS as f64 / (now_ns - adjusted_ns) as f64;
        self.rate.store((rate.min(3.0 * used) as u64).max(RATE_MIN), Relaxed);
        self.recent.update(|_| 0);
        if now_ns / CYCLE_NS != adjusted_ns / CYCLE_NS && self.baseline.count_from(0) > BASELINE_SAMPLES {
            // Alternate the rounding, so that the sparse buckets of the tail neither vanish early nor stay forever.
            self.baseline.update(|count| (count + (now_ns / CYCLE_NS % 2) as u32) / 2);
        }
    }
}
