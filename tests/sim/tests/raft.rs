//! Situations in a Raft group that the `raft` scenario rarely produces.

use std::collections::BTreeMap;

use ashlar_cluster_sim::RaftDatabase;
use ashlar_control::cluster::{ClusterCommand, ControlMember};
use ashlar_control::ids::{DiskId, Instance, MemberId, NodeId, StartToken};
use ashlar_control::leader::Reconcilers;
use ashlar_control::nodes::NodeCommand;
use ashlar_control::raft::{
    Completion, CopyError, Envelope, Identity, Member, MemberChange, MessageError, Role, Settings, Ticket,
    VerifiedCopy, bootstrap,
};
use ashlar_control::{Command, Entry};
use ashlar_sim::Random;
use uuid::Uuid;

fn identity(id: u64, disk: u128) -> Identity {
    let disk = DiskId(Uuid::from_u128(disk));
    Identity { cluster: Uuid::from_u128(1), incarnation: 1, id: MemberId(id), disk }
}

/// Three members whose message delivery is controlled by the test.
struct Fixture {
    members: BTreeMap<MemberId, Member<RaftDatabase>>,
    disks: BTreeMap<MemberId, RaftDatabase>,
}

impl Fixture {
    fn new() -> Self {
        let initial_member = |id: u64| {
            let disk = identity(id, id.into()).disk;
            (MemberId(id), ControlMember::new(disk, format!("m{id}:1")))
        };
        let initial_members = (1..=3).map(initial_member).collect();
        let mut fixture = Self { members: BTreeMap::new(), disks: BTreeMap::new() };
        for id in 1..=3 {
            let mut disk = RaftDatabase::default();
            bootstrap(&mut disk, identity(id, id.into()), &initial_members).expect("bootstrap cluster");
            fixture.disks.insert(MemberId(id), disk);
            fixture.start(id);
        }
        fixture
    }

    fn start(&mut self, id: u64) {
        let disk = self.disks[&MemberId(id)].clone();
        // A small log limit forces lagging members to use a snapshot.
        let settings = Settings { log_bytes_max: 2_000, chunk_bytes: 1_000, ..Settings::default() };
        let member = Member::start(identity(id, id.into()), disk, settings);
        self.members.insert(MemberId(id), member.expect("start member"));
    }

    fn member(&mut self, id: u64) -> &mut Member<RaftDatabase> {
        self.members.get_mut(&MemberId(id)).expect("member exists")
    }

    /// Processes a member's pending work and returns its messages and completions.
    fn process(&mut self, id: u64) -> (Vec<Envelope>, Vec<(Ticket, Completion)>) {
        let Ok(output) = self.member(id).process() else {
            // The power has failed.
            self.disks[&MemberId(id)].lose_power(&mut Random::new(1));
            self.start(id);
            return (Vec::new(), Vec::new());
        };
        (output.messages.into_iter().map(|message| message.envelope).collect(), output.completions)
    }

    /// Processes a member's pending work and returns its messages.
    fn outgoing(&mut self, id: u64) -> Vec<Envelope> {
        let (messages, _) = self.process(id);
        messages
    }

    fn tick(&mut self, ids: &[u64]) {
        for &id in ids {
            self.member(id).tick();
        }
    }

    /// Delivers messages among the given members until none is left.
    fn exchange(&mut self, among: &[u64]) {
        loop {
            let mut sent: Vec<Envelope> = among.iter().flat_map(|id| self.outgoing(*id)).collect();
            sent.retain(|envelope| among.contains(&envelope.to.0));
            if sent.is_empty() {
                return;
            }
            for envelope in sent {
                _ = self.member(envelope.to.0).receive(envelope);
            }
        }
    }

