//! Measures this node for gray failure detection (CONTROL C19).
//!
//! Each round samples counters, which is all that happens in a healthy cluster. What looks slow in two successive
//! samples becomes a *suspect* and is probed. It stays one while its probes are poor, and meanwhile all nodes are asked
//! to run probes for comparison.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::gray_failure::{
    self, BUSY_DEVICE_RATE, BUSY_NODE_RATE, Impairment, LinkHistory, Measurements, Probe, ROUND_INTERVAL,
};
use ashlar_control::ids::{DeviceId, NodeId};
use ashlar_control::report::STALE_AFTER;
use ashlar_control::state::State;
use ashlar_io::Bug;
use ashlar_volume::data_core::CoreActivity;
use ashlar_volume::{PROBE_OPERATION_TIMEOUT, Platform, ProbeResult};
use futures_util::future::{join, join_all};

use crate::environment::Environment;
use crate::monitors::blocked_links::BlockedLinks;
use crate::node::local_node::LocalNode;
use crate::node::report::Reporter;
use crate::state::dispatched::DispatchedState;

/// Stalls per round that make a session suspicious.
const STALLS_MIN: u32 = 2;

/// Number of links probed for comparison, so that the traffic grows only linearly with the cluster.
const REFERENCE_LINKS: usize = 4;

/// Rounds without a new suspect after which probing is reduced, because it may go on for days: three minutes.
const CONTINUOUS_ROUNDS: u32 = 90;

/// Period of reduced probing, which starts at the same time on all nodes.
const REDUCED_PERIOD_S: u64 = 120;

/// How long reduced probing runs in each period.
const REDUCED_PROBING_S: u64 = 20;

/// Something that can be slow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    /// This node as a whole.
    Node,
    Device(DeviceId),
    Link(NodeId),
}

/// One round's counters.
#[derive(Default)]
struct Sample {
    measurements: Measurements,
    /// Blocks per second of each attached device.
    device_rates: BTreeMap<DeviceId, u64>,
    suspicious: BTreeSet<Subject>,
    /// Links whose session timed out. They are suspects at once, because the ensuing eviction ends the stalls.
    timed_out: BTreeSet<Subject>,
}

fn micros(duration: Duration) -> u64 {
    duration.as_micros() as u64
}

impl Sample {
    fn new(state: &State, cores: &[CoreActivity], elapsed: Duration, threshold: Duration) -> Self {
        let per_second = |count: u64| count.saturating_mul(1_000_000) / micros(elapsed).max(1);
        let mut sample = Self::default();
        let Self { measurements, device_rates, suspicious, timed_out } = &mut sample;
        measurements.threshold_us = micros(threshold);
        if let Some(worst) = cores.iter().max_by_key(|core| core.scheduling_delay) {
            measurements.scheduling_delay_us = micros(worst.scheduling_delay);
            // A core that has moved may have been late because its previous thread was busy.
            let cpu_time = worst.cpu_time.unwrap_or(elapsed);
            measurements.cpu_percent = micros(cpu_time * 100) / micros(elapsed).max(1);
        }
        if measurements.lacks_cpu(micros(threshold)) {
            suspicious.insert(Subject::Node);
        }
        for (device, lane) in cores.iter().flat_map(|core| &core.lanes) {
            let subject = Subject::Device(*device);
            let rate = device_rates.entry(*device).or_default();
            *rate += per_second(lane.blocks);
            if *rate >= BUSY_DEVICE_RATE {
                suspicious.remove(&subject);
            } else if lane.latency >= threshold / 2 {
                suspicious.insert(subject);
            }
        }
        for (instance, session) in cores.iter().flat_map(|core| &core.sessions) {
            measurements.load += per_second(session.blocks);
            let link = || {
                let peer = state.nodes.iter().find(|(_, node)| node.instance == *instance);
                peer.map(|(id, _)| Subject::Link(*id))
            };
            // A stall has no measured duration, so only a probe can compare it with the threshold.
            let is_stalling = session.stalls >= STALLS_MIN && threshold <= PROBE_OPERATION_TIMEOUT;
            if is_stalling
                && per_second(session.blocks) < BUSY_NODE_RATE
                && let Some(link) = link()
            {
                suspicious.insert(link);
            }
            if session.has_timed_out
                && let Some(link) = link()
            {
                timed_out.insert(link);
            }
        }
        measurements.load = measurements.load.max(device_rates.values().sum());
        sample
    }
}

