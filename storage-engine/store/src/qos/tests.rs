//! Tests in simulated time, on a model of a device. The `qos` scripts of the cluster simulator cover whole nodes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use ashlar_io::Instant;
use futures_util::FutureExt as _;

use super::*;

/// Serves requests in arrival order on parallel channels. The service time is proportional to the cost, ±20%.
struct Device {
    free_at_ns: BinaryHeap<Reverse<u64>>,
    small_ns: u64,
    requests: u64,
}

/// The performance of a [`Device`].
#[derive(Debug, Clone, Copy)]
struct Model {
    /// Requests that are served in parallel.
    channels: usize,
    /// Mean service time of a 4 KiB request.
    small_us: u64,
}

impl Device {
    fn new(Model { channels, small_us }: Model) -> Self {
        Self { free_at_ns: vec![Reverse(0); channels].into(), small_ns: small_us * 1000, requests: 0 }
    }

    /// Returns the completion time and a unique number.
    fn submit(&mut self, blocks: u32, now_ns: u64) -> (u64, u64) {
        self.requests += 1;
        let mut channel = self.free_at_ns.peek_mut().expect("the device has a channel");
        let service_ns = self.small_ns * u64::from(1 + blocks) * (80 + self.requests * 17 % 41) / 200;
        channel.0 = channel.0.max(now_ns) + service_ns;
        (channel.0, self.requests)
    }
}

/// A flow that keeps a fixed number of reads outstanding.
#[derive(Clone, Copy)]
struct Load {
    core: usize,
    depth: usize,
    blocks: u32,
}

const LIGHT: Load = Load { core: 0, depth: 4, blocks: 1 };
const DEEP: Load = Load { depth: 1023, ..LIGHT };

fn lane() -> Scope {
    Scope::Lane { device: Arc::default(), throttle: Arc::default() }
}

fn volume() -> Scope {
    Scope::Volume { id: FlowId(0), volume: Arc::default(), node: Arc::default() }
}

/// Returns each flow's share of the device's capacity in the second half of the run.
fn shares(scope: Scope, model: Model, run_ms: u64, loads: &[Load]) -> Vec<f64> {
    let queues = [FairQueue::new(scope.clone()), FairQueue::new(scope)];
    let enter = |flow: usize, now_ns| {
        queues[loads[flow].core].enter(
            FlowId(flow as u64),
            Cost::read(loads[flow].blocks),
            Instant::from_ns(now_ns),
        )
    };
    let mut waiting: Vec<VecDeque<_>> =
        (0..loads.len()).map(|flow| (0..loads[flow].depth).map(|_| enter(flow, 0)).collect()).collect();
    let mut device = Device::new(model);
    let mut running = BTreeMap::new();
    let mut shares = vec![0.0; loads.len()];
    let mut now_ns = 0;
    let end_ns = run_ms * MILLISECOND_NS;
    while now_ns < end_ns {
        for (flow, waiting) in waiting.iter_mut().enumerate() {
            while waiting.front_mut().and_then(|permit| permit.now_or_never()).is_some() {
                let permit = waiting.pop_front().expect("the flow has a request");
                running.insert(device.submit(loads[flow].blocks, now_ns), (flow, permit));
            }
        }
        let ((at_ns, _), (flow, mut permit)) = running.pop_first().expect("a request is in flight");
        now_ns = at_ns;
        permit.complete(Instant::from_ns(now_ns));
        waiting[flow].push_back(enter(flow, now_ns));
        if now_ns > end_ns / 2 {
            shares[flow] += f64::from(1 + loads[flow].blocks) * device.small_ns as f64
                / (end_ns * model.channels as u64) as f64;
        }
    }
    shares
}