    /// Ticks the given members until member `id` is the leader.
    fn elect(&mut self, id: u64, among: &[u64]) {
        for _ in 0..200 {
            // Tick all members: they do not vote until the old leader has timed out.
            self.tick(among);
            self.exchange(among);
            if self.member(id).status().role == Role::Leader {
                return;
            }
            let leader =
                among.iter().copied().find(|other| self.member(*other).status().role == Role::Leader);
            if let Some(leader) = leader {
                self.member(leader).transfer_leadership(MemberId(id));
                self.exchange(among);
            }
        }
        panic!("member {id} did not become leader");
    }
}

#[test]
fn leader_removed_by_predecessor_steps_down() {
    let mut fixture = Fixture::new();
    fixture.elect(1, &[1, 2, 3]);
    let removal = MemberChange::Remove([MemberId(2)].into());
    fixture.member(1).change_members(&removal).expect("propose membership change");
    // All followers receive the entry, but member 1 is cut off before it gets their responses.
    for envelope in fixture.outgoing(1) {
        fixture.member(envelope.to.0).receive(envelope).expect("deliver message");
    }
    fixture.process(2);
    fixture.process(3);
    // Member 2 is elected and applies its own removal when its first entry commits, with more entries pending.
    let command = Command::Node(NodeCommand::Remove { node: NodeId(Uuid::nil()) });
    let entry = Entry { now_ms: 0, request: None, command };
    let mut is_elected = false;
    for _ in 0..60 {
        fixture.member(2).tick();
        fixture.member(3).tick();
        for _ in 0..4 {
            // Reconnect member 1, which is needed for further commits.
            is_elected |= fixture.member(2).propose(&entry).is_ok();
            let connected: &[u64] = if is_elected { &[1, 2, 3] } else { &[2, 3] };
            let sent: Vec<Envelope> = connected.iter().flat_map(|id| fixture.outgoing(*id)).collect();
            for envelope in sent.into_iter().filter(|envelope| connected.contains(&envelope.to.0)) {
                _ = fixture.member(envelope.to.0).receive(envelope);
            }
        }
    }
    assert!(is_elected);
    assert!(!fixture.member(2).state().members.contains_key(&MemberId(2)));
    assert_eq!(fixture.member(2).status().role, Role::Follower);
}

/// CONTROL C1. Member 3 is down, and member 2 stalls for slightly longer than the failure timeout.
#[test]
fn leader_without_a_quorum_marks_no_node_down() {
    let timeout_ticks = Settings::default().election_ticks;
    let node = |id: u64| NodeId(Uuid::from_u128(id.into()));
    let mut leaders_without_quorum = 0;
    // Whether the leader steps down during the stall depends on the phase of its quorum check.
    for phase in 0..timeout_ticks {
        let mut fixture = Fixture::new();
        let mut reconcilers = Reconcilers::new(None, 1);
        fixture.elect(1, &[1, 2, 3]);
        for id in 1..=3 {
            let command = Command::Node(NodeCommand::Register {
                member: MemberId(id),
                node: node(id),
                name: format!("n{id}"),
                instance: Instance(Uuid::nil()),
                addresses: Vec::new(),
                topology: BTreeMap::new(),
            });
            fixture.member(1).propose(&Entry { now_ms: 0, request: None, command }).expect("propose command");
        }
        let run = |fixture: &mut Fixture, among: &[u64], ticks| {
            for _ in 0..ticks {
                fixture.tick(among);
                fixture.exchange(among);
            }
        };
        run(&mut fixture, &[1, 2], 2 * timeout_ticks + phase);
        run(&mut fixture, &[1], timeout_ticks);
        leaders_without_quorum += usize::from(fixture.member(1).status().role == Role::Leader);
        reconcilers.tick(fixture.member(1), 0);
        run(&mut fixture, &[1, 2], 4 * timeout_ticks);
        assert!(!fixture.member(1).state().is_down(node(2)), "phase {phase}");
    }
    assert!(leaders_without_quorum > 0);
}

