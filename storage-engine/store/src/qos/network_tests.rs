//! Tests of the network throttle in simulated time, on a model of one link.

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_io::Instant;

use super::*;

const MESSAGE_BYTES: u64 = 128 << 10;
const TASKS: usize = 64;
const RUN_NS: u64 = 40 * SECOND_NS;
/// The start of the measurement.
const WARM_NS: u64 = 10 * SECOND_NS;

/// A link that sends messages in arrival order.
#[derive(Debug, Clone, Copy)]
struct Model {
    /// Before and from half of [`WARM_NS`].
    initial_mbit_per_s: u64,
    mbit_per_s: u64,
    /// The unused time that a shaper makes up for.
    burst_ns: u64,
    /// A delay of all probes that does not depend on the load.
    distance_ns: u64,
    /// The time that the receiver's device takes for a background message.
    device_ns: u64,
}

const WIRE: Model = Model {
    initial_mbit_per_s: 200,
    mbit_per_s: 200,
    burst_ns: 0,
    distance_ns: 0,
    device_ns: MILLISECOND_NS,
};
const SHAPER: Model = Model { burst_ns: 10 * MILLISECOND_NS, ..WIRE };

impl Model {
    fn transfer_ns(self, bytes: u64, now_ns: u64) -> u64 {
        bytes * 8000 / if now_ns < WARM_NS / 2 { self.initial_mbit_per_s } else { self.mbit_per_s }
    }

