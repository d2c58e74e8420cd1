//! Runs the outboxes of several nodes, second by second, against one state and one receiver.

use std::collections::BTreeMap;

use super::*;
use crate::Command;
use crate::credentials::Secret;
use crate::fixture::{self, apply_ok, id};
use crate::health::{IncidentId, Kind};
use crate::notifications::{Channel, ReceiverSecret, ReceiverSettings, check_health};
use crate::recovery::Backup;

use IncidentPhase::{Began, Ended, Worsened};

fn node(number: u128) -> NodeId {
    NodeId(id(number))
}

fn notice(id: u64, phase: IncidentPhase) -> IncidentNotice {
    IncidentNotice {
        id: IncidentId(id),
        phase,
        severity: Severity::Warning,
        is_planned: false,
        kind: String::new(),
        began_ms: 0,
        lasted_s: 0,
        summary: String::new(),
        cause: String::new(),
        impact: String::new(),
        activity: String::new(),
        remedy: String::new(),
    }
}

/// The sender of a message, and the ID and phase of each of its notices.
type Received = (u128, Vec<(u64, IncidentPhase)>);

/// Five nodes, of which the second has sent the test.
struct World {
    state: State,
    /// Those of the running nodes.
    outboxes: BTreeMap<u128, Outbox>,
    /// The nodes that have no leader, and hear only each other. They call that incident 9.
    cut_off: BTreeSet<u128>,
    /// The nodes that cannot reach the receiver.
    failing: BTreeSet<u128>,
    can_commit: bool,
    attempts: usize,
    now_s: u64,
}

impl World {
    fn new() -> Self {
        let outboxes = (1..=5).map(|number| (number, Outbox::new(node(number), "chat".to_owned())));
        let mut world = Self {
            state: fixture::cluster(0),
            outboxes: outboxes.collect(),
            cut_off: BTreeSet::new(),
            failing: BTreeSet::new(),
            can_commit: true,
            attempts: 0,
            now_s: 0,
        };
        world.record(notice(100, Began));
        world.set_receiver();
        world
    }

    fn set_receiver(&mut self) {
        let settings = Box::new(ReceiverSettings {
            channel: Channel::Webhook { origin: "https://chat".to_owned() },
            ca_certificates: None,
            secret: Some(ReceiverSecret::Plain(Secret("https://chat/hush".to_owned()))),
        });
        let command =
            NotificationCommand::Set { name: "chat".to_owned(), settings, sender: node(2), replace: true };
        apply_ok(&mut self.state, Command::Notification(command));
    }

    fn record(&mut self, notice: IncidentNotice) {
        self.state.record_event(EventKind::Incident(Box::new(notice)));
        self.state.revision.advance();
    }

    /// Returns the messages that the receiver accepts in that time.
    fn run(&mut self, seconds: u64) -> Vec<Received> {
        let mut received = Vec::new();
        for _ in 0..seconds {
            self.now_s += 1;
            self.state.now_ms = self.now_s * 1000;
            for number in Vec::from_iter(self.outboxes.keys().copied()) {
                received.extend(self.step(number));
            }
        }
        received
    }

    fn step(&mut self, number: u128) -> Option<Received> {
        let is_cut_off = self.cut_off.contains(&number);
        let same_side = self.outboxes.keys().filter(|other| self.cut_off.contains(other) == is_cut_off);
        let live_nodes = same_side.copied().map(node).collect();
        let outage = is_cut_off.then(|| notice(9, Began));
        let elapsed = Duration::from_secs(self.now_s);
        let now_ms = self.state.now_ms;
        let situation = Situation {
            state: &self.state,
            live_nodes: &live_nodes,
            outage: outage.as_ref(),
            now_ms,
            elapsed,
        };
        let outbox = self.outboxes.get_mut(&number)?;
        match outbox.next_step(situation)? {
            Step::Send(batch) => {
                self.attempts += 1;
                let notices = batch.notices.iter().map(|notice| (notice.id.0, notice.phase)).collect();
                let is_accepted = !self.failing.contains(&number);
                outbox.finish_send(
                    batch,
                    if is_accepted { Ok(()) } else { Err("refused".to_owned()) },
                    elapsed,
                );
                is_accepted.then_some((number, notices))
            }
            Step::Record(command) => {
                if self.can_commit {
                    apply_ok(&mut self.state, Command::Notification(command));
                    outbox.finish_record();
                }
                None
            }
        }
    }

    fn warning(&self) -> Option<String> {
        let live_nodes = BTreeSet::new();
        let view =
            crate::ClusterView { now_ms: self.now_s * 1000, ..fixture::view(&self.state, &live_nodes) };
        let mut found = Vec::new();
        check_health(view, &mut found);
        found.into_iter().find(|found| found.kind == Kind::ReconcileFailing).map(|found| found.cause)
    }
}

#[test]
fn each_new_notice_is_sent_once_by_the_node_that_sent_the_test() {
    let mut world = World::new();
    assert_eq!(world.run(200), []);
    for phase in [Began, Worsened, Ended] {
        world.record(notice(1, phase));
        assert_eq!(world.run(5), [(2, vec![(1, phase)])]);
        assert_eq!(world.run(200), []);
    }
}

#[test]
fn burst_is_batched_and_paced_without_a_loss() {
    let mut world = World::new();
    for id in 0..95 {
        world.record(notice(id, Began));
    }
    let mut received = world.run(30);
    assert_eq!(received.len(), 3);
    received.extend(world.run(300));
    assert_eq!(received.len(), 10);
    assert!(received.into_iter().flat_map(|(_, notices)| notices).map(|(id, _)| id).eq(0..95));
}