/// CONTROL C7. Otherwise, a new member with an outdated registered address would never look for a leader that has
/// moved.
#[test]
fn member_without_state_notices_a_silent_leader() {
    let mut fixture = Fixture::new();
    fixture.elect(1, &[1, 2, 3]);
    let new = ControlMember::new(identity(4, 4).disk, "m4:1".to_owned());
    fixture.member(1).change_members(&MemberChange::Add(vec![new])).expect("propose membership change");
    fixture.exchange(&[1, 2, 3]);
    fixture.disks.insert(MemberId(4), RaftDatabase::default());
    fixture.start(4);
    while fixture.member(4).status().leader.is_none() {
        fixture.member(1).tick();
        for envelope in fixture.outgoing(1).into_iter().filter(|envelope| envelope.to == MemberId(4)) {
            fixture.member(4).receive(envelope).expect("deliver message");
        }
    }
    assert!(fixture.member(4).state().members.is_empty() && !fixture.member(4).is_missing_peers());
    for _ in 0..5 * Settings::default().election_ticks {
        fixture.member(4).tick();
        fixture.process(4);
    }
    assert!(fixture.member(4).is_missing_peers());
}

/// CONTROL C8.
#[test]
fn diverged_member_is_detected() {
    let mut fixture = Fixture::new();
    fixture.elect(1, &[1, 2, 3]);
    let register = |fixture: &mut Fixture, number: u128| {
        let entry = Entry {
            now_ms: 0,
            request: None,
            command: Command::Node(NodeCommand::Register {
                member: MemberId(1),
                node: NodeId(Uuid::from_u128(number)),
                name: format!("node-{number}"),
                instance: Instance(Uuid::nil()),
                addresses: Vec::new(),
                topology: BTreeMap::new(),
            }),
        };
        fixture.member(1).propose(&entry).expect("member is the leader");
        fixture.exchange(&[1, 2, 3]);
        fixture.tick(&[1, 2, 3]);
        fixture.exchange(&[1, 2, 3]);
        let followers = fixture.member(1).followers();
        followers
            .into_iter()
            .filter(|(_, follower)| follower.diverged)
            .map(|(id, _)| id.0)
            .collect::<Vec<_>>()
    };
    assert_eq!(register(&mut fixture, 1), [0; 0]);
    fixture.disks[&MemberId(3)].corrupt("node-1", "node-7");
    fixture.start(3);
    assert_eq!(register(&mut fixture, 2), [3]);
}

#[test]
fn member_with_wiped_disk_is_rejected() {
    let mut fixture = Fixture::new();
    fixture.elect(1, &[1, 2, 3]);
    // Start member 3 on a blank disk, without its votes and log.
    let blank = Member::start(identity(3, 99), RaftDatabase::default(), Settings::default());
    fixture.members.insert(MemberId(3), blank.expect("start member on blank disk"));
    fixture.member(1).tick();
    let mut sent = Vec::new();
    for _ in 0..4 {
        fixture.member(1).tick();
        for envelope in fixture.outgoing(1).into_iter().filter(|envelope| envelope.to.0 == 3) {
            // A blank member knows no peers yet and accepts any sender.
            let _ = fixture.member(3).receive(envelope);
        }
        sent.extend(fixture.outgoing(3));
    }
    for envelope in sent {
        assert_eq!(fixture.member(1).receive(envelope), Err(MessageError::DiskMismatch(MemberId(3))));
    }
    // With its old identity but no log, the member detects the loss itself.
    let wiped = Member::start(identity(3, 3), RaftDatabase::default(), Settings::default());
    fixture.members.insert(MemberId(3), wiped.expect("start member on blank disk"));
    let mut detected = false;
    for _ in 0..4 {
        fixture.member(1).tick();
        for envelope in fixture.outgoing(1).into_iter().filter(|envelope| envelope.to.0 == 3) {
            detected |= matches!(fixture.member(3).receive(envelope), Err(MessageError::LogRegressed { .. }));
        }
    }
    assert!(detected);
}