pub(crate) struct GrayMonitor<E: Environment> {
    node: Rc<LocalNode<E>>,
    dispatched: Rc<DispatchedState>,
    reporter: Rc<Reporter<E>>,
    blocked_links: Rc<BlockedLinks<E>>,
}

impl<E: Environment> GrayMonitor<E> {
    pub(crate) fn new(
        node: &Rc<LocalNode<E>>,
        dispatched: &Rc<DispatchedState>,
        reporter: &Rc<Reporter<E>>,
        blocked_links: &Rc<BlockedLinks<E>>,
    ) -> Self {
        Self {
            node: Rc::clone(node),
            dispatched: Rc::clone(dispatched),
            reporter: Rc::clone(reporter),
            blocked_links: Rc::clone(blocked_links),
        }
    }

    /// Measures the node forever. Latency below `threshold` is never slow.
    pub(crate) async fn run(self, threshold: Duration) {
        let platform = self.node.platform();
        let mut suspects = Suspects::default();
        let mut sampled_at = platform.now();
        for round in 1_u64.. {
            platform.sleep((sampled_at + ROUND_INTERVAL).since(platform.now())).await;
            let shortage = self.node.env().check_state_disk().await;
            let mut state_disk_error = shortage.or_else(|| self.node.engine().metadata().write_error());
            let Ok(cores) = self.node.engine().on_all_cores(|core| async move { core.take_activity() }).await
            else {
                return;
            };
            let elapsed = platform.now().since(sampled_at);
            sampled_at = platform.now();
            let Some(state) = self.dispatched.get() else { continue };
            let mut sample = Sample::new(&state, &cores, elapsed, threshold);
            sample.timed_out.extend(self.blocked_links.take_found().into_iter().map(Subject::Link));
            let measured = suspects.measure(&self.node, &state, sample).await;
            if self.node.bug(Bug::AgentHidesFullStateDisk) {
                state_disk_error = None;
            }
            let measurements = Measurements { round, state_disk_error, ..measured };
            if measurements.devices.is_empty() && measurements.links.is_empty() {
                self.reporter.update_lazily(|report| report.summary.measurements = measurements);
            } else {
                self.reporter.update(|report| report.summary.measurements = measurements);
            }
        }
    }
}

/// What has looked slow in recent rounds.
#[derive(Default)]
struct Suspects {
    /// What was suspicious in the previous sample.
    suspicious: BTreeSet<Subject>,
    /// The suspects whose latest probe was poor.
    confirmed: BTreeSet<Subject>,
    /// All suspects since there last was none.
    seen: BTreeSet<Subject>,
    rounds_since_new_suspect: u32,
    links: LinkHistory,
}

impl Suspects {
    /// Returns whether the suspects are due to be compared with their peers.
    fn is_comparison_due(&mut self, suspects: &BTreeSet<Subject>, unix_time_s: u64) -> bool {
        self.rounds_since_new_suspect = self.rounds_since_new_suspect.saturating_add(1);
        if suspects.is_empty() {
            self.seen.clear();
        } else if !suspects.is_subset(&self.seen) {
            self.seen.extend(suspects);
            self.rounds_since_new_suspect = 0;
        }
        self.rounds_since_new_suspect < CONTINUOUS_ROUNDS
            || unix_time_s % REDUCED_PERIOD_S < REDUCED_PROBING_S
    }

    /// Completes a sample with the probes that are due.
    async fn measure<E: Environment>(
        &mut self,
        node: &LocalNode<E>,
        state: &State,
        mut sample: Sample,
    ) -> Measurements {
        let local = node.id();
        let reports = node.env().reports().await;
        let reported = |node: NodeId| {
            reports
                .latest(node)
                .filter(|(_, age)| *age < STALE_AFTER)
                .map(|(report, _)| &report.summary.measurements)
        };
        let mut on_record = on_record(state, local, &sample);
        on_record.extend(self.links.watched().map(Subject::Link));
        let timed_out = std::mem::take(&mut sample.timed_out);
        let suspicious_twice = &self.suspicious & &sample.suspicious;
        let mut suspects = &suspicious_twice | &self.confirmed;
        suspects.extend(on_record.iter().chain(&timed_out));
        self.suspicious = std::mem::take(&mut sample.suspicious);
        let is_due = self.is_comparison_due(&suspects, node.platform().unix_time_s());
        // What is on record is probed in every round, to notice its recovery.
        let mut subjects = if is_due { suspects.clone() } else { on_record.clone() };
        if subjects.contains(&Subject::Node)
            || state.nodes.keys().filter_map(|id| reported(*id)).any(|node| node.requests_probes)
        {
            subjects.extend(sample.device_rates.keys().copied().map(Subject::Device));
            let ring = state.nodes.range(local..).chain(state.nodes.range(..local));
            let peers = ring.filter(|(id, node)| **id != local && !node.is_down).take(REFERENCE_LINKS);
            subjects.extend(peers.map(|(id, _)| Subject::Link(*id)));
        }
        let mut measured = probe(node, state, &subjects, sample).await;
        self.links.update(&mut measured, reported);
        let threshold_us = measured.threshold_us;
        suspects.retain(|subject| match subject {
            Subject::Node => measured.lacks_cpu(threshold_us),
            Subject::Device(id) => measured.devices.get(id).is_some_and(|probe| probe.is_poor(threshold_us)),
            Subject::Link(id) => measured.links.get(id).is_some_and(|probe| {
                probe.is_poor(threshold_us.max(reported(*id).map_or(0, |peer| peer.threshold_us)))
            }),
        });
        self.confirmed = suspects;
        Measurements {
            requests_probes: is_due && !(self.confirmed.is_empty() && on_record.is_empty()),
            ..measured
        }
    }
}