    /// Returns when a message arrives, given the time at which the earlier ones have been sent.
    fn send(self, sent_ns: &mut u64, bytes: u64, now_ns: u64) -> u64 {
        *sent_ns = now_ns.saturating_sub(self.burst_ns).max(*sent_ns) + self.transfer_ns(bytes, now_ns);
        now_ns.max(*sent_ns)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Hosts {
    Absent,
    /// 50 small writes per second.
    Light,
    /// 32 large writes that are always outstanding.
    Saturating,
}

enum Event {
    Probe,
    Probed { delay_ns: u64 },
    SmallWrite,
    LargeWrite,
    Written,
    Reserve,
    Copy,
    Copied,
}

/// Fractions of the link, and the median time that a small write takes.
#[derive(Debug, Default)]
struct Outcome {
    hosts: f64,
    background: f64,
    median: Duration,
    was_limited: bool,
}

fn run(model: Model, hosts: Hosts, share: BackgroundShare) -> Outcome {
    let throttle = NetworkThrottle::new(1);
    throttle.set_share(share);
    let mut events = BTreeMap::new();
    let mut ids = 0_u64..;
    let mut schedule = |events: &mut BTreeMap<_, _>, at_ns: u64, event: Event| {
        events.insert((at_ns, ids.next()), event);
    };
    schedule(&mut events, 0, Event::Probe);
    (0..TASKS).for_each(|_| schedule(&mut events, 0, Event::Reserve));
    match hosts {
        Hosts::Absent => {}
        Hosts::Light => schedule(&mut events, 0, Event::SmallWrite),
        Hosts::Saturating => (0..32).for_each(|_| schedule(&mut events, 0, Event::LargeWrite)),
    }
    let mut outcome = Outcome::default();
    let mut latencies = Vec::new();
    let mut sent_ns = 0;
    let mut random = 1_u64;
    while let Some(((now_ns, _), event)) = events.pop_first()
        && now_ns < RUN_NS
    {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let around = |mean_ms: u64| now_ns + (random >> 32) % (2 * mean_ms * MILLISECOND_NS);
        let now = Instant::from_ns(now_ns);
        let is_measured = now_ns >= WARM_NS;
        let weight = f64::from(is_measured) * model.transfer_ns(MESSAGE_BYTES, now_ns) as f64
            / (RUN_NS - WARM_NS) as f64;
        match event {
            Event::Probe => {
                let arrival_ns = model.send(&mut sent_ns, 0, now_ns) + model.distance_ns;
                schedule(&mut events, arrival_ns, Event::Probed { delay_ns: arrival_ns - now_ns });
            }
            Event::Probed { delay_ns } => {
                throttle.record_probe(Duration::from_nanos(delay_ns), now);
                outcome.was_limited |= throttle.is_limiting();
                schedule(&mut events, around(10), Event::Probe);
            }
            Event::SmallWrite => {
                throttle.record(Direction::Sent, TrafficClass::Hosts, 4096);
                let latency_ns = model.send(&mut sent_ns, 4096, now_ns) - now_ns;
                latencies.extend(is_measured.then_some(latency_ns));
                schedule(&mut events, around(20), Event::SmallWrite);
            }
            Event::LargeWrite => {
                schedule(&mut events, model.send(&mut sent_ns, MESSAGE_BYTES, now_ns), Event::Written);
            }
            Event::Written => {
                throttle.record(Direction::Sent, TrafficClass::Hosts, MESSAGE_BYTES as usize);
                outcome.hosts += weight;
                schedule(&mut events, now_ns, Event::LargeWrite);
            }
            Event::Reserve => {
                match throttle.reserve(Direction::Sent, MESSAGE_BYTES as u32, Urgency::Resync, now) {
                    Reservation::Granted { delay_us } => {
                        schedule(&mut events, now_ns + u64::from(delay_us) * 1000, Event::Copy);
                    }
                    Reservation::Denied => schedule(&mut events, around(100), Event::Reserve),
                }
            }
            Event::Copy => {
                let arrival_ns = model.send(&mut sent_ns, MESSAGE_BYTES, now_ns);
                schedule(&mut events, arrival_ns + model.device_ns, Event::Copied);
            }
            Event::Copied => {
                throttle.record(Direction::Sent, TrafficClass::Background, MESSAGE_BYTES as usize);
                outcome.background += weight;
                schedule(&mut events, now_ns, Event::Reserve);
            }
        }
    }
    latencies.sort_unstable();
    Outcome {
        median: Duration::from_nanos(latencies.get(latencies.len() / 2).copied().unwrap_or(0)),
        ..outcome
    }
}

#[test]
fn light_load_keeps_its_latency_and_leaves_most_of_the_link() {
    for (model, background) in [(WIRE, 0.55), (SHAPER, 0.75)] {
        for mbit_per_s in [100, 200, 1000] {
            let model = Model { initial_mbit_per_s: mbit_per_s, mbit_per_s, ..model };
            let outcome = run(model, Hosts::Light, BackgroundShare::Balanced);
            // Without the throttle, a write waits for all tasks.
            let median_max =
                Duration::from_nanos(model.transfer_ns(MESSAGE_BYTES / 2, 0).max(MILLISECOND_NS));
            assert!(
                outcome.background >= background && outcome.median <= median_max,
                "{model:?}: {outcome:?}"
            );
        }
    }
}

#[test]
fn background_traffic_gets_its_share_of_a_saturated_link() {
    let shares =
        [(BackgroundShare::Low, 0.1), (BackgroundShare::Balanced, 0.25), (BackgroundShare::High, 0.6)];
    for model in [WIRE, SHAPER, Model { initial_mbit_per_s: 100, mbit_per_s: 100, ..SHAPER }] {
        for (share, expected) in shares {
            let outcome = run(model, Hosts::Saturating, share);
            let is_full = outcome.hosts + outcome.background >= 0.98;
            assert!(
                (outcome.background - expected).abs() <= 0.05 && is_full,
                "{model:?}, {share:?}: {outcome:?}"
            );
        }
    }
}

#[test]
fn link_without_hosts_is_not_throttled() {
    let outcome = run(WIRE, Hosts::Absent, BackgroundShare::Low);
    assert!(outcome.background >= 0.99 && !outcome.was_limited, "{outcome:?}");
}

#[test]
fn slow_device_is_not_taken_for_a_full_link() {
    let model = Model { initial_mbit_per_s: 1000, mbit_per_s: 1000, device_ns: 300 * MILLISECOND_NS, ..WIRE };
    let outcome = run(model, Hosts::Light, BackgroundShare::Low);
    assert!(!outcome.was_limited, "{outcome:?}");
}

#[test]
fn delay_with_another_cause_does_not_starve_background_traffic() {
    let outcome =
        run(Model { distance_ns: 20 * MILLISECOND_NS, ..WIRE }, Hosts::Light, BackgroundShare::Balanced);
    assert!(outcome.background >= 0.55, "{outcome:?}");
}

#[test]
fn rate_follows_a_change_of_the_link() {
    for initial_mbit_per_s in [50, 2000] {
        let outcome = run(Model { initial_mbit_per_s, ..SHAPER }, Hosts::Light, BackgroundShare::Balanced);
        let is_prompt = outcome.median <= Duration::from_millis(1);
        assert!(outcome.background >= 0.65 && is_prompt, "from {initial_mbit_per_s}: {outcome:?}");
    }
}
