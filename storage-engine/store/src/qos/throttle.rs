//! Shares one device between hosts and background I/O (PROTOCOL Q3).
//!
//! Background I/O runs unrestricted while it has the device to itself. Otherwise it is paced at the rate that slows the
//! device down by a set factor. That needs no model of the device, and covers both kinds of load:
//!
//! - Beside a light load, latency rises only as the device approaches saturation, so background I/O gets most of the
//!   idle capacity.
//! - Hosts that saturate the device keep a fixed number of requests outstanding. A slowdown of 4/3 therefore means that
//!   background I/O has a quarter of the device, whether its limit is IOPS, bandwidth or CPU time.
//!
//! Time is divided into slots. Those without background I/O measure the *baseline*, and so does a *probe* that runs at
//! a very low rate every few seconds. After each other slot, the rate is scaled by the allowed slowdown divided by
//! the measured one. To allow 1.3:
//!
//! ```text
//! slot    MiB/s   host IOPS   slowdown   next rate
//! probe   60      640k
//! 1       1,000   460k        1.39       935
//! 2       935     475k        1.35       900
//! ```
//!
//! A change of workload can make the baseline wrong until the next probe. The rate therefore has a floor, which is a
//! fraction of the bytes that hosts transfer.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64};
use std::time::Duration;

use ashlar_io::{Instant, World};

use super::schedule::{Reservation, Schedule, Urgency};
use super::{MILLISECOND_NS, SECOND_NS};

/// Lowest rate in bytes per second.
const RATE_MIN: f64 = (4 << 20) as f64;

/// Long enough to average out a device that serves requests in bursts, as cloud disks and cgroups do.
const SLOT_NS: u64 = 200 * MILLISECOND_NS;

/// Probes end at multiples of this, so that those of a node's devices coincide. A volume is spread over all of them.
const CYCLE_NS: u64 = 16 * SLOT_NS;

/// The queues drain during the first slot of a probe, and fill during the slot after it. Neither is evaluated.
const PROBE_NS: u64 = 2 * SLOT_NS;

/// A probe starts over while the device has a backlog of background I/O, but lasts no longer than this.
const PROBE_MAX_NS: u64 = 6 * SLOT_NS;

/// Mean number of background requests in flight that counts as a backlog during a probe.
const BACKLOG: f64 = 8.0;

/// The rate during a probe, as a fraction of the rate before it.
const PROBE_FRACTION: f64 = 1.0 / 16.0;

/// Limits of the factor by which one slot changes the rate.
const STEP_MIN: f64 = 0.75;
const STEP_MAX: f64 = 2.0;

/// How long a host or an [`Urgency`] counts as a user of the device after its last request.
const ACTIVE_NS: u64 = SECOND_NS;

/// After this long without hosts or paced I/O, the rate and the baseline are measured again.
const STALE_NS: u64 = 5 * SECOND_NS;

/// Mean number of outstanding host requests from which hosts count as limited by the device.
const DEEP_QUEUE: f64 = 16.0;

/// Below this multiple of the baseline, the latency of a deep queue counts as unchanged.
const CONSTANT_LATENCY: f64 = 1.1;

/// Mean number of background requests in flight from which hosts must keep the device's queue short.
const DEVICE_BOUND: f64 = 0.5;

/// How a device or a network link is divided between hosts and background I/O.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum BackgroundShare {
    /// About a quarter of a saturated device.
    #[default]
    Balanced,
    /// About a tenth.
    Low,
    /// About 60%.
    High,
}

impl BackgroundShare {
    /// In the order of their discriminants.
    pub(super) const ALL: [Self; 3] = [Self::Balanced, Self::Low, Self::High];
}

/// The parameters of a [`BackgroundShare`].
struct Allowance {
    /// The slowdown beside hosts with deep queues.
    saturated: f64,
    /// The slowdown beside hosts that rarely have a request outstanding.
    light: f64,
    /// The lowest rate, as a fraction of the hosts' bytes per second.
    floor: f64,
}