/// Returns what the leader has recorded as slow on this node.
fn on_record(state: &State, local: NodeId, sample: &Sample) -> BTreeSet<Subject> {
    let node = gray_failure::impairment_of(state, local).and_then(|impairment| match impairment {
        Impairment::CpuStarved | Impairment::Network => Some(Subject::Node),
        Impairment::Link(peer) => Some(Subject::Link(peer)),
        Impairment::StateDisk => None,
    });
    let devices =
        sample.device_rates.keys().filter(|id| state.devices.get(*id).is_some_and(|device| device.is_slow));
    devices.copied().map(Subject::Device).chain(node).collect()
}

/// Probes `subjects` concurrently.
async fn probe<E: Environment>(
    node: &LocalNode<E>,
    state: &State,
    subjects: &BTreeSet<Subject>,
    sample: Sample,
) -> Measurements {
    let convert =
        |ProbeResult { latency, rate }, load: u64| Probe { latency_us: micros(latency), rate: rate + load };
    let devices = sample.device_rates.iter().filter(|(id, _)| subjects.contains(&Subject::Device(**id)));
    let devices = devices.map(async |(id, load)| {
        let result = node.engine().prober().probe_device(*id).await?;
        Some((*id, convert(result, *load)))
    });
    let peers =
        state.nodes.keys().filter(|id| subjects.contains(&Subject::Link(**id)) && !state.is_down(**id));
    let links = peers.map(async |id| {
        let address = node.timeout(ROUND_INTERVAL, node.env().resolve(&state.address(*id)?)).await??;
        let result = node.engine().prober().probe_link(address).await?;
        Some((*id, convert(result, 0)))
    });
    let (devices, links) = join(join_all(devices), join_all(links)).await;
    Measurements {
        devices: devices.into_iter().flatten().collect(),
        links: links.into_iter().flatten().collect(),
        ..sample.measurements
    }
}

#[cfg(test)]
mod tests {

    use ashlar_control::ids::{Instance, MemberId};
    use ashlar_control::nodes::{Node, SchedulingState};
    use ashlar_replication::remote::SessionActivity;
    use uuid::Uuid;

    use super::*;

    #[test]
    fn stalling_link_is_not_probed_if_detection_is_disabled() {
        let mut state = State::new(Uuid::nil());
        let id = Uuid::from_u128(1);
        let peer = Node {
            name: "peer".to_owned(),
            instance: Instance(id),
            member: MemberId(1),
            addresses: Vec::new(),
            topology: BTreeMap::new(),
            scheduling: SchedulingState::Ready,
            is_down: false,
            is_given_up: false,
            is_lost: false,
            is_stopping: false,
            maintenance: None,
            impairment: None,
            stability: Default::default(),
            controller_slot: 0,
            metadata_capacity_bytes: None,
        };
        state.nodes.insert(NodeId(id), peer);
        let session = SessionActivity { stalls: STALLS_MIN, ..SessionActivity::default() };
        let cores = [CoreActivity { sessions: vec![(Instance(id), session)], ..CoreActivity::default() }];
        let suspicious = |threshold_ms| {
            Sample::new(&state, &cores, ROUND_INTERVAL, Duration::from_millis(threshold_ms)).suspicious
        };
        assert_eq!(suspicious(10), [Subject::Link(NodeId(id))].into());
        assert_eq!(suspicious(60_000), BTreeSet::new());
    }
}
