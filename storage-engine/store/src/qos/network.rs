//! Shares a node's network link between hosts and background traffic (PROTOCOL Q3).
//!
//! Each core counts the payload that it sends and receives. Sessions with background traffic send *probes*, which touch
//! no device, and report how long each was delayed. The first probe after a slot evaluates it (`link_rate`).
//!
//! The probes of all peers count together. A queue in front of this node delays all of them, whereas a single slow peer
//! is left to its own throttle.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU8, AtomicU64};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ashlar_io::{CoreId, Instant};

use super::link_rate::{LinkRate, QUEUE_DELAY_NS, Slot};
use super::schedule::{Reservation, Schedule, Urgency};
use super::throttle::BackgroundShare;
use super::{MILLISECOND_NS, SECOND_NS};

/// Shortest slot. A link of 100 Mbit/s carries about 20 large messages in this time.
const SLOT_NS: u64 = 200 * MILLISECOND_NS;

/// A slot lasts until it has this many probes, so that a single stall does not look like a queue.
const PROBES_MIN: u32 = 3;

/// After a slot of this length, the measurements start over.
const STALE_NS: u64 = 10 * SECOND_NS;

/// How long hosts count as users of the link after their last request.
const ACTIVE_NS: u64 = 5 * SECOND_NS;

/// The direction of a payload, as one node sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    Sent,
    Received,
}

impl Direction {
    pub const ALL: [Self; 2] = [Self::Sent, Self::Received];

    /// Returns the direction as the other node sees it.
    pub fn reversed(self) -> Self {
        match self {
            Self::Sent => Self::Received,
            Self::Received => Self::Sent,
        }
    }
}

/// On whose behalf a payload crosses the network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrafficClass {
    /// Between a host and a primary, or between that and a replica.
    Hosts,
    Background,
}

/// One core's total bytes, indexed by [`Direction`] and [`TrafficClass`]. Has a cache line to itself.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Counters([[AtomicU64; 2]; 2]);

/// The limit of one direction.
#[derive(Debug, Default)]
struct Limit {
    /// 0 for no limit.
    bytes_per_s: AtomicU64,
    schedule: Schedule,
}

/// The probes of the current slot.
#[derive(Debug, Default)]
struct Probes {
    count: u32,
    delayed: u32,
    shortest_ns: u64,
}

#[derive(Debug, Default)]
struct Controller {
    /// `None` before the first probe.
    slot_start_ns: Option<u64>,
    /// The sums of the [`Counters`] at that time.
    totals: [[u64; 2]; 2],
    probes: Probes,
    hosts_active_until_ns: u64,
    /// Indexed by [`Direction`].
    rates: [LinkRate; 2],
}

#[derive(Debug)]
struct Shared {
    /// Indexed by core.
    counters: Vec<Arc<Counters>>,
    /// Indexed by [`Direction`].
    limits: [Limit; 2],
    share: AtomicU8,
    /// Is never waited for. A probe that finds it locked is ignored.
    controller: Mutex<Controller>,
}

/// One core's handle to the throttle of its node. See the [module documentation](self).
#[derive(Debug, Clone)]
pub struct NetworkThrottle {
    shared: Arc<Shared>,
    counters: Arc<Counters>,
}

impl NetworkThrottle {
    /// Creates the throttle of a node with at least one core, and returns the handle of the first.
    pub fn new(cores: u16) -> Self {
        let counters: Vec<Arc<Counters>> = (0..cores).map(|_| Arc::default()).collect();
        let first = Arc::clone(&counters[0]);
        let shared = Shared {
            counters,
            limits: Default::default(),
            share: AtomicU8::default(),
            controller: Mutex::default(),
        };
        Self { shared: Arc::new(shared), counters: first }
    }

    /// Returns the handle for another core of the node.
    pub fn for_core(&self, core: CoreId) -> Self {
        let counters = Arc::clone(&self.shared.counters[usize::from(core.0)]);
        Self { shared: Arc::clone(&self.shared), counters }
    }

    /// Changes the share. It takes effect with the next slot.
    pub fn set_share(&self, share: BackgroundShare) {
        self.shared.share.store(share as u8, Relaxed);
    }

