//! Adapts the cost that a contended queue keeps in flight, like delay-based congestion control.
//!
//! Once the bottleneck is saturated, a larger window only adds latency. The window is therefore scaled until the mean
//! latency is a multiple of the *base latency*. This needs no model of the bottleneck, which may be a device, a CPU or
//! a network link.
//!
//! A *probe* measures the base latency by briefly shrinking the window to its floor. Probes start at whole seconds of
//! the node's clock. Otherwise each queue would take the backlog of the others for base latency and add its own.

use super::SECOND_NS;

/// Added to the target latency. It stands for the host's network round trip, which queuing here does not multiply.
const TARGET_OFFSET_NS: f64 = 100_000.0;

/// Lowest target latency. An SSD needs about this much queued work to keep all of its dies busy.
const TARGET_MIN_NS: f64 = 250_000.0;

/// Minimum number of requests in a measurement.
const SAMPLES_MIN: u32 = 8;

/// The time between probes is at least this multiple of the base latency, so that they take little of it.
const PROBE_SPACING: u64 = 128;
const PROBE_INTERVAL_MAX_NS: u64 = 16 * SECOND_NS;

/// A probe repeats its measurement while the result differs from the previous one by more than this fraction: the
/// backlog of another queue may still have been draining, or a request may have stalled.
const PROBE_TOLERANCE: f64 = 0.25;
const PROBE_MEASUREMENTS_MAX: u32 = 3;

/// Each adjustment adds this fraction of the floor, which makes competing windows converge to the same size.
const INCREMENT: f64 = 0.125;

/// The requests that have started and completed since the window last changed.
#[derive(Debug, Default)]
pub(super) struct Measurement {
    pub(super) started_ns: u64,
    pub(super) count: u32,
    pub(super) cost: u64,
    pub(super) latency_ns: u64,
    /// The highest cost in flight.
    pub(super) peak: u32,
}

impl Measurement {
    pub(super) fn new(started_ns: u64) -> Self {
        Self { started_ns, ..Self::default() }
    }
}

/// See the [module documentation](self). Sizes are in units of cost.
#[derive(Debug)]
pub(super) struct Window {
    floor: f64,
    /// Target latency as a multiple of the base latency.
    gain: f64,
    size: f64,
    base_ns: f64,
    /// The measurements that the running probe may still take, or 0 if there is none.
    probes_left: u32,
    next_probe_ns: u64,
}

impl Window {
    pub(super) fn new(floor: u32, gain: f64) -> Self {
        Self { floor: floor.into(), gain, size: floor.into(), base_ns: 0.0, probes_left: 0, next_probe_ns: 0 }
    }

    pub(super) fn size(&self) -> u32 {
        (if self.probes_left > 0 { self.floor } else { self.size }) as u32
    }

    /// Starts a probe if one is due, or else applies `measurement` if it is complete. Restarts it in both cases.
    pub(super) fn update(&mut self, measurement: &mut Measurement, now_ns: u64) {
        let latency_ns = measurement.latency_ns as f64 / f64::from(measurement.count.max(1));
        if self.probes_left == 0 && now_ns >= self.next_probe_ns {
            self.probes_left = PROBE_MEASUREMENTS_MAX;
        } else if measurement.count < SAMPLES_MIN || measurement.cost < self.size().into() {
            return;
        } else if self.probes_left > 0 {
            let is_stable =
                (latency_ns - self.base_ns).abs() <= PROBE_TOLERANCE * self.base_ns.max(TARGET_MIN_NS);
            self.base_ns = latency_ns;
            self.probes_left = if is_stable { 0 } else { self.probes_left - 1 };
            // A power of two, so that queues with different intervals still probe together.
            let spacing_ns = (latency_ns as u64 * PROBE_SPACING).min(PROBE_INTERVAL_MAX_NS);
            let interval_ns = spacing_ns.div_ceil(SECOND_NS).next_power_of_two() * SECOND_NS;
            self.next_probe_ns = (now_ns + 1).next_multiple_of(interval_ns);
        } else {
            let target_ns = (self.gain * self.base_ns + TARGET_OFFSET_NS).max(TARGET_MIN_NS);
            let factor = (target_ns / latency_ns).clamp(0.5, 2.0);
            // The latency says nothing about the part of the window that was not used.
            let scaled = self.size.min(measurement.peak.into()) * factor + INCREMENT * self.floor;
            self.size = scaled.max(if factor < 1.0 { self.floor } else { self.size });
        }
        debug_assert!(self.size >= self.floor, "the window never shrinks below its floor");
        *measurement = Measurement::new(now_ns);
    }
}