/// Indexed by [`BackgroundShare`].
const ALLOWANCES: [Allowance; 3] = [
    Allowance { saturated: 1.33, light: 2.0, floor: 1.0 / 8.0 },
    Allowance { saturated: 1.12, light: 1.2, floor: 1.0 / 32.0 },
    Allowance { saturated: 3.0, light: 4.0, floor: 1.0 / 2.0 },
];

/// Totals of completed requests.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Traffic {
    pub(super) requests: u64,
    pub(super) bytes: u64,
    pub(super) latency_ns: u64,
}

impl Traffic {
    /// Returns the mean latency, or NaN without requests. `f64::max` and `f64::min` ignore that.
    fn mean_ns(self) -> f64 {
        self.latency_ns as f64 / self.requests as f64
    }
}

#[derive(Debug, Default)]
struct SharedTraffic {
    requests: AtomicU64,
    bytes: AtomicU64,
    latency_ns: AtomicU64,
}

impl SharedTraffic {
    fn add(&self, traffic: Traffic) {
        self.requests.fetch_add(traffic.requests, Relaxed);
        self.bytes.fetch_add(traffic.bytes, Relaxed);
        self.latency_ns.fetch_add(traffic.latency_ns, Relaxed);
    }

    fn take(&self) -> Traffic {
        Traffic {
            requests: self.requests.swap(0, Relaxed),
            bytes: self.bytes.swap(0, Relaxed),
            latency_ns: self.latency_ns.swap(0, Relaxed),
        }
    }
}

/// The traffic of a slot that has ended.
struct Slot {
    end_ns: u64,
    /// At least 1.
    elapsed_ns: u64,
    hosts: Traffic,
    background: Traffic,
}

impl Slot {
    fn per_second(&self, count: u64) -> f64 {
        count as f64 * SECOND_NS as f64 / self.elapsed_ns as f64
    }

    fn host_iops(&self) -> f64 {
        self.per_second(self.hosts.requests)
    }

    /// Returns the bytes per second that were granted to background I/O.
    fn used_rate(&self) -> f64 {
        self.per_second(self.background.bytes)
    }

    /// Returns the mean number of host requests that were outstanding.
    fn host_depth(&self) -> f64 {
        self.hosts.latency_ns as f64 / self.elapsed_ns as f64
    }

    fn is_deep(&self) -> bool {
        self.host_depth() >= DEEP_QUEUE
    }

    /// Returns whether a mean of at least `depth` background requests were in flight.
    fn has_background_depth(&self, depth: f64) -> bool {
        self.background.latency_ns as f64 >= depth * self.elapsed_ns as f64
    }
}

/// A measured value, which is NaN while it is unknown.
#[derive(Debug)]
struct Estimate(AtomicU64);

impl Default for Estimate {
    fn default() -> Self {
        Self(f64::NAN.to_bits().into())
    }
}

impl Estimate {
    fn get(&self) -> f64 {
        f64::from_bits(self.0.load(Relaxed))
    }

    fn set(&self, value: f64) {
        self.0.store(value.to_bits(), Relaxed);
    }

    /// Averages `sample` with the estimate, unless they are too far apart to be of the same workload.
    fn update(&self, sample: f64) {
        let is_similar = (0.5..2.0).contains(&(sample / self.get()));
        self.set(if is_similar { self.get().midpoint(sample) } else { sample });
    }
}

/// The device's behavior with little or no background I/O.
#[derive(Debug, Default)]
struct Baseline {
    host_iops: Estimate,
    host_latency_ns: Estimate,
    background_latency_ns: Estimate,
}

impl Baseline {
    fn update(&self, slot: &Slot) {
        self.host_iops.update(slot.host_iops());
        self.host_latency_ns.update(slot.hosts.mean_ns());
        self.background_latency_ns.update(slot.background.mean_ns());
    }

    /// Returns false if the baseline is unknown, or is that of a workload with far fewer requests.
    fn describes(&self, host_iops: f64) -> bool {
        host_iops <= 2.0 * self.host_iops.get()
    }
}

