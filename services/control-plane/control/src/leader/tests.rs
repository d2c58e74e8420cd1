//! Tests of the reconcilers on a running single-voter member. Nodes 2 and 3 have no member, so they are down.

use super::*;
use crate::cluster::{ClusterCommand, ControlMember};
use crate::fixture::{add_pool, apply_ok, cluster, id, minutely_policy, nodes, set_own_policy, start};
use crate::ids::{DiskId, MemberId, NodeId, VolumeId};
use crate::nodes::NodeCommand;
use crate::raft::fake_storage::FakeStorage;
use crate::raft::{Identity, Settings, bootstrap_from_state};
use crate::reconcile::{FailureKey, Plan, Reconciler};
use crate::volumes::{Deletion, FailureDomain, SpecPatch, VolumeCommand};
use crate::{ClusterView, State};

fn leader(mut state: State) -> Member<FakeStorage> {
    let identity = Identity { cluster: state.cluster, incarnation: 1, id: MemberId(1), disk: DiskId(id(1)) };
    state.members.insert(identity.id, ControlMember::new(identity.disk, String::new()));
    let mut storage = FakeStorage::default();
    bootstrap_from_state(&mut storage, identity, &state).expect("bootstrap cluster");
    let mut member = Member::start(identity, storage, Settings::default()).expect("start member");
    while member.live_nodes().is_none() {
        member.tick();
        member.process().expect("process pending work");
    }
    member
}

fn run(member: &mut Member<FakeStorage>, reconcilers: &mut Reconcilers, ticks: u32) {
    run_from(member.state().now_ms, member, reconcilers, ticks);
}

/// Runs with a wall clock that begins at `start_ms`.
fn run_from(start_ms: u64, member: &mut Member<FakeStorage>, reconcilers: &mut Reconcilers, ticks: u32) {
    for tick in 0..u64::from(ticks) {
        member.tick();
        reconcilers.tick(member, start_ms + tick * 100);
        for (ticket, completion) in member.process().expect("process pending work").completions {
            reconcilers.on_completion(ticket, &completion);
        }
    }
}

#[test]
fn blocked_rebuild_is_reported_once_and_cleared() {
    let mut state = cluster(1);
    let volume = VolumeId(id(1));
    add_pool(&mut state, 11, 1);
    apply_ok(
        &mut state,
        Command::update_volume(volume, SpecPatch { replica_count: Some(3), ..SpecPatch::default() }),
    );
    let mut member = leader(state);
    let mut reconcilers = Reconcilers::new(None, 1);
    run(&mut member, &mut reconcilers, 30);
    assert!(member.state().volumes[&volume].primary.is_some());
    assert!(member.state().is_down(NodeId(id(2))));
    assert!(member.state().failures.is_empty(), "short failures are not reported");
    run(&mut member, &mut reconcilers, 150);
    let failures = member.state().volume_failures(volume, |_| true);
    assert!(matches!(&failures[..], [text] if text.starts_with("rebuild: cannot place")), "{failures:?}");
    let index = member.last_index();
    run(&mut member, &mut reconcilers, 300);
    assert_eq!(member.last_index(), index, "an unchanged failure commits nothing");
    let command = Command::update_volume(
        volume,
        SpecPatch { domain: Some(FailureDomain::Device), ..SpecPatch::default() },
    );
    member.propose(&Entry { now_ms: 0, request: None, command }).expect("propose command");
    run(&mut member, &mut reconcilers, 30);
    let state = member.state();
    assert_eq!(state.failures.len(), 0);
    assert_eq!(state.volumes[&volume].pools().len(), 3);
    let events = state.events.values().map(|event| event.kind.to_string());
    assert_eq!(events.filter(|text| text.starts_with("task `rebuild` for volume v1")).count(), 2);
}

#[test]
fn events_are_limited_per_kind_and_omit_brief_conditions() {
    let mut state = cluster(1);
    let volume = state.volumes[&VolumeId(id(1))].clone();
    for number in 2..=150 {
        state.volumes.insert(VolumeId(id(number)), volume.clone());
    }
    let mut member = leader(state);
    let mut reconcilers = Reconcilers::new(None, 1);
    run(&mut member, &mut reconcilers, 50);
    assert!(member.state().conditions.is_empty());
    run(&mut member, &mut reconcilers, 150);
    let events = member.state().events.values().map(|event| event.kind.to_string());
    assert_eq!(events.filter(|text| text.starts_with("VolumeStatusUnknown raised")).count(), 100);
}