#[test]
fn light_readers_keep_their_iops_beside_a_deep_queue_on_any_core() {
    for (model, run_ms) in [
        (Model { channels: 1, small_us: 5000 }, 40_000),
        (Model { channels: 4, small_us: 400 }, 2200),
        (Model { channels: 64, small_us: 2000 }, 1200),
    ] {
        let alone = (4.0 / model.channels as f64).min(1.0 / 6.0);
        for (scope, core) in [(volume(), 0), (lane(), 1)] {
            let loads = [&[LIGHT; 6][..], &[Load { core, ..DEEP }]].concat();
            let shares = shares(scope, model, run_ms, &loads);
            assert!(shares[..6].iter().all(|share| *share >= 0.4 * alone), "{model:?}: {shares:?}");
            assert!(shares[6] >= 1.0 / 7.0 && shares.iter().sum::<f64>() >= 0.9, "{model:?}: {shares:?}");
        }
    }
}

#[test]
fn device_with_730k_iops_is_saturated_with_and_without_contention() {
    for (loads, run_ms) in [(&[DEEP][..], 20), (&[DEEP, LIGHT], 160)] {
        let total: f64 = shares(lane(), Model { channels: 128, small_us: 175 }, run_ms, loads).iter().sum();
        assert!(total >= 0.98, "{} flows: {total}", loads.len());
    }
}

#[test]
fn heavy_flows_get_equal_cost_whatever_their_depth_and_size() {
    let loads = [DEEP, Load { depth: 128, ..DEEP }, Load { depth: 64, blocks: 32, ..DEEP }];
    let shares = shares(lane(), Model { channels: 4, small_us: 400 }, 2000, &loads);
    assert!(shares.iter().all(|share| (0.3..0.36).contains(share)), "{shares:?}");
}

#[test]
fn lane_is_bounded_and_dropped_permits_release_their_cost() {
    let queue = FairQueue::new(lane());
    for _ in 0..2 {
        let mut permits: Vec<_> =
            (0..1100).map(|_| queue.enter(FlowId(0), Cost::write(1), Instant::default())).collect();
        let granted =
            |permits: &mut [Permit<'_>]| permits.iter_mut().map_while(|permit| permit.now_or_never()).count();
        assert_eq!(granted(&mut permits), 1024);
        permits.drain(1030..1040);
        permits.drain(1000..1030);
        assert_eq!(granted(&mut permits), 1024);
    }
}

#[test]
fn canceled_waiters_of_an_idle_flow_do_not_hold_up_others() {
    let queue = FairQueue::new(lane());
    let enter = |flow| queue.enter(FlowId(flow), Cost::write(2047), Instant::default());
    let mut running = enter(0);
    drop([1; 8].map(enter));
    // The canceled waiters take turns with these for many periods, so they outlast the demand of their flow.
    for second in 1..=16 {
        let mut next = enter(0);
        assert!((&mut next).now_or_never().is_none());
        running.complete(Instant::from_ns(second * SECOND_NS));
        assert!((&mut next).now_or_never().is_some(), "request {second}");
        running = next;
    }
}

#[test]
fn permit_reports_its_wait_until_it_was_granted() {
    let queue = FairQueue::new(lane());
    let enter = |now_ns| queue.enter(FlowId(0), Cost::write(2047), Instant::from_ns(now_ns));
    let mut first = enter(100);
    let mut second = enter(200);
    assert!((&mut second).now_or_never().is_none(), "the first request fills the lane");
    first.complete(Instant::from_ns(900));
    assert!((&mut second).now_or_never().is_some());
    assert_eq!([first.waited_ns(), second.waited_ns()], [0, 700]);
}

#[test]
fn busy_cores_share_the_rate_and_one_burst() {
    for busy in [1, 4, 32] {
        let cores = vec![TokenBucket::new(100, 50); 32];
        for now in [1, 100].map(|seconds| Instant::from_ns(seconds * SECOND_NS)) {
            let starts: Vec<_> = (0..=450).map(|turn| cores[turn % busy].reserve(1, now)).collect();
            assert_eq!(starts[50], now);
            assert_eq!(starts[450], now + Duration::from_secs(4));
        }
    }
}
