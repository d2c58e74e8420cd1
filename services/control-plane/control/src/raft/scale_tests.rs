//! Simulates a large cluster through the loss of a zone.
//!
//! Every node has a real member, with the real reconcilers. Messages arrive within the tick, and primaries finish each
//! step within a second. Assertions are about simulated time and counts. CPU times are only printed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use ashlar_io::PrimaryEpoch;

use super::fake_storage::FakeStorage;
use super::{Identity, Member, Role, Settings, TICK, bootstrap_from_state};
use crate::cluster::ControlMember;
use crate::fixture::{SEGMENT_BYTES, apply_ok, id, start};
use crate::health::Observation;
use crate::ids::{
    DiskId, Instance, Layer, MemberId, NodeId, PoolId, ReplicaId, SegmentId, SnapshotId, VolumeId,
};
use crate::leader::Reconcilers;
use crate::nodes::NodeCommand;
use crate::replicas::{InSyncChange, PrimaryChange, ReplicaCommand};
use crate::report::NodeReport;
use crate::snapshots::{self, Proposer, SealStage, SnapshotCommand};
use crate::state::PrimaryChangeCause;
use crate::volumes::{
    CreateVolume, FailureDomain, IndependentSource, Placement, Primary, Volume, VolumeCommand, VolumeSource,
    VolumeSpec,
};
use crate::{Command, Entry, State};

const ZONES: u128 = 5;
const SNAPSHOTS_PER_VOLUME: u128 = 10;
const TICKS_PER_SECOND: u32 = 10;
const REBUILD_AFTER: Duration = Duration::from_secs(10);

/// A node's member, instance and pool have its number too.
fn zone(node: u128) -> u128 {
    node % ZONES
}

fn add_nodes(count: u128) -> State {
    let mut state = State::new(id(0));
    for number in 1..=count {
        start(&mut state, number, number);
        let node = NodeId(id(number));
        let pool = PoolId(id(number));
        let member = MemberId(number as u64);
        state.nodes.get_mut(&node).expect("node exists").topology =
            [("zone".to_owned(), zone(number).to_string())].into();
        state.members.insert(member, ControlMember::new(DiskId(id(number)), String::new()));
        state.last_member = member;
        let name = "p".to_owned();
        let class = "nvme".to_owned();
        let capacity_bytes = 2_000 * SEGMENT_BYTES;
        apply_ok(
            &mut state,
            Command::Node(NodeCommand::SetPool {
                pool,
                node,
                name,
                class,
                capacity_bytes,
                is_volatile: false,
            }),
        );
    }
    state
}

/// Creates a mirrored volume with snapshots, and takes it out of the state.
fn new_volume(state: &mut State, number: u128) -> (VolumeId, Volume) {
    let volume = VolumeId(id(number));
    let nodes = state.nodes.len() as u128;
    let first = number % nodes + 1;
    let zones_apart = 1 + number / nodes % (ZONES - 1);
    let second = (number + zones_apart) % nodes + 1;
    let placement =
        |node: u128| Placement { replica: ReplicaId(id(number << 8 | node)), pool: PoolId(id(node)) };
    let create = Command::Volume(VolumeCommand::Create(Box::new(CreateVolume {
        volume,
        name: format!("v{number}"),
        bytes: SEGMENT_BYTES,
        padding_bytes: 0,
        spec: VolumeSpec { domain: FailureDomain::Topology("zone".to_owned()), ..VolumeSpec::default() },
        hosts: BTreeSet::new(),
        source: VolumeSource::Independent(IndependentSource::empty(SEGMENT_BYTES, 1)),
        segments: vec![vec![placement(first), placement(second)]],
    })));
    apply_ok(state, create);
    let primary = Primary { node: NodeId(id(first)), instance: Instance(id(first)) };
    let assign = PrimaryChange {
        volume,
        epoch: PrimaryEpoch::ZERO,
        primary: Some(primary),
        cause: PrimaryChangeCause::Requested,
    };
    apply_ok(state, Command::Replica(ReplicaCommand::ChangePrimaries { moves: vec![assign] }));
    for index in 0..SNAPSHOTS_PER_VOLUME {
        let snapshot = SnapshotId(id(number << 8 | index));
        let layer: Layer = state.volumes[&volume].history.head;
        let name = format!("s{number}-{index}");
        let proposer = Proposer { volume, primary, epoch: PrimaryEpoch(1) };
        let create = SnapshotCommand::Create { snapshot, name, volumes: [volume].into(), policy: None };
        let seal =
            SnapshotCommand::Seal { proposer, layer, segments: BTreeMap::new(), stage: SealStage::Persisted };
        for change in [create, seal] {
            apply_ok(state, Command::Snapshot(change));
        }
    }
    let record = state.volumes.remove(&volume).expect("volume exists");
    state.take_changes().expect("serialize rows");
    (volume, record)
}

