//! Tests of the reasons against stopping a node, and of the missing host paths that are among them.

use super::*;

/// Checks that the reasons against stopping these nodes contain the respective texts.
#[track_caller]
pub(super) fn expect_blockers<const N: usize>(seen: &Observation, stopping: [u128; N], expected: &[&str]) {
    let found = seen.stop_blockers(&nodes(stopping));
    assert_eq!(found.len(), expected.len(), "{found:#?}");
    assert!(found.iter().zip(expected).all(|(line, text)| line.contains(text)), "{found:#?}");
}

#[test]
fn one_node_can_be_stopped_unless_another_is_absent() {
    const QUORUM: &str = "with 1 of 3 voters left";
    for node in 1..=3 {
        expect_blockers(&healthy(), [node], &[]);
    }
    expect_blockers(&healthy(), [1, 2], &[QUORUM, "in-sync replica of volume v1"]);
    fn second(seen: &mut Observation) -> &mut crate::nodes::Node {
        seen.state.nodes.get_mut(&NodeId(id(2))).expect("node exists")
    }
    type Change = fn(&mut Observation);
    let absences: [(Change, &str); 4] = [
        (|seen| second(seen).maintenance = Some(String::new()), "n2 is in maintenance"),
        (|seen| seen.live_nodes = nodes([1, 3]), "n2 is down"),
        (|seen| second(seen).is_stopping = true, "n2 is shutting down"),
        (|seen| report(seen, 2, |report| report.summary.instance = None), "n2 is not reporting"),
    ];
    for (change, cause) in absences {
        let mut seen = healthy();
        change(&mut seen);
        expect_blockers(&seen, [1], &[QUORUM, "volume v1", cause]);
        expect_blockers(&seen, [3], &[QUORUM, cause]);
        expect_blockers(&seen, [2], &[]);
    }
    expect_blockers(&healthy().without_leader(), [3], &["leader"]);
}

#[test]
fn only_a_working_in_sync_replica_allows_a_stop() {
    fn replica(seen: &mut Observation) -> &mut Replica {
        let segment = volume(seen).segments.get_mut(0).expect("segment exists");
        segment.replicas.get_mut(&ReplicaId(id(12))).expect("replica exists")
    }
    fn own_report(seen: &mut Observation, update: impl FnOnce(&mut crate::report::VolumeReport)) {
        report(seen, 2, |report| report.update_volume(VOLUME, update));
    }
    let defects: [fn(&mut Observation); 5] = [
        |seen| replica(seen).in_sync = None,
        |seen| replica(seen).in_sync = Some(Instance(id(9))),
        |seen| own_report(seen, |own| own.missing_replicas = [ReplicaId(id(12))].into()),
        |seen| own_report(seen, |own| own.damaged_pools = [PoolId(id(2))].into()),
        |seen| symptom(seen, |symptoms| symptoms.blocking = [PoolId(id(2))].into()),
    ];
    for defect in defects {
        let mut seen = healthy();
        defect(&mut seen);
        expect_blockers(&seen, [1], &["no other node has an in-sync replica of volume v1"]);
        expect_blockers(&seen, [2], &[]);
        volume(&mut seen).spec.replica_count = 1;
        expect_blockers(&seen, [1], &["--replicas 2"]);
    }
}

#[test]
fn sole_voter_can_be_stopped_if_a_learner_is_up_to_date() {
    let mut seen = Observation { voters: [MemberId(1)].into(), live_nodes: nodes([1, 2]), ..healthy() };
    expect_blockers(&seen, [1], &[]);
    let lagging = FollowerStatus { lag_entries: 1000, is_reachable: true, diverged: false };
    seen.followers.insert(MemberId(2), lagging);
    expect_blockers(&seen, [1], &["0 of 1 voters", "n3 is down"]);
}

#[test]
fn last_path_of_a_host_prevents_a_stop() {
    let mut seen = healthy();
    volume(&mut seen).grants = ["h"].into_iter().collect();
    for (connected, expected) in [(&[1][..], &["no path to volume v1 on node n2"][..]), (&[1, 2], &[])] {
        let path = HostPath { state: PathState::Connected, since_ms: 0, origin: None };
        let paths = connected.iter().map(|node| (NodeId(id(*node)), path)).collect();
        let hosts = [("h".to_owned(), paths)].into();
        seen.state.paths.insert(VOLUME, crate::failover::VolumePaths { hosts, ..Default::default() });
        expect_blockers(&seen, [1], expected);
    }
}

