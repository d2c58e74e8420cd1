//! Adds up the responses of the nodes.
//!
//! Each command is counted by the one node that has served it, so the sum stays right across a failover. A node's
//! history is lost when it stops, however. The remaining commands are reported, but their absence proves nothing: a
//! step is reported as idle only if every node that may have served the volumes has measured it or was down.

use std::collections::BTreeMap;

use ashlar_proto::control::v1::{DescribeIoResponse, IoInterval};
use ashlar_proto::v1::{GetIoStatisticsResponse, IoRates, IoSample};

use super::history::{RETENTION_S, STEP, step_start_s};
use super::interval::RateSum;
use crate::convert::timestamp;

/// What is known about the commands that one node has served.
#[derive(Debug)]
pub(super) struct NodeIo {
    pub(super) name: String,
    /// Whether the selected volumes have a replica or the primary on this node.
    pub(super) may_have_served: bool,
    /// The Unix time since which the control plane has considered the node down, if it does.
    pub(super) down_since_s: Option<u64>,
    /// `None` if the node was not asked, or has not responded.
    pub(super) response: Option<DescribeIoResponse>,
}

/// Returns the sum of the interval that `select` takes from each response, unless it is unknown. The interval has begun
/// at `start_s`.
fn sum(
    nodes: &[NodeIo],
    start_s: u64,
    select: impl Fn(&DescribeIoResponse) -> Option<IoInterval>,
) -> Option<IoRates> {
    let mut sum = RateSum::default();
    let mut is_measured = false;
    let mut is_complete = true;
    for node in nodes {
        if let Some(interval) = node.response.as_ref().and_then(&select) {
            sum.add(&interval);
            is_measured = true;
        } else if node.may_have_served && node.down_since_s.is_none_or(|since_s| since_s > start_s) {
            is_complete = false;
        }
    }
    (is_measured && (is_complete || !sum.is_idle())).then(|| sum.rates())
}

fn current_volumes(nodes: &[NodeIo]) -> BTreeMap<&String, RateSum> {
    let mut volumes = BTreeMap::<&String, RateSum>::new();
    for response in nodes.iter().filter_map(|node| node.response.as_ref()) {
        let Some(current) = response.current else { continue };
        for (uid, load) in &response.volumes {
            volumes.entry(uid).or_default().add(&IoInterval { load: Some(*load), ..current });
        }
    }
    volumes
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
    GetIoStatisticsResponse {
        current: sum(nodes, now_ms / 1000, |response| response.current),
        samples,
        step: STEP.try_into().ok(),
        unreachable_nodes: unreachable.map(|node| node.name.clone()).collect(),
        volumes: current_volumes(nodes).into_iter().map(|(uid, sum)| (uid.clone(), sum.rates())).collect(),
    }
}

#[cfg(test)]
mod tests {
    use ashlar_proto::v1::VolumeLoad;

    use super::*;

    const NOW_MS: u64 = 145_000;

    fn interval(seconds: u64, reads: u64, reads_ns: u64) -> IoInterval {
        let load = VolumeLoad { reads, reads_ns, ..VolumeLoad::default() };
        IoInterval { elapsed_ns: seconds * 1_000_000_000, load: Some(load) }
    }

    fn silent() -> NodeIo {
        NodeIo { name: "silent".to_owned(), may_have_served: true, down_since_s: None, response: None }
    }

    /// A node that is idle now, with the number of reads in each step.
    fn responding(steps: &[(u64, u64)]) -> NodeIo {
        let steps = steps.iter().map(|(start_s, reads)| (*start_s, interval(10, *reads, 0))).collect();
        let response = DescribeIoResponse { current: Some(interval(2, 0, 0)), steps, ..Default::default() };
        NodeIo { response: Some(response), ..silent() }
    }

    fn read_iops(nodes: &[NodeIo]) -> Vec<(i64, f64)> {
        let point = |sample: &IoSample| Some((sample.time?.seconds, sample.rates?.read_iops));
        merge(nodes, NOW_MS).samples.iter().filter_map(point).collect()
    }

    #[test]
    fn rates_add_up_and_latency_is_weighted_by_commands() {
        let serving = |current: IoInterval| {
            let volumes = [("db".to_owned(), current.load.unwrap_or_default())].into();
            let response = DescribeIoResponse { current: Some(current), volumes, ..Default::default() };
            NodeIo { response: Some(response), ..silent() }
        };
        let nodes = [serving(interval(2, 30, 30_000_000_000)), serving(interval(1, 10, 50_000_000_000))];
        let merged = merge(&nodes, NOW_MS);
        let expected = IoRates { read_iops: 25.0, read_latency_seconds: Some(2.0), ..IoRates::default() };
        assert_eq!(merged.current, Some(expected));
        assert_eq!(merged.volumes["db"], expected);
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
    fn nothing_is_known_without_a_response() {
        let merged = merge(&[NodeIo { down_since_s: Some(0), ..silent() }], NOW_MS);
        assert_eq!(merged.current, None);
        assert!(merged.samples.is_empty());
    }
}