struct Node {
    member: Member<FakeStorage>,
    reconcilers: Reconcilers,
    report: NodeReport,
}

struct Cluster {
    /// The running nodes.
    nodes: BTreeMap<u128, Node>,
    ticks: u32,
    messages: usize,
    /// The most CPU time that the reconcilers have taken in one tick.
    longest_tick: Duration,
}

impl Cluster {
    fn new(nodes: u128, volumes: u128) -> Self {
        let roster = add_nodes(nodes);
        let mut state = roster.clone();
        for (id, volume) in Vec::from_iter((0..volumes).map(|number| new_volume(&mut state, number))) {
            state.volumes.insert(id, volume);
        }
        state.take_changes().expect("serialize rows");
        state.update_index();
        let start = |number: u128| {
            let disk = DiskId(id(number));
            let mut storage = FakeStorage::default();
            let identity =
                Identity { cluster: state.cluster, incarnation: 1, id: MemberId(number as u64), disk };
            bootstrap_from_state(&mut storage, identity, &roster).expect("bootstrap cluster");
            let mut member = Member::start(identity, storage, Settings::default()).expect("start member");
            // Members share what has not changed, which lets all of them fit in memory.
            member.state = state.clone();
            let mut report = NodeReport::default();
            report.summary.instance = Some(Instance(id(number)));
            (
                number,
                Node { member, reconcilers: Reconcilers::new(Some(REBUILD_AFTER), number as u64), report },
            )
        };
        Self { nodes: (1..=nodes).map(start).collect(), ticks: 0, messages: 0, longest_tick: Duration::ZERO }
    }

    fn leader(&self) -> Option<&Member<FakeStorage>> {
        self.nodes.values().map(|node| &node.member).find(|member| member.status().role == Role::Leader)
    }

    fn now_ms(&self) -> u64 {
        (TICK * self.ticks).as_millis() as u64
    }

    fn tick(&mut self) {
        self.ticks += 1;
        if self.ticks.is_multiple_of(TICKS_PER_SECOND) {
            self.run_primaries();
        }
        let now_ms = self.now_ms();
        for node in self.nodes.values_mut() {
            node.member.tick();
            let started = Instant::now();
            node.reconcilers.tick(&mut node.member, now_ms);
            self.longest_tick = self.longest_tick.max(started.elapsed());
        }
        let mut busy = BTreeSet::from_iter(self.nodes.keys().copied());
        while let Some(number) = busy.pop_last() {
            let node = self.nodes.get_mut(&number).expect("node is running");
            let output = node.member.process().expect("process pending work");
            for (ticket, result) in &output.completions {
                node.reconcilers.on_completion(*ticket, result);
            }
            for envelope in output.messages.into_iter().map(|message| message.envelope) {
                let Some(to) = self.nodes.get_mut(&envelope.to.0.into()) else { continue };
                busy.insert(envelope.to.0.into());
                to.member.receive(envelope).expect("deliver message");
                self.messages += 1;
            }
        }
    }

