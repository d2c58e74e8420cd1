//! Adds up the responses of the nodes.
//!
//! Each command is counted by the one node that has served it, so the sum stays right across a failover. When a node
//! stops, only what other nodes have copied of its history remains. If a part is lost, the remaining commands are
//! reported, but their absence proves nothing: a step is reported as idle only if every node that may have served the
//! volumes has measured it or was down.

use std::collections::BTreeMap;

use ashlar_proto::control::v1::{DescribeLoadResponse, Interval, IoSum, StepSums};
use ashlar_proto::v1::{GetIoStatisticsResponse, IoRates, IoSample, NodeLoad};

use crate::convert::timestamp;
use crate::sampler::rates::{self, RateSum};
use crate::sampler::{RETENTION_S, STEP, step_start_s};

/// Whose reads and writes the statistics count.
#[derive(Debug, Clone, Copy)]
pub(super) enum Source {
    Hosts,
    Devices,
}

/// What is known about the commands that one node has served.
#[derive(Debug)]
pub(super) struct NodeIo {
    pub(super) name: String,
    /// Whether the selected volumes have a replica or the primary on this node.
    pub(super) may_have_served: bool,
    /// The Unix time since which the control plane has considered the node down, if it does.
    pub(super) down_since_s: Option<u64>,
    /// `None` if the node was not asked, or has not responded.
    pub(super) response: Option<DescribeLoadResponse>,
    /// What other nodes have of its history.
    pub(super) copies: Vec<StepSums>,
}

impl NodeIo {
    /// Returns the most complete record of a step. A copy may have been made while the step was in progress.
    fn step(&self, start_s: u64) -> Option<IoSum> {
        let own = self.response.iter().map(|response| &response.steps);
        let records = own.chain(self.copies.iter().map(|copy| &copy.steps));
        records.filter_map(|steps| steps.get(&start_s)).max_by_key(|sum| sum.elapsed_ns).copied()
    }
}

/// Returns the sum of the interval that `select` takes from each node, unless it is unknown. The interval has begun
/// at `start_s`.
fn sum(nodes: &[NodeIo], start_s: u64, select: impl Fn(&NodeIo) -> Option<IoSum>) -> Option<IoRates> {
    let mut sum = RateSum::default();
    let mut is_measured = false;
    let mut is_complete = true;
    for node in nodes {
        if let Some(interval) = select(node) {
            sum.add(&interval.counts.unwrap_or_default(), interval.elapsed_ns);
            is_measured = true;
        } else if node.may_have_served && node.down_since_s.is_none_or(|since_s| since_s > start_s) {
            is_complete = false;
        }
    }
    (is_measured && (is_complete || !sum.is_idle())).then(|| sum.rates())
}

fn current_sum(node: &NodeIo, source: Source) -> Option<IoSum> {
    let current = node.response.as_ref()?.current.as_ref()?;
    match source {
        Source::Hosts => {
            Some(IoSum { elapsed_ns: current.elapsed_ns, counts: Some(rates::total(&current.hosts)) })
        }
        Source::Devices => current.device_total,
    }
}

fn current_volumes(nodes: &[NodeIo]) -> BTreeMap<&str, RateSum> {
    let mut volumes = BTreeMap::<&str, RateSum>::new();
    for current in nodes.iter().filter_map(|node| node.response.as_ref()?.current.as_ref()) {
        for (uid, counts) in rates::by_volume(&current.hosts) {
            volumes.entry(uid).or_default().add(&counts, current.elapsed_ns);
        }
    }
    volumes
}

fn rates_of(sum: IoSum) -> IoRates {
    let mut rates = RateSum::default();
    rates.add(&sum.counts.unwrap_or_default(), sum.elapsed_ns);
    rates.rates()
}

/// Returns the load of a node, without its name and links.
pub(super) fn node_load(current: &Interval) -> NodeLoad {
    NodeLoad {
        threads: current.threads.clone(),
        io: Some(rates_of(IoSum { elapsed_ns: current.elapsed_ns, counts: current.total })),
        device_io: current.device_total.map(rates_of),
        sent_bytes_per_second: Some(rates::per_second(current.sent_bytes, current.elapsed_ns)),
        received_bytes_per_second: Some(rates::per_second(current.received_bytes, current.elapsed_ns)),
        ..NodeLoad::default()
    }
}