/// See the module documentation. All lanes of a device share one throttle.
#[derive(Debug, Default)]
pub struct BackgroundThrottle {
    share: AtomicU8,
    hosts_active_until_ns: AtomicU64,
    short_queue_until_ns: AtomicU64,
    transfers_active_until_ns: AtomicU64,
    hosts: SharedTraffic,
    /// Its bytes are those that were granted.
    background: SharedTraffic,
    baseline: Baseline,
    /// Bytes per second. Unknown, and so unlimited, in the first slot beside a light load.
    rate: Estimate,
    probe_rate: Estimate,
    slot_start_ns: AtomicU64,
    slot_end_ns: AtomicU64,
    /// Whether background I/O has had the device to itself since the slot started.
    was_unrestricted: AtomicBool,
    /// Start and end of the running or next probe.
    probe_start_ns: AtomicU64,
    probe_end_ns: AtomicU64,
    /// Before this time, a change of workload does not start a probe.
    next_early_probe_ns: AtomicU64,
    schedule: Schedule,
    /// Until when each [`Urgency`] counts as a user of the device.
    active_until_ns: [AtomicU64; 3],
}

impl BackgroundThrottle {
    /// Changes the share. It takes effect within a few seconds.
    pub fn set_share(&self, share: BackgroundShare) {
        self.share.store(share as u8, Relaxed);
    }

    /// Records the host requests that a lane has completed since its last call. Their latency includes its queue.
    pub(super) fn record_hosts(&self, traffic: Traffic, now_ns: u64) {
        self.advance(now_ns);
        self.hosts.add(traffic);
        self.hosts_active_until_ns.store(now_ns + ACTIVE_NS, Relaxed);
    }

    /// Returns whether background I/O is waiting for the device. It would get little of one whose queue hosts fill.
    pub(super) fn needs_short_queue(&self, now_ns: u64) -> bool {
        now_ns < self.short_queue_until_ns.load(Relaxed)
    }

    /// Records a background request that has completed.
    pub fn record_background(&self, latency: Duration) {
        self.background.add(Traffic { requests: 1, bytes: 0, latency_ns: latency.as_nanos() as u64 });
    }

    /// Records that a restore or import is writing to the device.
    pub fn record_transfer(&self, now: Instant) {
        self.transfers_active_until_ns.store(now.as_ns() + ACTIVE_NS, Relaxed);
    }

    /// Waits until the device has time for `bytes` of background I/O. The caller must hold no lock that hosts need.
    pub async fn acquire(&self, world: &impl World, bytes: u32, urgency: Urgency) {
        while !self.reserve(bytes, urgency, world.now()).wait(world).await {}
    }

    /// Requests time for `bytes` of background I/O.
    pub fn reserve(&self, bytes: u32, urgency: Urgency, now: Instant) -> Reservation {
        let now_ns = now.as_ns();
        let is_ahead = |time_ns: &AtomicU64| now_ns < time_ns.load(Relaxed);
        let was_idle = !self.active_until_ns.iter().any(is_ahead);
        if was_idle && self.rate.get().is_nan() {
            // The unpaced slot measures the rate, so it must not start before the background I/O.
            self.slot_end_ns.store(0, Relaxed);
        }
        self.active_until_ns[urgency as usize].store(now_ns + ACTIVE_NS, Relaxed);
        let active_classes = self.active_until_ns.iter().filter(|until_ns| is_ahead(until_ns)).count();
        if active_classes == 1 && !is_ahead(&self.hosts_active_until_ns) {
            self.was_unrestricted.store(true, Relaxed);
            return Reservation::IMMEDIATE;
        }
        self.advance(now_ns);
        // A running probe may be extended, so its rate also applies beyond its end.
        let rate_at = |start_ns| {
            if self.is_probe(start_ns) || self.is_probe(now_ns) {
                self.probe_rate.get()
            } else {
                self.rate.get()
            }
        };
        let reservation = self.schedule.reserve(bytes, urgency, now_ns, rate_at);
        if reservation != Reservation::Denied {
            self.background.add(Traffic { bytes: bytes.into(), ..Traffic::default() });
        }
        reservation
    }

