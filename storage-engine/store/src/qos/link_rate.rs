//! Chooses the rate of background traffic in one direction of a node's link (PROTOCOL Q3).
//!
//! A link on which every probe of a slot was delayed has had a queue all the time, so the bytes that it has carried are
//! its capacity. Background traffic is then *held* at a part of what hosts leave of that, which empties the queue, or
//! at its guaranteed share. After some seconds, a *test* offers the link a little more than its capacity, until there
//! is a queue again. On a link that carries 24 MB/s beside a light load:
//!
//! ```text
//! slots   phase       MB/s offered   carried   queue
//! 2       unlimited   all            24        yes
//! 25      holding     13 to 19       13 to 19  no
//! 2       testing     30             24        yes
//! ```
//!
//! A delay that remains during a hold has another cause, such as distance or foreign traffic. Only a much longer one
//! ends the next test.

use super::throttle::BackgroundShare;
use super::{MILLISECOND_NS, SECOND_NS};

/// The delay from which a probe counts as having waited in a queue.
pub(super) const QUEUE_DELAY_NS: u64 = MILLISECOND_NS;

/// Lowest rate in bytes per second.
const RATE_MIN: f64 = (1 << 20) as f64;

/// A test delays hosts for about half a second.
const HOLD_NS: u64 = 5 * SECOND_NS;

/// A test that finds no queue for this long lifts the limit. Longer than a hold at the other end of the path.
const TEST_NS: u64 = 3 * HOLD_NS;

/// What a test offers, as a multiple of the capacity.
const TEST_GAIN: f64 = 1.25;

/// A link that carries this multiple of its capacity has been underestimated. Less may be the burst of a shaper.
const GROWTH: f64 = 1.125;

/// A hold lowers its fill while more than this fraction of the probes is delayed, and otherwise raises it. On a slow
/// link, a single message delays what follows it, so the median latency rises long before the link is full.
const DELAYED_MAX: f64 = 1.0 / 3.0;
const FILL_STEP: f64 = 0.05;

/// The parameters of a [`BackgroundShare`].
struct Allowance {
    /// The fraction of the capacity that background traffic gets in any case.
    guaranteed: f64,
    /// Limits of the *fill*: the fraction that it gets of what hosts leave.
    fill_min: f64,
    fill_max: f64,
}

impl Allowance {
    fn of(share: BackgroundShare) -> Self {
        match share {
            BackgroundShare::Low => Self { guaranteed: 0.1, fill_min: 0.3, fill_max: 0.6 },
            BackgroundShare::Balanced => Self { guaranteed: 0.25, fill_min: 0.55, fill_max: 0.8 },
            BackgroundShare::High => Self { guaranteed: 0.6, fill_min: 0.8, fill_max: 0.9 },
        }
    }
}

/// What was measured during a slot.
#[derive(Debug, Clone, Copy)]
pub(super) struct Slot {
    pub(super) end_ns: u64,
    /// Bytes per second.
    pub(super) hosts: f64,
    pub(super) background: f64,
    /// The shortest delay of a probe.
    pub(super) delay_ns: u64,
    /// The fraction of the probes that were delayed by more than [`QUEUE_DELAY_NS`].
    pub(super) delayed: f64,
}

impl Slot {
    fn carried(&self) -> f64 {
        self.hosts + self.background
    }
}

#[derive(Debug, Clone, Copy, Default)]
enum Phase {
    #[default]
    Unlimited,
    Holding {
        until_ns: u64,
    },
    Testing {
        until_ns: u64,
    },
}

/// See the [module documentation](self).
#[derive(Debug, Default)]
pub(super) struct LinkRate {
    phase: Phase,
    /// Bytes per second.
    capacity: f64,
    fill: f64,
    /// The shortest delay since the last hold began.
    lasting_delay_ns: u64,
}

impl LinkRate {
    /// Returns the bytes per second for the slot that follows `slot`, or `None` for no limit.
    pub(super) fn next(&mut self, slot: &Slot, share: BackgroundShare) -> Option<f64> {
        let allowance = Allowance::of(share);
        self.advance(slot, &allowance);
        self.fill = self.fill.clamp(allowance.fill_min, allowance.fill_max);
        let rate = match self.phase {
            Phase::Unlimited => return None,
            Phase::Holding { .. } => self.fill * (self.capacity - slot.hosts),
            Phase::Testing { .. } => TEST_GAIN * self.capacity - slot.hosts,
        };
        Some(rate.max(allowance.guaranteed * self.capacity).max(RATE_MIN))
    }

    fn advance(&mut self, slot: &Slot, allowance: &Allowance) {
        self.lasting_delay_ns = self.lasting_delay_ns.min(slot.delay_ns);
        let has_new_queue =
            slot.background > 0.0 && slot.delay_ns > 2 * self.lasting_delay_ns + QUEUE_DELAY_NS;
        let is_full_of_hosts = slot.delay_ns > QUEUE_DELAY_NS
            && slot.hosts > (1.0 - allowance.guaranteed) / 2.0 * slot.carried();
        match self.phase {
            Phase::Holding { until_ns } if slot.end_ns < until_ns => {
                self.capacity = self.capacity.max(slot.carried());
                self.fill += if slot.delayed > DELAYED_MAX { -FILL_STEP } else { FILL_STEP };
            }
            // Their queue measures the capacity without a test.
            Phase::Holding { .. } if is_full_of_hosts => self.hold(slot),
            Phase::Holding { .. } => self.phase = Phase::Testing { until_ns: slot.end_ns + TEST_NS },
            Phase::Testing { .. } if slot.carried() > GROWTH * self.capacity => {
                self.capacity = slot.carried()
            }
            Phase::Testing { .. } | Phase::Unlimited if has_new_queue => self.hold(slot),
            Phase::Testing { until_ns } if slot.end_ns >= until_ns => self.phase = Phase::Unlimited,
            Phase::Testing { .. } | Phase::Unlimited => {}
        }
    }

    fn hold(&mut self, slot: &Slot) {
        self.phase = Phase::Holding { until_ns: slot.end_ns + HOLD_NS };
        self.capacity = slot.carried();
        self.lasting_delay_ns = slot.delay_ns;
    }
}