/// Returns the statistics at cluster time `now_ms`. The step in progress is left out, because only some nodes may have
/// begun it.
pub(super) fn merge(nodes: &[NodeIo], source: Source, now_ms: u64) -> GetIoStatisticsResponse {
    let end_s = step_start_s(now_ms);
    let mut samples = Vec::new();
    for start_s in (end_s.saturating_sub(RETENTION_S)..end_s).step_by(STEP.as_secs() as usize) {
        if let Some(rates) = sum(nodes, start_s, |node| node.step(start_s)) {
            samples.push(IoSample { time: Some(timestamp(start_s)), rates: Some(rates) });
        }
    }
    let unreachable = nodes.iter().filter(|node| node.response.is_none());
    let unmeasured =
        nodes.iter().filter(|node| node.response.as_ref().is_none_or(|response| response.current.is_none()));
    GetIoStatisticsResponse {
        current: sum(nodes, now_ms / 1000, |node| current_sum(node, source)),
        samples,
        step: STEP.try_into().ok(),
        unreachable_nodes: unreachable.map(|node| node.name.clone()).collect(),
        volumes: current_volumes(nodes).into_iter().map(|(uid, sum)| (uid.to_owned(), sum.rates())).collect(),
        nodes: Vec::new(),
        unmeasured_nodes: unmeasured.map(|node| node.name.clone()).collect(),
    }
}

#[cfg(test)]
mod tests {
    use ashlar_proto::control::v1::{HostIo, IoCounts, IoKind};

    use super::*;

    const NOW_MS: u64 = 145_000;

    fn step(reads: u64) -> IoSum {
        IoSum { elapsed_ns: 10_000_000_000, counts: Some(IoCounts { reads, ..IoCounts::default() }) }
    }

    /// A node on which the volume `db` has had `count` commands during the last `seconds`.
    fn serving(seconds: u64, kind: IoKind, count: u64, total_ns: u64) -> NodeIo {
        let io = HostIo { volume: "db".to_owned(), kind: kind.into(), count, total_ns, ..HostIo::default() };
        let current =
            Interval { elapsed_ns: seconds * 1_000_000_000, hosts: vec![io], ..Interval::default() };
        let response = DescribeLoadResponse { current: Some(current), ..Default::default() };
        NodeIo { response: Some(response), ..silent() }
    }

    fn silent() -> NodeIo {
        NodeIo {
            name: "silent".to_owned(),
            may_have_served: true,
            down_since_s: None,
            response: None,
            copies: Vec::new(),
        }
    }

    /// A node that is idle now, with the number of reads in each step.
    fn responding(steps: &[(u64, u64)]) -> NodeIo {
        let steps = steps.iter().map(|(start_s, reads)| (*start_s, step(*reads))).collect();
        let current = Interval { elapsed_ns: 2_000_000_000, ..Interval::default() };
        let response = DescribeLoadResponse { current: Some(current), steps, ..Default::default() };
        NodeIo { response: Some(response), ..silent() }
    }

    fn read_iops(nodes: &[NodeIo]) -> Vec<(i64, f64)> {
        let point = |sample: &IoSample| Some((sample.time?.seconds, sample.rates?.read_iops));
        merge(nodes, Source::Hosts, NOW_MS).samples.iter().filter_map(point).collect()
    }

    #[test]
    fn rates_add_up_and_latency_is_weighted_by_commands() {
        let nodes =
            [serving(2, IoKind::Read, 30, 30_000_000_000), serving(1, IoKind::Read, 10, 50_000_000_000)];
        let merged = merge(&nodes, Source::Hosts, NOW_MS);
        let expected = IoRates { read_iops: 25.0, read_latency_seconds: Some(2.0), ..IoRates::default() };
        assert_eq!(merged.current, Some(expected));
        assert_eq!(merged.volumes["db"], expected);
    }