#[test]
fn rejected_commands_are_retried_with_backoff_and_reported() {
    struct Rejected;

    impl Reconciler for Rejected {
        const TASK: &str = "test";
        const INTERVAL: Duration = Duration::from_secs(1);

        fn plan(&mut self, _: ClusterView<'_>, _: Duration, _: &mut IdGenerator) -> Plan {
            Plan {
                commands: vec![Command::Node(NodeCommand::Remove { node: NodeId(id(9)) })],
                ..Plan::default()
            }
        }
    }

    let mut member = leader(cluster(0));
    let mut runner = Runner::new(Rejected);
    let mut attempts = Vec::new();
    for second in 0..40 {
        runner.tick(&mut member, &nodes([1]), 0, Duration::from_secs(second), &mut IdGenerator::new(0));
        for (ticket, completion) in member.process().expect("process pending work").completions {
            if matches!(completion, Completion::Applied(Err(_))) {
                attempts.push(second);
            }
            runner.on_completion(ticket, &completion);
        }
    }
    assert_eq!(attempts, [0, 2, 6, 14, 24, 34]);
    assert!(member.state().failures.values().any(|error| error.contains("not found")));
}

#[test]
fn agent_failures_are_cleared_by_restart_and_deletion() {
    let mut state = cluster(1);
    let volume = VolumeId(id(1));
    let node = NodeId(id(1));
    for volume in [None, Some(volume)] {
        let key = FailureKey { volume, node: Some(node), task: "task".to_owned() };
        apply_ok(&mut state, Command::SetFailure { key, message: Some("error".to_owned()) });
    }
    assert_eq!(state.volume_failures(volume, |_| true), ["task on node n1: error"]);
    apply_ok(&mut state, Command::Volume(VolumeCommand::Delete { volume, deletion: Deletion::Permanent }));
    assert_eq!(state.failures.len(), 1);
    assert_eq!(state.node_failures(node), ["task: error".to_owned()]);
    start(&mut state, 1, 11);
    assert!(state.failures.is_empty());
}

#[test]
fn policies_and_tokens_recover_from_a_clock_that_was_ahead() {
    let mut state = cluster(1);
    let volume = VolumeId(id(1));
    let year_ms = 365 * 86_400_000;
    let command = set_own_policy(volume, minutely_policy("often", None));
    crate::apply(&mut state, &Entry { now_ms: year_ms, request: None, command }).expect("set policy");
    let command = Command::Cluster(ClusterCommand::AddToken {
        hash: "old".to_owned(),
        expires_at_ms: year_ms + 1,
        creator: None,
    });
    crate::apply(&mut state, &Entry { now_ms: year_ms, request: None, command }).expect("add token");
    let mut member = leader(state);
    run_from(0, &mut member, &mut Reconcilers::new(None, 1), 2);
    let state = member.state();
    assert!(state.now_ms <= 100, "{}", state.now_ms);
    assert!(state.volumes[&volume].policies[0].last_ms <= state.now_ms);
    assert!(state.tokens.is_empty());
    assert_eq!(
        state.events.values().filter(|event| event.kind.to_string().contains("moved back")).count(),
        1
    );
}

#[test]
fn incident_is_recorded_once_when_it_begins_and_once_when_it_ends() {
    let mut member = leader(cluster(0));
    let mut reconcilers = Reconcilers::new(None, 1);
    let events_about_n2 = |member: &Member<FakeStorage>| {
        let events = member.state().events.values().map(|event| event.kind.to_string());
        Vec::from_iter(events.filter(|text| text.starts_with("incident") && text.contains("node n2 is down")))
    };
    run(&mut member, &mut reconcilers, 300);
    assert!(matches!(&events_about_n2(&member)[..], [text] if text.contains("(warning) began")));
    let command = Command::Node(NodeCommand::Remove { node: NodeId(id(2)) });
    member.propose(&Entry { now_ms: 0, request: None, command }).expect("propose command");
    run(&mut member, &mut reconcilers, 300);
    let events = events_about_n2(&member);
    assert!(matches!(&events[..], [_, text] if text.contains("ended")), "{events:?}");
}