    fn is_probe(&self, time_ns: u64) -> bool {
        (self.probe_start_ns.load(Relaxed)..self.probe_end_ns.load(Relaxed)).contains(&time_ns)
    }

    fn schedule_probe(&self, start_ns: u64, duration_ns: u64) {
        self.probe_start_ns.store(start_ns, Relaxed);
        self.probe_end_ns.store(start_ns + duration_ns, Relaxed);
    }

    fn cancel_probe(&self) {
        self.schedule_probe(0, 0);
    }

    /// Evaluates the current slot if it has ended.
    fn advance(&self, now_ns: u64) {
        let next_end_ns = (now_ns + SLOT_NS / 2).next_multiple_of(SLOT_NS);
        let next = |end_ns| (now_ns >= end_ns).then_some(next_end_ns);
        let Ok(end_ns) = self.slot_end_ns.try_update(Relaxed, Relaxed, next) else { return };
        let elapsed_ns = end_ns.saturating_sub(self.slot_start_ns.swap(end_ns, Relaxed)).max(1);
        let slot = Slot { end_ns, elapsed_ns, hosts: self.hosts.take(), background: self.background.take() };
        let was_unrestricted = self.was_unrestricted.swap(false, Relaxed);
        if end_ns == 0 || now_ns - end_ns > STALE_NS {
            self.slot_start_ns.store(now_ns, Relaxed);
            self.rate.set(f64::NAN);
            self.cancel_probe();
            return;
        }
        if was_unrestricted {
            // The slot's latency was not caused by the rate, which would otherwise fall with each pause of the hosts.
            self.slot_start_ns.store(now_ns, Relaxed);
            return;
        }
        if slot.has_background_depth(DEVICE_BOUND) {
            self.short_queue_until_ns.store(now_ns + 2 * CYCLE_NS, Relaxed);
        }
        if self.active_until_ns.iter().all(|until_ns| until_ns.load(Relaxed) <= end_ns) {
            self.end_idle_slot(&slot);
        } else if self.is_probe(end_ns - 1) {
            self.end_probe_slot(&slot, now_ns);
        } else {
            self.end_paced_slot(&slot, now_ns, next_end_ns);
        }
    }