/// CONTROL C84. Member 3 loses an entry that only it and the leader have.
#[test]
fn repaired_member_does_not_help_to_overwrite_an_entry_that_it_had_acknowledged() {
    let mut fixture = Fixture::new();
    fixture.elect(1, &[1, 2, 3]);
    let propose = |fixture: &mut Fixture, command| {
        let entry = Entry { now_ms: 0, request: None, command: Command::Cluster(command) };
        fixture.member(1).propose(&entry).expect("member is the leader");
    };
    propose(
        &mut fixture,
        ClusterCommand::AddToken { hash: "acknowledged".to_owned(), expires_at_ms: 1, creator: None },
    );
    fixture.exchange(&[1, 3]);
    let lost = identity(3, 3);
    let token = StartToken(Uuid::from_u128(7));
    let copy_from = |fixture: &mut Fixture, id| {
        let rows = fixture.member(id).copy_state().chunks().expect("serialize state").concat();
        VerifiedCopy::new(lost, token, rows)
    };
    let set_address = ClusterCommand::SetAddress {
        member: lost.id,
        disk: lost.disk,
        address: "m3:1".to_owned(),
        fallback_addresses: Vec::new(),
        previous: None,
        token,
    };
    propose(&mut fixture, set_address);
    fixture.exchange(&[1]);
    for id in [1, 2] {
        assert!(matches!(copy_from(&mut fixture, id), Err(CopyError::Outdated)), "member {id}");
    }

    for _ in 0..4 {
        fixture.tick(&[1]);
        fixture.exchange(&[1, 2]);
    }
    let mut disk = RaftDatabase::default();
    copy_from(&mut fixture, 2).expect("the token is committed").write(&mut disk).expect("write copy");
    fixture.disks.insert(lost.id, disk);
    fixture.start(3);
    fixture.elect(3, &[2, 3]);
    assert!(fixture.member(3).state().tokens.contains_key("acknowledged"));
}

#[test]
fn new_leader_immediately_reports_failed_leader_unreachable() {
    let mut fixture = Fixture::new();
    fixture.elect(1, &[1, 2, 3]);
    let reachable = |fixture: &mut Fixture, id| {
        let followers = fixture.member(id).followers();
        [1, 2, 3].map(|id| followers.get(&MemberId(id)).is_some_and(|follower| follower.is_reachable))
    };
    fixture.elect(2, &[2, 3]);
    assert_eq!(reachable(&mut fixture, 2), [false, false, true]);
    fixture.elect(2, &[1, 2, 3]);
    fixture.elect(3, &[1, 2, 3]);
    assert_eq!(
        reachable(&mut fixture, 3),
        [true, true, false],
        "the previous leader stays reachable after a transfer"
    );
}

/// CONTROL C1.
#[test]
fn members_that_cannot_read_their_sockets_suspect_no_peer() {
    let mut fixture = Fixture::new();
    fixture.elect(1, &[1, 2, 3]);
    let timeout_ticks = Settings::default().election_ticks;
    let reachable = |fixture: &mut Fixture| {
        Vec::from_iter(fixture.member(1).followers().into_values().map(|follower| follower.is_reachable))
    };
    for _ in 0..2 * timeout_ticks {
        fixture.tick(&[1, 2]);
        fixture.exchange(&[1, 2]);
    }
    for _ in 0..10 * timeout_ticks {
        for id in [1, 2] {
            fixture.member(id).report_transport_lag();
            assert_eq!(reachable(&mut fixture), [true, false]);
            fixture.tick(&[id]);
            fixture.process(id);
        }
    }
    assert_eq!(fixture.member(2).status().leader, Some(MemberId(1)));
}

