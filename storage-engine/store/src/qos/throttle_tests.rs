//! Tests of the background throttle in simulated time, on models of different bottlenecks.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use ashlar_io::Instant;
use futures_util::FutureExt as _;

use super::*;

const COPY_BLOCKS: u64 = 32;
const LANES: usize = 4;
const RUN_NS: u64 = 12 * SECOND_NS;
const BURST_NS: u64 = 100 * MILLISECOND_NS;

/// A device that serves requests in arrival order.
#[derive(Debug, Clone, Copy)]
struct Model {
    /// The time that each request and each block takes of the bottleneck.
    request_ns: u64,
    block_ns: u64,
    /// Latency that occupies nothing.
    latency_ns: u64,
    /// Whether the bottleneck is a budget that is renewed every 100 ms, as in a cgroup.
    is_bursty: bool,
}

/// An NVMe drive at a twentieth of its speed, which keeps the runs short.
const NVME: Model = Model { request_ns: 3000, block_ns: 24_000, latency_ns: 1_600_000, is_bursty: false };
const IOPS_CAP: Model = Model { request_ns: 125_000, block_ns: 0, latency_ns: 50_000, is_bursty: true };
const BANDWIDTH_CAP: Model = Model { request_ns: 0, block_ns: 40_000, ..IOPS_CAP };

impl Model {
    fn service_ns(self, blocks: u64) -> u64 {
        self.request_ns + blocks * self.block_ns
    }

    /// Returns the completion time of a request, given the time at which the earlier ones have been served.
    fn submit(self, served_ns: &mut u64, blocks: u64, now_ns: u64) -> u64 {
        let round_down = |time_ns: u64| match self.is_bursty {
            true => time_ns.saturating_sub((time_ns + BURST_NS / 3) % BURST_NS),
            false => time_ns,
        };
        *served_ns = round_down(now_ns).max(*served_ns) + self.service_ns(blocks);
        round_down(*served_ns).max(now_ns) + self.latency_ns
    }
}

#[derive(Debug, Clone, Copy)]
enum Hosts {
    /// Requests that arrive at random and use this fraction of the device.
    Rate(f64),
    /// A few requests at this interval in milliseconds.
    Periodic(u64),
    /// Requests that are always outstanding.
    Depth(usize),
    /// A request just before the background I/O starts, and 128 that are always outstanding from this time.
    Returning(u64),
}

enum Event<'a> {
    Arrival,
    Completion(usize, u64, Permit<'a>),
    Reserve(Urgency),
    Copy(Urgency),
    Copied(Urgency, u64),
}

/// Fractions of the device, and the median host latency as a multiple of that on an idle device.
#[derive(Debug, Default)]
struct Outcome {
    hosts: f64,
    /// The hosts' fraction during the first second of background I/O, which the other fields exclude.
    hosts_at_start: f64,
    /// Indexed by [`Urgency`].
    background: [f64; 3],
    median: f64,
}

fn run(model: Model, hosts: Hosts, share: BackgroundShare, tasks: &[Urgency]) -> Outcome {
    let device = Arc::default();
    let throttle = Arc::new(BackgroundThrottle::default());
    throttle.set_share(share);
    let queues = [(); LANES].map(|()| {
        FairQueue::new(Scope::Lane { device: Arc::clone(&device), throttle: Arc::clone(&throttle) })
    });
    let mut waiting = [(); LANES].map(|()| VecDeque::new());
    let mut events = BTreeMap::new();
    let mut ids = 0_u64..;
    let mut schedule = |events: &mut BTreeMap<_, _>, at_ns, event| {
        events.insert((at_ns, ids.next()), event);
    };
    let arrivals = match hosts {
        Hosts::Rate(_) => vec![0],
        Hosts::Periodic(ms) => {
            (0..RUN_NS).step_by((ms * MILLISECOND_NS) as usize).flat_map(|at| [at; 4]).collect()
        }
        Hosts::Depth(depth) => vec![0; depth],
        Hosts::Returning(at_ns) => [vec![SECOND_NS * 8 / 10, SECOND_NS * 9 / 10], vec![at_ns; 128]].concat(),
    };
    for at_ns in arrivals {
        schedule(&mut events, at_ns, Event::Arrival);
    }
    for urgency in tasks {
        schedule(&mut events, SECOND_NS, Event::Reserve(*urgency));
    }
    let mut outcome = Outcome::default();
    let mut latencies = Vec::new();
    let mut served_ns = 0;
    let mut random = 1_u64;
    while let Some(((now_ns, _), event)) = events.pop_first()
        && now_ns < RUN_NS
    {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let now = Instant::from_ns(now_ns);
        let fraction = (random >> 40) as f64 / f64::from(1 << 24);
        let weight =
            |blocks| f64::from(now_ns >= RUN_NS / 6) * model.service_ns(blocks) as f64 * 1.2 / RUN_NS as f64;
        let mut lane = (fraction * LANES as f64) as usize;
        match event {
            Event::Arrival => {
                waiting[lane].push_back((now_ns, queues[lane].enter(FlowId(0), Cost::read(1), now)));
                if let Hosts::Rate(load) = hosts {
                    let gap_ns = 2.0 * fraction * model.service_ns(1) as f64 / load;
                    schedule(&mut events, now_ns + gap_ns as u64, Event::Arrival);
                }
            }
            Event::Completion(from, entered_ns, mut permit) => {
                permit.complete(now);
                lane = from;
                outcome.hosts += weight(1);
                if now_ns / SECOND_NS == 1 {
                    outcome.hosts_at_start += model.service_ns(1) as f64 / SECOND_NS as f64;
                }
                latencies.push(now_ns - entered_ns);
                if matches!(hosts, Hosts::Depth(_))
                    || matches!(hosts, Hosts::Returning(at_ns) if now_ns >= at_ns)
                {
                    schedule(&mut events, now_ns, Event::Arrival);
                }
            }
            Event::Reserve(urgency) => match throttle.reserve(COPY_BLOCKS as u32 * 4096, urgency, now) {
                Reservation::Granted { delay_us } => {
                    schedule(&mut events, now_ns + u64::from(delay_us) * 1000, Event::Copy(urgency))
                }
                Reservation::Denied => schedule(&mut events, now_ns + BURST_NS, Event::Reserve(urgency)),
            },
            Event::Copy(urgency) => {
                let done_ns = model.submit(&mut served_ns, COPY_BLOCKS, now_ns);
                schedule(&mut events, done_ns, Event::Copied(urgency, done_ns - now_ns));
            }
            Event::Copied(urgency, latency_ns) => {
                throttle.record_background(Duration::from_nanos(latency_ns));
                outcome.background[urgency as usize] += weight(COPY_BLOCKS);
                schedule(&mut events, now_ns, Event::Reserve(urgency));
            }
        }
        while waiting[lane].front_mut().and_then(|(_, permit)| permit.now_or_never()).is_some() {
            let (entered_ns, permit) = waiting[lane].pop_front().expect("the queue has a request");
            let done_ns = model.submit(&mut served_ns, 1, now_ns);
            schedule(&mut events, done_ns, Event::Completion(lane, entered_ns, permit));
        }
    }
    latencies.sort_unstable();
    let median_ns = latencies.get(latencies.len() / 2).copied().unwrap_or(0);
    Outcome { median: median_ns as f64 / model.latency_ns as f64, ..outcome }
}

