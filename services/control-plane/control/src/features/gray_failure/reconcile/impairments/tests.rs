//! Tests of the comparison with peers and of the hysteresis.

use super::*;
use crate::fixture::{apply_ok, cluster, id, nodes, view};
use crate::gray_failure::{GrayFailureCommand, Measurements, Probe};
use crate::ids::{Instance, PoolId};
use crate::nodes::NodeCommand;
use crate::report::{NodeReport, Reports};

const FAST: Probe = Probe { latency_us: 50, rate: 20_000 };
const SLOW: Probe = Probe { latency_us: 100_000, rate: 20 };

/// Returns the commands after five rounds in which three healthy nodes report the same, as modified by `change`.
fn commands(change: impl Fn(u128, &mut Measurements)) -> Vec<Command> {
    let mut state = cluster(0);
    let live = nodes([1, 2, 3]);
    let mut reconciler = Impairments::default();
    for number in 1..=3 {
        let device = DeviceId(id(number));
        let pool = PoolId(id(number));
        let path = String::new();
        apply_ok(
            &mut state,
            Command::Node(NodeCommand::SetDevice {
                device,
                pool,
                path,
                is_missing: false,
                is_read_only: false,
                is_volatile: false,
                capacity_bytes: 0,
            }),
        );
    }
    // Each round is seen twice and must count once.
    let plans = (2..12).flat_map(|pass| {
        let mut reports = Reports::default();
        for number in 1..=3 {
            let mut report = NodeReport::default();
            report.summary.instance = Some(Instance(id(number)));
            report.summary.measurements = Measurements {
                round: pass / 2,
                threshold_us: 10_000,
                devices: [(DeviceId(id(number)), FAST)].into(),
                links: live.iter().filter(|peer| peer.0 != id(number)).map(|peer| (*peer, FAST)).collect(),
                ..Measurements::default()
            };
            change(number, &mut report.summary.measurements);
            reports.insert(NodeId(id(number)), report);
        }
        let view = ClusterView { reports: &reports, ..view(&state, &live) };
        reconciler.plan(view, Duration::ZERO, &mut IdGenerator::new(0)).commands
    });
    // The commands are not applied, so they can recur.
    let mut commands = Vec::from_iter(plans);
    commands.dedup();
    commands
}

fn impaired(node: u128, cause: Impairment) -> [Command; 1] {
    [Command::GrayFailure(GrayFailureCommand::SetImpairment {
        node: NodeId(id(node)),
        impairment: Some(cause),
    })]
}

fn slow_down_links(from: u128, node: &mut Measurements, links: &[[u128; 2]]) {
    for [first, second] in links.iter().filter(|ends| ends.contains(&from)) {
        node.links.insert(NodeId(id(first + second - from)), SLOW);
    }
}

#[test]
fn device_is_slow_only_if_peers_are_faster_and_it_is_not_busy() {
    let with = |probes: [Probe; 3]| {
        commands(|number, node| node.devices = [(DeviceId(id(number)), probes[number as usize - 1])].into())
    };
    let slow = |number| {
        Command::GrayFailure(GrayFailureCommand::SetDeviceSlow {
            device: DeviceId(id(number)),
            is_slow: true,
        })
    };
    assert_eq!(with([SLOW, FAST, FAST]), [slow(1)]);
    assert_eq!(with([SLOW, SLOW, FAST]), [slow(1), slow(2)]);
    assert_eq!(with([SLOW; 3]), []);
    assert_eq!(with([Probe { rate: 2_100, ..SLOW }, FAST, FAST]), []);
    assert_eq!(with([Probe { latency_us: 2_000, rate: 500 }, FAST, FAST]), []);
}

#[test]
fn poor_links_are_attributed_to_their_common_node_unless_it_is_busy() {
    let with = |links: &[[u128; 2]], load| {
        commands(|number, node| {
            slow_down_links(number, node, links);
            node.load = if number == 1 { load } else { 0 };
        })
    };
    assert_eq!(with(&[[1, 2], [1, 3]], 0), impaired(1, Impairment::Network));
    assert_eq!(with(&[[1, 2]], 0), impaired(2, Impairment::Link(NodeId(id(1)))));
    assert_eq!(with(&[[1, 2], [1, 3]], 30_000), []);
    assert_eq!(with(&[[1, 2], [1, 3], [2, 3]], 0), []);
}