#[test]
fn planned_warning_is_sent_only_if_it_has_been_more_than_that() {
    let mut world = World::new();
    let planned = |id, phase| IncidentNotice { is_planned: true, ..notice(id, phase) };
    world.record(planned(1, Began));
    world.record(planned(2, Began));
    world.record(notice(3, Began));
    world.record(IncidentNotice { severity: Severity::Critical, ..planned(2, Worsened) });
    for id in 1..=3 {
        world.record(planned(id, Ended));
    }
    assert_eq!(world.run(200), [(2, vec![(3, Began), (2, Worsened), (2, Ended), (3, Ended)])]);
}

#[test]
fn node_that_reaches_the_receiver_takes_over_and_keeps_the_turn() {
    let mut world = World::new();
    world.failing = [1, 2].into();
    world.record(notice(1, Began));
    assert_eq!(world.run(90), [(3, vec![(1, Began)])]);
    assert_eq!(world.run(200), []);
    assert_eq!(world.warning(), None);
    world.record(notice(1, Ended));
    assert_eq!(world.run(5), [(3, vec![(1, Ended)])]);
}

#[test]
fn message_that_cannot_be_recorded_is_repeated_only_after_its_sender_crashes() {
    let mut world = World::new();
    world.can_commit = false;
    world.record(notice(1, Began));
    assert_eq!(world.run(30), [(2, vec![(1, Began)])]);
    world.outboxes.remove(&2);
    world.can_commit = true;
    assert_eq!(world.run(200), [(1, vec![(1, Began)])]);
}

#[test]
fn failing_receiver_is_reported_and_gets_its_backlog_once_it_is_set_again() {
    let mut world = World::new();
    world.failing = (1..=5).collect();
    world.record(notice(1, Began));
    world.run(100);
    assert_eq!(world.warning(), None);
    world.run(3500);
    assert!(world.warning().is_some_and(|cause| cause.contains("to chat fail") && cause.contains("refused")));
    assert!((30..60).contains(&world.attempts), "{}", world.attempts);
    world.failing.clear();
    world.record(notice(1, Ended));
    world.set_receiver();
    assert_eq!(world.warning(), None);
    assert_eq!(world.run(200), [(2, vec![(1, Began), (1, Ended)])]);
}

#[test]
fn old_notices_are_given_up_but_the_warning_stays() {
    let mut world = World::new();
    world.failing = (1..=5).collect();
    world.record(notice(1, Began));
    world.run(10);
    world.now_s += AGE_MS_MAX / 1000;
    world.failing.clear();
    assert_eq!(world.run(400), []);
    assert!(world.warning().is_some());
    world.record(notice(1, Ended));
    assert_eq!(world.run(5), [(2, vec![(1, Ended)])]);
    assert_eq!(world.warning(), None);
}

#[test]
fn election_sends_nothing() {
    let mut world = World::new();
    for _ in 0..5 {
        world.cut_off = (1..=5).collect();
        assert_eq!(world.run(15), []);
        world.cut_off.clear();
        assert_eq!(world.run(1), []);
    }
}

#[test]
fn lost_quorum_is_announced_by_a_survivor_and_ended_by_the_log() {
    let mut world = World::new();
    world.outboxes.retain(|number, _| *number > 3);
    world.cut_off = [4, 5].into();
    assert_eq!(world.run(25), [(4, vec![(9, Began)])]);
    assert_eq!(world.run(200), []);
    world.cut_off.clear();
    assert_eq!(world.run(5), []);
    world.record(notice(9, Ended));
    assert_eq!(world.run(200), [(4, vec![(9, Ended)])]);
}

#[test]
fn long_outage_is_announced_by_at_most_three_nodes_even_if_the_first_fails() {
    let mut world = World::new();
    world.cut_off = (1..=5).collect();
    world.failing = [2].into();
    assert_eq!(world.run(3600), [(1, vec![(9, Began)]), (3, vec![(9, Began)])]);
}

#[test]
fn node_that_was_cut_off_sends_the_end_unless_the_log_will() {
    let planned = IncidentNotice { is_planned: true, ..notice(9, Began) };
    for (recorded, sends_end) in
        [(None, true), (Some(notice(9, Ended)), true), (Some(planned), true), (Some(notice(9, Began)), false)]
    {
        let mut world = World::new();
        if let Some(recorded) = recorded {
            world.record(recorded);
        }
        world.run(10);
        world.cut_off = [5].into();
        assert_eq!(world.run(25), [(5, vec![(9, Began)])]);
        // A brief contact with the leader does not make it a second outage.
        world.cut_off.clear();
        assert_eq!(world.run(5), []);
        if sends_end {
            world.cut_off = [5].into();
            assert_eq!(world.run(100), []);
            world.cut_off.clear();
        }
        assert_eq!(world.run(200), Vec::from_iter(sends_end.then(|| (5, vec![(9, Ended)]))));
    }
}

#[test]
fn backup_has_no_secret_and_its_restore_reports_that() {
    let mut world = World::new();
    world.run(200);
    let bytes = Backup { incarnation: 1, state: world.state.clone() }.encode().expect("encode backup");
    assert!(!String::from_utf8_lossy(&bytes).contains("hush"));
    world.state = Backup::decode(&bytes).expect("decode backup").state;
    assert!(world.warning().is_some_and(|cause| cause.contains("lost in a restore")));
}