    fn allowance(&self) -> &'static Allowance {
        &ALLOWANCES[usize::from(self.share.load(Relaxed))]
    }

    /// Returns the rate to start with beside a deep queue. It is exact if bandwidth is the limit, and too low
    /// otherwise, because background requests are larger.
    fn initial_rate(&self, slot: &Slot) -> f64 {
        (slot.per_second(slot.hosts.bytes) * (1.0 - 1.0 / self.allowance().saturated)).max(RATE_MIN)
    }

    /// Takes the baseline from a slot without background I/O, which makes a probe unnecessary.
    fn end_idle_slot(&self, slot: &Slot) {
        self.baseline.update(slot);
        self.rate.set(if slot.is_deep() { self.initial_rate(slot) } else { f64::NAN });
        self.cancel_probe();
    }

    /// Extends the probe while the device has a backlog, and takes the baseline from its last slot.
    fn end_probe_slot(&self, slot: &Slot, now_ns: u64) {
        let probe_start_ns = self.probe_start_ns.load(Relaxed);
        let duration_ns = slot.end_ns + PROBE_NS - probe_start_ns;
        if slot.has_background_depth(BACKLOG) && duration_ns <= PROBE_MAX_NS {
            self.schedule_probe(probe_start_ns, duration_ns);
            return;
        }
        if slot.end_ns < self.probe_end_ns.load(Relaxed) {
            return;
        }
        if slot.is_deep() && !self.baseline.describes(slot.host_iops()) {
            // The rate was chosen for a much lighter workload.
            self.rate.set(self.initial_rate(slot));
        }
        self.baseline.update(slot);
        self.schedule.restart(now_ns);
    }

    /// Schedules a probe if one is needed, and otherwise adjusts the rate. The next slot ends at `next_end_ns`.
    fn end_paced_slot(&self, slot: &Slot, now_ns: u64, next_end_ns: u64) {
        let used = slot.used_rate();
        let has_baseline = self.baseline.describes(slot.host_iops());
        // Without a baseline, `used` may be several times what the device can serve.
        let probe_rate = if has_baseline { used * PROBE_FRACTION } else { 0.0 };
        self.probe_rate.set(probe_rate.max(RATE_MIN));
        if self.rate.get().is_nan() {
            self.rate.set((used * STEP_MIN).max(RATE_MIN));
            self.schedule_probe(next_end_ns - SLOT_NS, PROBE_NS);
        } else if slot.is_deep() && !has_baseline && now_ns >= self.next_early_probe_ns.load(Relaxed) {
            self.next_early_probe_ns.store(now_ns + 2 * CYCLE_NS, Relaxed);
            self.schedule_probe(next_end_ns - SLOT_NS, PROBE_NS);
        } else if self.probe_end_ns.load(Relaxed) < slot.end_ns {
            // Beside a light load, nothing else uses the time that a probe leaves.
            let delay_ns = CYCLE_NS / 2 + if slot.is_deep() { 0 } else { CYCLE_NS };
            self.schedule_probe((now_ns + delay_ns).next_multiple_of(CYCLE_NS) - PROBE_NS, PROBE_NS);
        } else {
            self.adjust_rate(slot);
        }
    }

    /// Scales the rate by the allowed slowdown divided by the measured one.
    fn adjust_rate(&self, slot: &Slot) {
        let allowance = self.allowance();
        let allowed =
            allowance.saturated + (allowance.light - allowance.saturated) / (1.0 + slot.host_depth());
        let slowdown = self.slowdown(slot);
        debug_assert!(slowdown >= 1.0, "background I/O never counts as a speedup");
        let factor = if !slot.is_deep() {
            // Without a deep queue, latency rises abruptly at saturation, and full steps would oscillate.
            (allowed / slowdown).sqrt()
        } else if slowdown - 1.0 < (allowed - 1.0) / 8.0 {
            STEP_MAX
        } else {
            allowed / slowdown
        };
        let rate = scale(self.rate.get(), slot.used_rate(), factor);
        self.rate.set(rate.max(allowance.floor * slot.per_second(slot.hosts.bytes)).max(RATE_MIN));
    }

    /// Returns how much slower than in the probes the device has been.
    fn slowdown(&self, slot: &Slot) -> f64 {
        let by_throughput = self.baseline.host_iops.get() / slot.host_iops();
        let by_latency = (slot.hosts.mean_ns() / self.baseline.host_latency_ns.get()).max(1.0);
        let of_hosts = if !slot.is_deep() {
            // A change of only one of them is a change of the workload.
            let measured = by_latency.min(by_throughput);
            // Restores delay the journal writes of hosts even during a probe, and on all replicas at once. The slowdown
            // counts twice, so that hosts still keep half of their IOPS.
            let has_transfers = slot.end_ns < self.transfers_active_until_ns.load(Relaxed);
            if has_transfers { measured * measured } else { measured }
        } else if by_latency < CONSTANT_LATENCY {
            // Fair queues may be holding requests back to keep the latency constant.
            by_throughput
        } else {
            by_latency
        };
        (slot.background.mean_ns() / self.baseline.background_latency_ns.get()).max(of_hosts).max(1.0)
    }
}

/// Returns the next rate, given the part of `rate` that was `used`.
fn scale(rate: f64, used: f64, factor: f64) -> f64 {
    match factor.clamp(STEP_MIN, STEP_MAX) {
        factor if factor < 1.0 => rate.min(used) * factor,
        // A rate that was not used has not been shown to be harmless.
        factor => (rate * factor).min(2.0 * used).max(rate),
    }
}