/// Returns a cluster in which each host has been connected to its nodes for a minute.
fn with_hosts(hosts: &[&[u128]]) -> Observation {
    let mut seen = Observation { now_ms: 60_000, ..healthy() };
    for (index, connected) in hosts.iter().enumerate() {
        let path = HostPath { state: PathState::Connected, since_ms: 0, origin: None };
        let paths = connected.iter().map(|node| (NodeId(id(*node)), path)).collect();
        volume(&mut seen).grants.add(&format!("h{index}"));
        seen.state.paths.get_or_default(VOLUME).hosts.insert(format!("h{index}"), paths);
    }
    seen.state.nodes.get_mut(&NodeId(id(2))).expect("node exists").addresses =
        vec!["10.0.0.2:4420".to_owned()];
    seen
}

#[test]
fn missing_standby_path_is_reported_when_it_prevents_a_stop() {
    let cause = "has no path to node n2 at 10.0.0.2:4420, so a failover can";
    let exposed: [&[&[u128]]; 2] = [&[&[1]], &[&[1, 2], &[1, 3]]];
    for hosts in exposed {
        let seen = with_hosts(hosts);
        expect(&seen, VolumeHealth::Healthy, &[cause]);
        expect_blockers(&seen, [1], &["has no path"]);
    }
    let safe: [&[&[u128]]; 3] = [&[&[1, 2]], &[&[1, 3]], &[&[1, 2], &[1, 2, 3]]];
    for hosts in safe {
        let seen = with_hosts(hosts);
        expect(&seen, VolumeHealth::Healthy, &[]);
        expect_blockers(&seen, [1], &[]);
    }
}

#[test]
fn standby_path_is_not_missed_while_it_connects_or_its_node_is_down() {
    let is_reported =
        |seen: &Observation| seen.conditions().iter().any(|found| found.kind == Kind::HostStandbyMissing);
    assert!(!is_reported(&Observation { now_ms: 5_000, ..with_hosts(&[&[1]]) }));
    assert!(!is_reported(&Observation { live_nodes: nodes([1, 3]), ..with_hosts(&[&[1]]) }));
    for (since_ms, expected) in [(55_000, false), (45_000, true)] {
        let mut seen = with_hosts(&[&[1]]);
        let paths = seen.state.paths.get_or_default(VOLUME).hosts.get_mut("h0").expect("host exists");
        paths.insert(NodeId(id(2)), HostPath { state: PathState::Disconnected, since_ms, origin: None });
        assert_eq!(is_reported(&seen), expected);
    }
}

#[test]
fn one_blocked_portal_of_three_is_reported() {
    let mut seen = with_hosts(&[&[1, 3]]);
    let replicas = &mut volume(&mut seen).segments.get_mut(0).expect("segment exists").replicas;
    let third =
        Replica { pool: PoolId(id(3)), in_sync: Some(Instance(id(3))), ..replicas[&ReplicaId(id(11))] };
    replicas.insert(ReplicaId(id(13)), third);
    volume(&mut seen).spec.replica_count = 3;
    expect(&seen, VolumeHealth::Healthy, &["no path to node n2 at 10.0.0.2:4420, so a second failover"]);
}

#[test]
fn maintenance_waits_for_no_switchover_of_a_pinned_volume() {
    let node = NodeId(id(1));
    let mut seen = healthy();
    seen.state.nodes.get_mut(&node).expect("node exists").maintenance = Some(String::new());
    let waiting = seen.plan_maintenance(node, String::new()).expect_err("the node is still the primary");
    assert_eq!(waiting, ["the switchover is not complete for volume v1"]);

    let pinned = volume(&mut seen);
    pinned.spec.node = Some("n1".to_owned());
    pinned.spec.replica_count = 1;
    pinned.segments.get_mut(0).expect("segment exists").replicas.remove(&ReplicaId(id(12)));
    assert_eq!(seen.plan_maintenance(node, String::new()), Ok(None));
}