    #[test]
    fn flushes_have_no_rates() {
        let merged = merge(&[serving(2, IoKind::Flush, 30, 1000)], Source::Hosts, NOW_MS);
        assert_eq!(merged.current, Some(IoRates::default()));
        assert!(merged.volumes.is_empty());
    }

    #[test]
    fn load_of_a_node_includes_the_volumes_that_are_not_selected() {
        let total = Some(IoCounts { writes: 8, ..IoCounts::default() });
        let load =
            node_load(&Interval { elapsed_ns: 2_000_000_000, total, sent_bytes: 200, ..Interval::default() });
        let expected = IoRates { write_iops: 4.0, write_latency_seconds: Some(0.0), ..IoRates::default() };
        assert_eq!(load.io, Some(expected));
        assert_eq!([load.sent_bytes_per_second, load.received_bytes_per_second], [Some(100.0), Some(0.0)]);
    }

    #[test]
    fn history_continues_across_a_switchover_and_ends_before_the_current_step() {
        let old = responding(&[(110, 100), (120, 40), (130, 0), (140, 0)]);
        let new = responding(&[(110, 0), (120, 60), (130, 0), (140, 10)]);
        assert_eq!(read_iops(&[old, new]), [(110, 10.0), (120, 10.0), (130, 0.0)]);
    }

    #[test]
    fn lost_history_is_a_gap_and_not_idle() {
        let survivor = || responding(&[(100, 0), (110, 0), (120, 50), (130, 0)]);
        let nodes = [survivor(), silent()];
        assert_eq!(read_iops(&nodes), [(120, 5.0)]);
        assert_eq!(merge(&nodes, Source::Hosts, NOW_MS).current, None);
        assert_eq!(merge(&nodes, Source::Hosts, NOW_MS).unreachable_nodes, ["silent"]);

        let nodes = [survivor(), NodeIo { down_since_s: Some(115), ..silent() }];
        assert_eq!(read_iops(&nodes), [(120, 5.0), (130, 0.0)]);
        assert_eq!(merge(&nodes, Source::Hosts, NOW_MS).current, Some(IoRates::default()));

        let restarted = responding(&[(130, 0)]);
        assert_eq!(read_iops(&[survivor(), restarted]), [(120, 5.0), (130, 0.0)]);

        let unrelated = NodeIo { may_have_served: false, ..silent() };
        assert_eq!(read_iops(&[survivor(), unrelated]).len(), 4);
    }

    #[test]
    fn node_that_has_just_started_is_unmeasured_but_not_unreachable() {
        let response = Some(DescribeLoadResponse::default());
        let started = NodeIo { name: "started".to_owned(), response, ..silent() };
        let merged = merge(&[serving(2, IoKind::Read, 30, 0), started, silent()], Source::Hosts, NOW_MS);
        assert_eq!(merged.unreachable_nodes, ["silent"]);
        assert_eq!(merged.unmeasured_nodes, ["started", "silent"]);
    }

    #[test]
    fn nothing_is_known_without_a_response() {
        let merged = merge(&[NodeIo { down_since_s: Some(0), ..silent() }], Source::Hosts, NOW_MS);
        assert_eq!(merged.current, None);
        assert!(merged.samples.is_empty());
    }

    #[test]
    fn copies_fill_in_for_a_node_that_is_down_or_has_restarted_and_count_once() {
        let partial = IoSum { elapsed_ns: 2_000_000_000, ..step(2) };
        let copies = vec![
            StepSums { steps: [(100, step(70)), (110, partial)].into() },
            StepSums { steps: [(100, step(70)), (110, step(90))].into() },
        ];
        let survivor = || responding(&[(100, 0), (110, 0), (120, 0), (130, 0)]);
        let down = NodeIo { down_since_s: Some(125), copies: copies.clone(), ..silent() };
        assert_eq!(read_iops(&[survivor(), down]), [(100, 7.0), (110, 9.0), (130, 0.0)]);
        let restarted = NodeIo { copies, ..responding(&[(130, 10)]) };
        assert_eq!(read_iops(&[survivor(), restarted]), [(100, 7.0), (110, 9.0), (130, 1.0)]);
    }
}