    /// Reports open volumes, evicts the replicas of stopped nodes and adds new ones.
    fn run_primaries(&mut self) {
        let Some(leader) = self.leader() else { return };
        let state = leader.state().clone();
        let leader = leader.identity().id;
        let now_ms = self.now_ms();
        let running = BTreeSet::from_iter(self.nodes.keys().map(|number| id(*number)));
        let mut batches = BTreeMap::<u128, Vec<_>>::new();
        for (&volume, record) in &state.volumes {
            let Some(primary) = record.primary.map(|primary| primary.node.0.as_u128()) else { continue };
            let Some(node) = self.nodes.get_mut(&primary) else { continue };
            node.report.update_volume(volume, |report| report.open_epoch = Some(record.primary_epoch));
            let mut replicas = record.segments[0].replicas.iter();
            let wrong =
                replicas.find(|(_, replica)| replica.in_sync.is_some() != running.contains(&replica.pool.0));
            let Some((id, replica)) = wrong else { continue };
            batches.entry(primary).or_default().push(InSyncChange {
                segment: SegmentId { volume, index: 0 },
                epoch: record.segments[0].membership_epoch,
                primary_epoch: record.primary_epoch,
                replica: *id,
                joins: replica.in_sync.is_none().then_some(Instance(replica.pool.0)),
                is_incomplete: false,
            });
        }
        for (number, node) in &mut self.nodes {
            node.member.submit_report(NodeId(id(*number)), node.report.clone());
        }
        let leader = &mut self.nodes.get_mut(&leader.0.into()).expect("leader is running").member;
        for (number, changes) in batches {
            let primary = Primary { node: NodeId(id(number)), instance: Instance(id(number)) };
            let command = Command::Replica(ReplicaCommand::ChangeInSyncSets { primary, changes });
            leader.propose(&Entry { now_ms, request: None, command }).expect("propose changes");
        }
    }

    /// Runs until a condition holds on the leader, which must take no more than `seconds`.
    fn run_until(&mut self, what: &str, seconds: u32, condition: impl Fn(&Member<FakeStorage>) -> bool) {
        let first = self.ticks;
        let messages = self.messages;
        let started = Instant::now();
        self.longest_tick = Duration::ZERO;
        while !self.leader().is_some_and(&condition) {
            assert!(self.ticks < first + seconds * TICKS_PER_SECOND, "{what} takes more than {seconds} s");
            self.tick();
        }
        let simulated = TICK * (self.ticks - first);
        let messages = self.messages - messages;
        let longest = self.longest_tick;
        let total = started.elapsed();
        println!("{what}: {simulated:.1?}, {messages} messages; CPU {total:.1?}, longest tick {longest:.0?}");
    }
}

fn survives_loss_of_leaders_zone(nodes: u128, volumes: u128) {
    let mut cluster = Cluster::new(nodes, volumes);
    let zones = |members: BTreeSet<MemberId>| Vec::from_iter(members.iter().map(|id| zone(id.0.into())));
    cluster.run_until("choosing voters", 10, |leader| {
        let zones = zones(leader.voters());
        zones.len() == ZONES as usize && BTreeSet::from_iter(zones).len() == ZONES as usize
    });
    let has_no_condition = |leader: &Member<_>| Observation::new(leader, 0).conditions().is_empty();
    cluster.run_until("reporting", 10, |leader| {
        leader.state().nodes.keys().all(|node| leader.reports().latest(*node).is_some())
            && has_no_condition(leader)
    });
    let lost = zone(cluster.leader().expect("there is a leader").identity().id.0.into());
    cluster.nodes.retain(|number, _| zone(*number) != lost);
    cluster.run_until("failover", 4, |leader| {
        let is_served =
            |volume: &Volume| volume.primary.is_some_and(|primary| zone(primary.node.0.as_u128()) != lost);
        leader.state().volumes.values().all(is_served)
    });
    let term = cluster.leader().map(|leader| leader.status().term);
    cluster.run_until("rebuild", 90, |leader| {
        leader.state().volumes.values().all(|volume| {
            let in_sync = volume.segments[0].replicas.values().filter(|replica| replica.in_sync.is_some());
            let zones = BTreeSet::from_iter(in_sync.map(|replica| zone(replica.pool.0.as_u128())));
            zones.len() == 2 && !zones.contains(&lost)
        })
    });
    cluster.run_until("replacing the voter", 30, |leader| !zones(leader.voters()).contains(&lost));
    let leader = cluster.leader().expect("there is a leader");
    assert_eq!(Some(leader.status().term), term);
    assert_eq!(snapshots::all_snapshots(leader.state()).count() as u128, volumes * SNAPSHOTS_PER_VOLUME);
    assert!(cluster.nodes.values().all(|node| node.member.digest.checksum == leader.digest.checksum));
}

#[test]
fn ten_nodes_survive_the_loss_of_a_zone() {
    survives_loss_of_leaders_zone(10, 100);
}

#[test]
#[ignore = "make test-long: takes half an hour and 5 GiB of memory"]
fn hundred_nodes_with_100_000_snapshots_survive_the_loss_of_a_zone() {
    survives_loss_of_leaders_zone(100, 10_000);
}