#[test]
fn one_way_partition_counts_as_unreachable() {
    let mut fixture = Fixture::new();
    fixture.elect(1, &[1, 2, 3]);
    let reachable = |fixture: &mut Fixture| {
        let followers = fixture.member(1).followers();
        [2, 3].map(|id| followers.get(&MemberId(id)).is_some_and(|follower| follower.is_reachable))
    };
    assert_eq!(reachable(&mut fixture), [true, true]);
    // Member 3 receives nothing, but its vote requests are delivered.
    for _ in 0..100 {
        fixture.tick(&[1, 2, 3]);
        for _ in 0..4 {
            let sent: Vec<Envelope> = (1..=3).flat_map(|id| fixture.outgoing(id)).collect();
            for envelope in sent.into_iter().filter(|envelope| envelope.to.0 != 3) {
                fixture.member(envelope.to.0).receive(envelope).expect("deliver message");
            }
        }
    }
    assert_eq!(reachable(&mut fixture), [true, false]);
}

#[test]
fn member_ids_are_never_reused() {
    let mut fixture = Fixture::new();
    fixture.elect(1, &[1, 2, 3]);
    let removal = MemberChange::Remove([MemberId(3)].into());
    fixture.member(1).change_members(&removal).expect("propose membership change");
    fixture.exchange(&[1, 2]);
    let disk = DiskId(Uuid::from_u128(4));
    let newcomer = MemberChange::Add(vec![ControlMember::new(disk, "m4:1".to_owned())]);
    let ticket = fixture.member(1).change_members(&newcomer).expect("propose membership change");
    let mut completions = Vec::new();
    for _ in 0..4 {
        for from in [1, 2] {
            let (sent, completed) = fixture.process(from);
            completions.extend(completed);
            for envelope in sent.into_iter().filter(|envelope| envelope.to.0 < 3) {
                fixture.member(envelope.to.0).receive(envelope).expect("deliver message");
            }
        }
    }
    assert_eq!(completions, [(ticket, Completion::MembersChanged(vec![MemberId(4)]))]);
}

#[test]
fn a_snapshot_survives_a_power_loss_at_every_write() {
    for (writes, last_write_lands) in (0..8).flat_map(|writes| [(writes, false), (writes, true)]) {
        let mut fixture = Fixture::new();
        fixture.elect(1, &[1, 2, 3]);
        for number in 0..40 {
            let command = Command::Node(NodeCommand::Register {
                member: MemberId(1),
                node: NodeId(Uuid::from_u128(number)),
                name: format!("n{number}"),
                instance: Instance(Uuid::nil()),
                addresses: Vec::new(),
                topology: BTreeMap::new(),
            });
            let entry = Entry { now_ms: 0, request: None, command };
            fixture.member(1).propose(&entry).expect("member is the leader");
            fixture.exchange(&[1, 2]);
        }
        fixture.disks[&MemberId(3)].fail_power_after(writes, last_write_lands);
        for _ in 0..100 {
            fixture.tick(&[1, 2, 3]);
            fixture.exchange(&[1, 2, 3]);
        }
        let expected = fixture.member(1).state().clone();
        assert_eq!(
            fixture.member(3).state(),
            &expected,
            "power lost at write {writes}, done: {last_write_lands}"
        );
    }
}

#[test]
fn sole_voter_leads_and_answers_earlier_reads_after_one_tick() {
    let identity = identity(1, 1);
    let mut disk = RaftDatabase::default();
    let members = [(identity.id, ControlMember::new(identity.disk, "m1:1".to_owned()))].into();
    bootstrap(&mut disk, identity, &members).expect("bootstrap cluster");
    let mut member = Member::start(identity, disk, Settings::default()).expect("start member");
    let read = member.read();
    assert_eq!(member.process().expect("process read").completions, []);
    member.tick();
    assert_eq!(member.process().expect("process tick").completions, [(read, Completion::ReadReady)]);
    assert_eq!(member.status().role, Role::Leader);
}

#[test]
fn simulated_database_satisfies_storage_contract() {
    crate::contract::check(|| {
        let database = RaftDatabase::default();
        let mut random = Random::new(1);
        move || {
            database.lose_power(&mut random);
            database.clone()
        }
    });
}