    /// Counts a payload that has crossed the network. Only the handle's core may call this.
    #[inline]
    pub fn record(&self, direction: Direction, class: TrafficClass, bytes: usize) {
        let total = &self.counters.0[direction as usize][class as usize];
        total.store(total.load(Relaxed).wrapping_add(bytes as u64), Relaxed);
    }

    /// Returns the payload bytes that all cores have counted.
    pub fn total_bytes(&self, direction: Direction, class: TrafficClass) -> u64 {
        let of_core = |counters: &Arc<Counters>| counters.0[direction as usize][class as usize].load(Relaxed);
        self.shared.counters.iter().map(of_core).fold(0, u64::wrapping_add)
    }

    /// Returns whether background traffic was limited in either direction as of the last probe.
    pub fn is_limiting(&self) -> bool {
        self.shared.limits.iter().any(|limit| limit.bytes_per_s.load(Relaxed) > 0)
    }

    /// Requests time for `bytes` of background traffic.
    pub fn reserve(&self, direction: Direction, bytes: u32, urgency: Urgency, now: Instant) -> Reservation {
        let limit = &self.shared.limits[direction as usize];
        match limit.bytes_per_s.load(Relaxed) {
            0 => Reservation::IMMEDIATE,
            rate => limit.schedule.reserve(bytes, urgency, now.as_ns(), |_| rate as f64),
        }
    }

    /// Records by how much a probe's round trip has exceeded that on an idle network.
    pub fn record_probe(&self, delay: Duration, now: Instant) {
        let Ok(mut controller) = self.shared.controller.try_lock() else { return };
        let now_ns = now.as_ns();
        let delay_ns = delay.as_nanos() as u64;
        let probes = &mut controller.probes;
        probes.shortest_ns = if probes.count == 0 { delay_ns } else { probes.shortest_ns.min(delay_ns) };
        probes.count += 1;
        probes.delayed += u32::from(delay_ns > QUEUE_DELAY_NS);
        let elapsed_ns =
            controller.slot_start_ns.map_or(u64::MAX, |start_ns| now_ns.saturating_sub(start_ns));
        if elapsed_ns > STALE_NS {
            *controller =
                Controller { slot_start_ns: Some(now_ns), totals: self.totals(), ..Controller::default() };
            for limit in &self.shared.limits {
                limit.bytes_per_s.store(0, Relaxed);
            }
        } else if elapsed_ns >= SLOT_NS && controller.probes.count >= PROBES_MIN {
            self.end_slot(&mut controller, elapsed_ns, now_ns);
        }
    }

    fn totals(&self) -> [[u64; 2]; 2] {
        let classes = [TrafficClass::Hosts, TrafficClass::Background];
        Direction::ALL.map(|direction| classes.map(|class| self.total_bytes(direction, class)))
    }

    fn end_slot(&self, controller: &mut Controller, elapsed_ns: u64, now_ns: u64) {
        let totals = self.totals();
        let previous = std::mem::replace(&mut controller.totals, totals);
        let probes = std::mem::take(&mut controller.probes);
        controller.slot_start_ns = Some(now_ns);
        let per_second = |direction: Direction, class: TrafficClass| {
            let of = |totals: [[u64; 2]; 2]| totals[direction as usize][class as usize];
            of(totals).wrapping_sub(of(previous)) as f64 * SECOND_NS as f64 / elapsed_ns as f64
        };
        // A queue in either direction delays a request or its response.
        if Direction::ALL.iter().any(|direction| per_second(*direction, TrafficClass::Hosts) > 0.0) {
            controller.hosts_active_until_ns = now_ns + ACTIVE_NS;
        }
        let has_hosts = now_ns < controller.hosts_active_until_ns;
        if !has_hosts {
            controller.rates = Default::default();
        }
        let share = BackgroundShare::ALL[usize::from(self.shared.share.load(Relaxed))];
        for direction in Direction::ALL {
            let slot = Slot {
                end_ns: now_ns,
                hosts: per_second(direction, TrafficClass::Hosts),
                background: per_second(direction, TrafficClass::Background),
                delay_ns: probes.shortest_ns,
                delayed: f64::from(probes.delayed) / f64::from(probes.count),
            };
            let rate = if has_hosts { controller.rates[direction as usize].next(&slot, share) } else { None };
            self.shared.limits[direction as usize]
                .bytes_per_s
                .store(rate.map_or(0, |rate| rate as u64), Relaxed);
        }
    }
}