#[test]
fn link_that_is_blocked_in_one_direction_is_poor_whatever_the_load() {
    let with = |probe: Probe, routes: &[[u128; 2]]| {
        commands(|number, node| {
            node.load = 30_000 * u64::from(probe.is_blocked());
            node.links.extend(
                routes.iter().filter(|[from, _]| *from == number).map(|[_, to]| (NodeId(id(*to)), probe)),
            );
        })
    };
    let blocked = Probe { latency_us: 1_000_000, rate: 0 };
    assert_eq!(with(blocked, &[[2, 1], [2, 3]]), impaired(2, Impairment::Network));
    assert_eq!(with(blocked, &[[1, 2], [3, 2]]), impaired(2, Impairment::Network));
    assert_eq!(with(blocked, &[[1, 2]]), impaired(2, Impairment::Link(NodeId(id(1)))));
    assert_eq!(with(blocked, &[[1, 2], [2, 3], [3, 1]]), []);
    assert_eq!(with(SLOW, &[[2, 1], [2, 3]]), []);
}

#[test]
fn late_node_is_starved_unless_it_is_busy_or_its_peers_stall_too() {
    let with = |late_nodes, cpu_percent, links: &[[u128; 2]]| {
        commands(|number, node| {
            slow_down_links(number, node, links);
            if number <= late_nodes {
                node.scheduling_delay_us = 50_000;
                node.cpu_percent = cpu_percent;
                node.devices.insert(DeviceId(id(number)), SLOW);
            }
        })
    };
    assert_eq!(with(1, 5, &[[1, 2], [1, 3]]), impaired(1, Impairment::CpuStarved));
    assert_eq!(with(1, 90, &[[1, 2], [1, 3]]), []);
    assert_eq!(with(3, 5, &[]), []);
    assert_eq!(with(1, 5, &[[1, 2], [1, 3], [2, 3]]), []);
}

#[test]
fn slow_link_of_a_pair_does_not_keep_a_node_on_record_as_starved() {
    let verdict = |cause| {
        let mut state = cluster(0);
        apply_ok(
            &mut state,
            Command::GrayFailure(GrayFailureCommand::SetImpairment {
                node: NodeId(id(1)),
                impairment: Some(cause),
            }),
        );
        let live = nodes([1, 2]);
        let mut reports = Reports::default();
        for number in 1..=2 {
            let mut report = NodeReport::default();
            report.summary.instance = Some(Instance(id(number)));
            report.summary.measurements =
                Measurements { round: 1, threshold_us: 10_000, ..Measurements::default() };
            slow_down_links(number, &mut report.summary.measurements, &[[1, 2]]);
            reports.insert(NodeId(id(number)), report);
        }
        let diagnosis = Diagnosis::new(ClusterView { reports: &reports, ..view(&state, &live) });
        diagnosis.node(NodeId(id(1)), diagnosis.nodes[&NodeId(id(1))])
    };
    assert_eq!(verdict(Impairment::CpuStarved), Verdict::Normal);
    assert_eq!(verdict(Impairment::Network), Verdict::Unknown);
}

#[test]
fn recovery_after_a_relapse_waits_for_the_probation() {
    let mut history = History::default();
    let mut rounds = |recorded, verdict, faults| {
        (1..=1000).find(|_| history.update(recorded, verdict, faults) != recorded)
    };
    let first = Faults { slowdowns: 1, probation_s: 120, ..Faults::default() };
    assert_eq!(rounds(None, Verdict::Slow(()), Faults::default()), Some(5));
    assert_eq!(rounds(Some(()), Verdict::Unknown, first), None);
    assert_eq!(rounds(Some(()), Verdict::Normal, first), Some(RECOVERY_ROUNDS));
    assert_eq!(rounds(None, Verdict::Slow(()), first), Some(5));
    let second = Faults { slowdowns: 2, ..first };
    assert_eq!(rounds(Some(()), Verdict::Normal, second), None);
    let served = Faults { probation_s: 0, ..second };
    assert_eq!(rounds(Some(()), Verdict::Slow(()), served), None);
    assert_eq!(rounds(Some(()), Verdict::Normal, served), Some(RECOVERY_ROUNDS));
}

#[test]
fn occasional_slow_link_does_not_keep_a_node_on_record_as_starved() {
    let mut history = History::default();
    let slow_link = Verdict::Slow(Impairment::Link(NodeId(id(1))));
    let cleared = (1..1000).find(|round| {
        let verdict = if round % 6 == 0 { slow_link } else { Verdict::Normal };
        history.update(Some(Impairment::CpuStarved), verdict, Faults::default()).is_none()
    });
    assert_eq!(cleared, Some(RECOVERY_ROUNDS + 2));
}

#[test]
fn blocked_links_are_recorded_after_two_rounds() {
    let mut history = History::default();
    assert_eq!(
        (1..10).find(|_| history.update(None, Verdict::Blocked(()), Faults::default()).is_some()),
        Some(2)
    );
}

#[test]
fn occasional_slow_rounds_change_nothing() {
    for recorded in [None, Some(())] {
        let mut history = History::default();
        for round in 0..1000 {
            let verdict = if round % 12 < 3 { Verdict::Slow(()) } else { Verdict::Normal };
            assert_eq!(history.update(recorded, verdict, Faults::default()), recorded);
        }
    }
}
