//! A small cluster state for unit tests.

use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

use crate::gray_failure::Faults;
use crate::ids::{DeviceId, Instance, MemberId, NodeId, PoolId, ReplicaId, SegmentId, VolumeId};
use crate::nodes::{NodeCommand, SchedulingState};
use crate::policies::{Policy, PolicyCommand, PolicyScope, Retention, Timing};
use crate::replicas::{Removal, RemovedPart, ReplicaCommand};
use crate::report::{DeviceReport, NodeReport, Reports};
use crate::snapshots::Proposer;
use crate::volumes::{
    CreateVolume, IndependentSource, NewVolume, Placement, Source, SpecPatch, VolumeCommand, VolumeSource,
    VolumeSpec,
};
use crate::{ClusterView, Command, Entry, State, apply};

pub(crate) const SEGMENT_BYTES: u64 = 64 << 20;

/// The record of a node that has just dropped out for the third time.
pub(crate) const FLAPPING: Faults =
    Faults { dropouts: 3, crashes: 0, slowdowns: 0, stable_s: 0, probation_s: 600 };

pub(crate) fn id(number: u128) -> Uuid {
    Uuid::from_u128(number)
}

pub(crate) fn start(state: &mut State, node: u128, instance: u128) {
    apply_ok(
        state,
        Command::Node(NodeCommand::Register {
            node: NodeId(id(node)),
            name: format!("n{node}"),
            instance: Instance(id(instance)),
            member: MemberId(u64::try_from(node).expect("node number fits in u64")),
            addresses: Vec::new(),
            topology: BTreeMap::new(),
        }),
    );
}

pub(crate) fn apply_ok(state: &mut State, command: Command) {
    apply(state, &Entry { now_ms: 0, request: None, command }).expect("apply command");
}

/// Returns the commands with which the primaries would confirm all requested removals.
pub(crate) fn confirmations(state: &State) -> Vec<Command> {
    let mut commands = Vec::new();
    for (&volume, record) in &state.volumes {
        let Some(primary) = record.primary else { continue };
        let proposer = Proposer { volume, primary, epoch: record.primary_epoch };
        for removal in record.unverified_removals(volume) {
            commands.push(Command::Replica(ReplicaCommand::ConfirmRemovals {
                proposer,
                removals: vec![removal],
            }));
        }
    }
    commands
}

/// Applies a command that must succeed, and confirms the removals that it requests.
pub(crate) fn apply_confirmed(state: &mut State, command: Command) {
    apply_ok(state, command);
    for command in confirmations(state) {
        // A removal can end the primary's epoch, and with it the later confirmations.
        _ = apply(state, &Entry { now_ms: 0, request: None, command });
    }
}

/// Records the proof that a command needs in order to destroy `part` of a replica.
pub(crate) fn assume_verified(state: &mut State, id: SegmentId, replica: ReplicaId, part: RemovedPart) {
    let segment =
        state.volumes.get_mut(&id.volume).and_then(|volume| volume.segments.get_mut(id.index as usize));
    let segment = segment.expect("segment exists");
    segment.removals.push(Removal { replica, part, verified_at: Some(segment.membership_epoch) });
}

/// Builds three nodes with one pool each, and volumes with replicas on the first two.
pub(crate) fn cluster(volumes: u128) -> State {
    let mut state = State::new(Uuid::nil());
    for node in 1..=3 {
        start(&mut state, node, node);
        add_pool(&mut state, node, node);
    }
    for volume in 1..=volumes {
        let placement =
            |pool: u128| Placement { replica: ReplicaId(id(volume * 10 + pool)), pool: PoolId(id(pool)) };
        let create = Command::Volume(VolumeCommand::Create(Box::new(CreateVolume {
            volume: VolumeId(id(volume)),
            name: format!("v{volume}"),
            bytes: SEGMENT_BYTES,
            padding_bytes: 0,
            spec: VolumeSpec::default(),
            hosts: BTreeSet::new(),
            source: VolumeSource::Independent(IndependentSource::empty(SEGMENT_BYTES, 1)),
            segments: vec![vec![placement(1), placement(2)]],
        })));
        apply_ok(&mut state, create);
    }
    state
}

pub(crate) fn new_volume(number: u128, bytes: u64) -> NewVolume {
    NewVolume {
        spec: SpecPatch::default(),
        is_encrypted: None,
        name: format!("v{number}"),
        bytes: Some(bytes),
        padding_bytes: 0,
        segment_bytes: SEGMENT_BYTES,
        shards: 1,
        hosts: BTreeSet::new(),
        source: Source::Empty,
    }
}

pub(crate) fn nodes<const N: usize>(numbers: [u128; N]) -> BTreeSet<NodeId> {
    numbers.map(|node| NodeId(id(node))).into()
}

pub(crate) fn set_scheduling(state: &mut State, node: u128, scheduling: SchedulingState) {
    apply_ok(state, Command::Node(NodeCommand::SetScheduling { node: NodeId(id(node)), scheduling }));
}

/// Gives a pool a device, and returns a report of its usage.
pub(crate) fn report_usage(state: &mut State, pool: u128, used_bytes: u64) -> Reports {
    let device = DeviceId(id(pool));
    let pool = PoolId(id(pool));
    let node = state.pools[&pool].node;
    let capacity_bytes = state.pools[&pool].capacity_bytes;
    apply_ok(
        state,
        Command::Node(NodeCommand::SetDevice {
            device,
            pool,
            path: String::new(),
            is_missing: false,
            is_read_only: false,
            is_volatile: false,
            capacity_bytes,
        }),
    );
    let mut report = NodeReport::default();
    let mut reports = Reports::default();
    report.summary.instance = Some(state.nodes[&node].instance);
    report.summary.devices.insert(device, DeviceReport { used_bytes, ..DeviceReport::default() });
    reports.insert(node, report);
    reports
}

pub(crate) fn add_pool(state: &mut State, pool: u128, node: u128) {
    let name = format!("p{pool}");
    let class = "nvme".to_owned();
    let capacity_bytes = 100 * SEGMENT_BYTES;
    let pool = PoolId(id(pool));
    let node = NodeId(id(node));
    apply_ok(
        state,
        Command::Node(NodeCommand::SetPool { pool, node, name, class, capacity_bytes, is_volatile: false }),
    );
}

pub(crate) fn view<'a>(state: &'a State, live_nodes: &'a BTreeSet<NodeId>) -> ClusterView<'a> {
    ClusterView { state, live_nodes, reports: Reports::NONE, now_ms: 0 }
}

/// Returns a policy of one volume that runs at the start of each minute, and keeps one snapshot or backup.
pub(crate) fn minutely_policy(name: &str, target: Option<&str>) -> Policy {
    Policy {
        name: name.to_owned(),
        project: None,
        scope: PolicyScope::Own,
        target: target.map(str::to_owned),
        timing: Timing::Interval(60),
        time_zone: "UTC".to_owned(),
        window_s: 0,
        retention: Retention { last: 1, ..Retention::default() },
        group_by: None,
        updated_ms: 0,
    }
}

/// Returns the command that gives a volume a policy of its own.
pub(crate) fn set_own_policy(volume: VolumeId, policy: Policy) -> Command {
    Command::Policy(Box::new(PolicyCommand::Set { policy, volume: Some(volume) }))
}