const REBUILD: &[Urgency] = &[Urgency::LastReplica; 64];

#[test]
fn background_io_uses_what_a_light_load_leaves_idle() {
    for model in [NVME, IOPS_CAP, BANDWIDTH_CAP] {
        for load in [0.001, 0.1] {
            let outcome = run(model, Hosts::Rate(load), BackgroundShare::Balanced, REBUILD);
            assert!(
                outcome.background[0] >= 0.65 && outcome.median <= 2.0,
                "{model:?} at {load}: {outcome:?}"
            );
        }
    }
}

#[test]
fn hosts_that_pause_between_requests_do_not_slow_background_io() {
    for model in [NVME, IOPS_CAP, BANDWIDTH_CAP] {
        for ms in [1100, 1300, 2000, 6500] {
            let outcome = run(model, Hosts::Periodic(ms), BackgroundShare::Balanced, REBUILD);
            assert!(outcome.background[0] >= 0.65, "{model:?} every {ms} ms: {outcome:?}");
        }
    }
}

#[test]
fn background_io_gets_a_quarter_of_a_saturated_device() {
    for (model, depth) in [
        (NVME, 128),
        (NVME, 4096),
        (Model { is_bursty: false, ..IOPS_CAP }, 64),
        (BANDWIDTH_CAP, 32),
        (BANDWIDTH_CAP, 256),
    ] {
        let outcome = run(model, Hosts::Depth(depth), BackgroundShare::Balanced, REBUILD);
        let hosts = outcome.hosts.min(outcome.hosts_at_start);
        assert!(outcome.background[0] >= 0.2 && hosts >= 0.7, "{model:?} at {depth}: {outcome:?}");
    }
}

#[test]
fn backlog_of_the_unpaced_start_does_not_distort_the_baseline() {
    let slow = Model { block_ns: 80_000, ..BANDWIDTH_CAP };
    let returning = (11..20).map(|tenths| Hosts::Returning(tenths * SECOND_NS / 10));
    for hosts in returning.chain([Hosts::Depth(128)]) {
        let outcome = run(slow, hosts, BackgroundShare::Balanced, &[Urgency::LastReplica; 128]);
        // Up to a tenth of the run is spent in the probe that waits for the backlog.
        assert!(outcome.background[0] >= 0.17 && outcome.hosts >= 0.7, "{hosts:?}: {outcome:?}");
    }
}

#[test]
fn bursts_of_an_iops_limit_do_not_distort_the_baseline() {
    // The number of tasks limits the share, because each request waits for the next burst.
    let outcome = run(IOPS_CAP, Hosts::Depth(128), BackgroundShare::Balanced, REBUILD);
    assert!(outcome.background[0] >= 0.05, "{outcome:?}");
}

#[test]
fn share_moves_the_balance() {
    for (share, range) in [(BackgroundShare::Low, 0.1..0.2), (BackgroundShare::High, 0.5..0.7)] {
        let outcome = run(NVME, Hosts::Depth(128), share, REBUILD);
        assert!(range.contains(&outcome.background[0]), "{share:?}: {outcome:?}");
    }
}

#[test]
fn urgent_work_goes_first_and_starves_nothing() {
    let tasks = [
        [Urgency::LastReplica; 16],
        [Urgency::Resync; 16],
        [Urgency::Resync; 16],
        [Urgency::Maintenance; 16],
    ];
    for hosts in [Hosts::Depth(0), Hosts::Depth(128)] {
        let outcome = run(NVME, hosts, BackgroundShare::Balanced, tasks.as_flattened());
        let [first, second, third] = outcome.background;
        assert!(
            first >= 2.0 * (second + third) && second.min(third) >= first / 10.0,
            "{hosts:?}: {outcome:?}"
        );
    }
}

#[test]
fn idle_device_is_not_throttled() {
    let outcome = run(NVME, Hosts::Depth(0), BackgroundShare::Low, REBUILD);
    assert!(outcome.background[0] >= 0.99, "{outcome:?}");
}
