//! Adds up the responses of the nodes.
//!
//! Each command is counted by the one node that has served it, so the sum stays right across a failover. A node's
//! history is lost when it stops, however. The remaining commands are reported, but their absence proves nothing: a
//! step is reported as idle only if every node that may have served the volumes has measured it or was down.

use std::collections::BTreeMap;

use ashlar_proto::control::v1::{DescribeLoadResponse, Interval, IoSum};
use ashlar_proto::v1::{GetIoStatisticsResponse, IoRates, IoSample, NodeLoad};

use crate::convert::timestamp;
use crate::sampler::rates::{self, RateSum};
use crate::sampler::{RETENTION_S, STEP, step_start_s};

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
}

/// Returns the sum of the interval that `select` takes from each response, unless it is unknown. The interval has begun
/// at `start_s`.
fn sum(
    nodes: &[NodeIo],
    start_s: u64,
    select: impl Fn(&DescribeLoadResponse) -> Option<IoSum>,
) -> Option<IoRates> {
    let mut sum = RateSum::default();
    let mut is_measured = false;
    let mut is_complete = true;
    for node in nodes {
        if let Some(interval) = node.response.as_ref().and_then(&select) {
            sum.add(&interval.counts.unwrap_or_default(), interval.elapsed_ns);
            is_measured = true;
        } else if node.may_have_served && node.down_since_s.is_none_or(|since_s| since_s > start_s) {
            is_complete = false;
        }
    }
    (is_measured && (is_complete || !sum.is_idle())).then(|| sum.rates())
}

fn current_sum(response: &DescribeLoadResponse) -> Option<IoSum> {
    let current = response.current.as_ref()?;
    Some(IoSum { elapsed_ns: current.elapsed_ns, counts: Some(rates::total(&current.hosts)) })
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

/// Returns the load of a node, without its name and links.
pub(super) fn node_load(current: &Interval) -> NodeLoad {
    let mut io = RateSum::default();
    io.add(&current.total.unwrap_or_default(), current.elapsed_ns);
    NodeLoad {
        threads: current.threads.clone(),
        io: Some(io.rates()),
        sent_bytes_per_second: Some(rates::per_second(current.sent_bytes, current.elapsed_ns)),
        received_bytes_per_second: Some(rates::per_second(current.received_bytes, current.elapsed_ns)),
        ..NodeLoad::default()
    }
}

/// Returns the statistics at cluster time `now_ms`. The step in progress is left out, because only some nodes may have
/// begun it.
pub(super) fn merge(nodes: &[NodeIo], now_ms: u64) -> GetIoStatisticsResponse {
    let end_s = step_start_s(now_ms);
    let mut samples = Vec::new();
    for start_s in (end_s.saturating_sub(RETENTION_S)..end_s).step_by(STEP.as_secs() as usize) {
        if let Some(rates) = sum(nodes, start_s, |response| response.steps.get(&start_s).copied()) {
            samples.push(IoSample { time: Some(timestamp(start_s)), rates: Some(rates) });
        }
    }
    let unreachable = nodes.iter().filter(|node| node.response.is_none());
    let unmeasured =
        nodes.iter().filter(|node| node.response.as_ref().is_none_or(|response| response.current.is_none()));
    GetIoStatisticsResponse {
        current: sum(nodes, now_ms / 1000, current_sum),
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
        NodeIo { name: "silent".to_owned(), may_have_served: true, down_since_s: None, response: None }
    }

    /// A node that is idle now, with the number of reads in each step.
    fn responding(steps: &[(u64, u64)]) -> NodeIo {
        let steps = steps.iter().map(|(start_s, reads)| (*start_s, step(*reads))).collect();
        let current = Interval { elapsed_ns: 2_000_000_000, ..Interval::default() };
        let response = DescribeLoadResponse { current: Some(current), steps };
        NodeIo { response: Some(response), ..silent() }
    }

    fn read_iops(nodes: &[NodeIo]) -> Vec<(i64, f64)> {
        let point = |sample: &IoSample| Some((sample.time?.seconds, sample.rates?.read_iops));
        merge(nodes, NOW_MS).samples.iter().filter_map(point).collect()
    }

    #[test]
    fn rates_add_up_and_latency_is_weighted_by_commands() {
        let nodes =
            [serving(2, IoKind::Read, 30, 30_000_000_000), serving(1, IoKind::Read, 10, 50_000_000_000)];
        let merged = merge(&nodes, NOW_MS);
        let expected = IoRates { read_iops: 25.0, read_latency_seconds: Some(2.0), ..IoRates::default() };
        assert_eq!(merged.current, Some(expected));
        assert_eq!(merged.volumes["db"], expected);
    }

    #[test]
    fn flushes_have_no_rates() {
        let merged = merge(&[serving(2, IoKind::Flush, 30, 1000)], NOW_MS);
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
        assert_eq!(merge(&nodes, NOW_MS).current, None);
        assert_eq!(merge(&nodes, NOW_MS).unreachable_nodes, ["silent"]);

        let nodes = [survivor(), NodeIo { down_since_s: Some(115), ..silent() }];
        assert_eq!(read_iops(&nodes), [(120, 5.0), (130, 0.0)]);
        assert_eq!(merge(&nodes, NOW_MS).current, Some(IoRates::default()));

        let restarted = responding(&[(130, 0)]);
        assert_eq!(read_iops(&[survivor(), restarted]), [(120, 5.0), (130, 0.0)]);

        let unrelated = NodeIo { may_have_served: false, ..silent() };
        assert_eq!(read_iops(&[survivor(), unrelated]).len(), 4);
    }

    #[test]
    fn node_that_has_just_started_is_unmeasured_but_not_unreachable() {
        let response = Some(DescribeLoadResponse::default());
        let started = NodeIo { name: "started".to_owned(), response, ..silent() };
        let merged = merge(&[serving(2, IoKind::Read, 30, 0), started, silent()], NOW_MS);
        assert_eq!(merged.unreachable_nodes, ["silent"]);
        assert_eq!(merged.unmeasured_nodes, ["started", "silent"]);
    }

    #[test]
    fn nothing_is_known_without_a_response() {
        let merged = merge(&[NodeIo { down_since_s: Some(0), ..silent() }], NOW_MS);
        assert_eq!(merged.current, None);
        assert!(merged.samples.is_empty());
    }
}
