//! Spaces background I/O at a given rate, more urgent work first (PROTOCOL Q3).

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use ashlar_io::World;

use super::{MILLISECOND_NS, SECOND_NS};

/// How far ahead time can be reserved.
const HORIZON_NS: u64 = 100 * MILLISECOND_NS;

/// A caller that is scheduled this late loses no time.
const SLACK_NS: u64 = MILLISECOND_NS;

/// While more urgent work is waiting, other work is paced at the rate divided by this.
const YIELD_DIVISOR: u64 = 8;

/// The purpose of background I/O, most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// A resync or rebuild of a segment that has only one in-sync replica.
    LastReplica,
    /// Any other resync or rebuild.
    Resync,
    /// Scrub, verification, reclamation, flattening and shard moves.
    Maintenance,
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
            Self::Denied => world.sleep(Duration::from_nanos(world.random() % (2 * HORIZON_NS))).await,
        }
        self != Self::Denied
    }
}

/// The reservations of one [`Urgency`].
#[derive(Debug, Default)]
struct Class {
    /// Less urgent work yields until this time.
    waiting_until_ns: AtomicU64,
    /// End of the last reservation that was made while yielding.
    reserved_until_ns: AtomicU64,
}

/// The reserved time of one resource.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    reserved_until_ns: AtomicU64,
    /// Indexed by [`Urgency`].
    classes: [Class; 3],
}

impl Schedule {
    /// Requests time for `bytes`. `rate_at` returns the bytes per second at a given time, or NaN for no limit.
    pub(super) fn reserve(
        &self,
        bytes: u32,
        urgency: Urgency,
        now_ns: u64,
        rate_at: impl Fn(u64) -> f64,
    ) -> Reservation {
        // Extends a schedule by the time for `bytes`, and returns the start of that time.
        let reserve_on = |reserved_until_ns: &AtomicU64, bytes: u64| {
            let extend = |end_ns: u64| {
                let start_ns = end_ns.max(now_ns.saturating_sub(SLACK_NS));
                // NaN converts to no time.
                let duration_ns = (bytes as f64 * SECOND_NS as f64 / rate_at(start_ns)) as u64;
                (start_ns <= now_ns + HORIZON_NS).then_some(start_ns + duration_ns)
            };
            let previous_end_ns = reserved_until_ns.try_update(Relaxed, Relaxed, extend).ok()?;
            Some(previous_end_ns.max(now_ns))
        };
        let class = &self.classes[urgency as usize];
        let more_urgent = &self.classes[..urgency as usize];
        let yields = more_urgent.iter().any(|class| now_ns < class.waiting_until_ns.load(Relaxed));
        let start_ns = if yields {
            let start_ns = reserve_on(&class.reserved_until_ns, u64::from(bytes) * YIELD_DIVISOR);
            if start_ns.is_some() {
                // The bytes also count against the rate that all classes share.
                reserve_on(&self.reserved_until_ns, bytes.into());
            }
            start_ns
        } else {
            reserve_on(&self.reserved_until_ns, bytes.into())
        };
        if start_ns != Some(now_ns) {
            let waiting_until_ns = start_ns.unwrap_or(now_ns + HORIZON_NS) + SLACK_NS;
            class.waiting_until_ns.fetch_max(waiting_until_ns, Relaxed);
        }
        let Some(start_ns) = start_ns else { return Reservation::Denied };
        debug_assert!(start_ns <= now_ns + HORIZON_NS, "time is reserved only within the horizon");
        Reservation::Granted { delay_us: ((start_ns - now_ns) / 1000) as u32 }
    }

    /// Forgets the time that is reserved beyond `now_ns`, after the rate has risen.
    pub(super) fn restart(&self, now_ns: u64) {
        self.reserved_until_ns.fetch_min(now_ns, Relaxed);
    }
}
