//! The health invariants (CONTROL C16).
//!
//! An *outage* of a volume is an unanswered request on its primary, a series of failed requests, or the absence of an
//! optimized path. After 10 s, every running member must explain it. The check knows which machines, drives and links
//! are faulty: if the volume depends on one, a critical condition of the volume must name a faulty machine or one of
//! its pools or devices. A member that is cut off must say so instead.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::health::{Condition, Kind, Object, Observation, Severity};
use ashlar_control::ids::{DeviceId, MemberId, NodeId, VolumeId};
use ashlar_control::rebalance::SINGLE_NODE;
use ashlar_control::state::State;
use ashlar_control::volumes::{Volume, WriteCache};
use ashlar_io::{Instant, World};

use crate::cluster::{Cluster, Process};
use crate::multipath::{self, VolumePath};
use crate::rpc::now_ms;
use crate::trace::describe;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The age from which outages are checked, and from which a fault must have been detected.
const CHECK_AFTER: Duration = Duration::from_secs(8);

/// How long a checked outage may go unexplained, since reports lag behind a change of its cause.
const GRACE: Duration = Duration::from_secs(2);

/// How long after a fault its machine may still be blamed.
const BLAME_TIME: Duration = Duration::from_secs(20);

/// The process of each node that has one.
type Processes = BTreeMap<NodeId, Rc<Process>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    Down(NodeId),
    Drive(NodeId, DeviceId),
    Link(NodeId, NodeId),
    /// The process is suspended, or its member is stopped or blocked.
    Control(NodeId),
    /// The keyring file lacks keys.
    Keyring(NodeId),
}

impl Fault {
    fn nodes(self) -> [NodeId; 2] {
        match self {
            Self::Down(node) | Self::Drive(node, _) | Self::Control(node) | Self::Keyring(node) => [node; 2],
            Self::Link(from, to) => [from, to],
        }
    }

    /// Returns whether the fault separates a volume from its primary or from an in-sync replica.
    fn affects(self, state: &State, volume: &Volume) -> bool {
        let replicas = volume.segments.iter().flat_map(|segment| segment.replicas.values());
        let pools: BTreeSet<_> =
            replicas.filter(|replica| replica.in_sync.is_some()).map(|replica| replica.pool).collect();
        let is_primary = |node| volume.primary.is_some_and(|primary| primary.node == node);
        let has_replica = |node| pools.iter().any(|pool| state.node_of(*pool) == Some(node));
        match self {
            Self::Down(node) => is_primary(node) || has_replica(node),
            Self::Drive(_, id) => state.devices.get(&id).is_some_and(|device| pools.contains(&device.pool)),
            Self::Link(a, b) => (is_primary(a) && has_replica(b)) || (is_primary(b) && has_replica(a)),
            Self::Control(_) | Self::Keyring(_) => false,
        }
    }
}

/// Returns the current faults. Clears the `has_ticked` flag of each process.
fn active_faults(cluster: &Cluster, state: &State) -> Vec<Fault> {
    let machines = cluster.machines();
    let nodes: BTreeMap<_, _> =
        machines.iter().filter_map(|machine| Some((machine.node(state)?, machine))).collect();
    let mut faults = Vec::new();
    for &node in state.nodes.keys() {
        let Some(machine) = nodes.get(&node) else {
            faults.push(Fault::Down(node));
            continue;
        };
        let Some(process) = machine.process() else {
            faults.push(Fault::Down(node));
            continue;
        };
        if !process.environment.raft.has_ticked.take()
            || cluster.control_blocked.borrow().contains(&machine.index)
        {
            faults.push(Fault::Control(node));
        }
        if cluster.keys.is_missing_on(machine.index) {
            faults.push(Fault::Keyring(node));
        }
        for drive in machine.drives.borrow().iter() {
            if !drive.device.is_healthy() || drive.device.refuses_writes() {
                faults.push(Fault::Drive(node, drive.id));
            }
        }
        for (&peer, to) in &nodes {
            if !cluster.network.is_open(machine.index, to.index) {
                faults.push(Fault::Link(node, peer));
            }
        }
    }
    faults
}

/// Returns the conditions that a process reports, if its member is running.
pub(crate) fn conditions(process: &Process) -> Option<Vec<Condition>> {
    Some(observe(process)?.conditions())
}

/// Returns a process's view of the cluster, if its member is running.
pub(crate) fn observe(process: &Process) -> Option<Observation> {
    Some(Observation::new(&*process.environment.raft.member()?, now_ms(&process.world)))
}

/// Returns a condition that is reported or recorded although the cluster has no fault.
pub(crate) fn false_alarm(cluster: &Cluster) -> Option<String> {
    let processes = cluster.machines().into_iter().filter_map(|machine| machine.process());
    let reported = processes
        .filter_map(|process| conditions(&process))
        .flatten()
        .map(|condition| (condition.key(), condition.cause));
    let state = cluster.state();
    let recorded = state.conditions.keys().map(|key| (key.clone(), "not cleared".to_owned()));
    let mut all = reported.chain(recorded);

    let is_write_through_on_cache = |object: &Object| {
        let Object::Volume(id) = object else { return false };
        let Some(volume) = state.volumes.get(id) else { return false };
        let is_volatile = |pool| state.pools.get(&pool).is_some_and(|pool| pool.is_volatile);
        volume.spec.write_cache == WriteCache::WriteThrough && volume.pools().into_iter().any(is_volatile)
    };
    let is_confined = |object: &Object| {
        let mut failures = state.failures.iter();
        failures.any(|(key, failure)| {
            key.volume.map(Object::Volume).as_ref() == Some(object) && failure.starts_with(SINGLE_NODE)
        })
    };
    let members = state.nodes.values().filter(|node| state.members.contains_key(&node.member));
    let has_two_zones = BTreeSet::from_iter(members.map(|node| &node.topology)).len() == 2;
    let lacks_spare_capacity = state.nodes.keys().any(|node| {
        let (own, others): (Vec<_>, Vec<_>) = state.pools.values().partition(|pool| pool.node == *node);
        let bytes: u64 = own.iter().map(|pool| pool.provisioned_bytes).sum();
        others
            .iter()
            .any(|pool| pool.capacity_bytes > 0 && pool.provisioned_bytes + bytes > pool.capacity_bytes)
    });
    let (key, cause) = all.find(|(key, _)| {
        // Hosts and snapshots may really have filled a pool.
        let is_justified = key.kind == Kind::PoolNearFull.name()
            || (key.kind == Kind::SnapshotIndexLarge.name() && cluster.settings.index_bytes == Some(0))
            || (key.kind == Kind::SpareCapacityLow.name() && lacks_spare_capacity)
            || (key.kind == Kind::QuorumInOneDomain.name() && has_two_zones)
            || (key.kind == Kind::WriteThroughSlow.name() && is_write_through_on_cache(&key.object))
            || (key.kind == Kind::ReconcileFailing.name() && is_confined(&key.object));
        !is_justified
    })?;
    Some(format!("{} on {} in a healthy cluster (C16): {cause}", key.kind, key.object.describe(&state)))
}

/// Replaces the keys of `since` with `present`, and keeps the start time of those that remain.
fn track<K: Ord + Copy>(
    since: &mut BTreeMap<K, Instant>,
    present: impl IntoIterator<Item = K>,
    now: Instant,
) {
    *since = present.into_iter().map(|key| (key, since.get(&key).copied().unwrap_or(now))).collect();
}

/// An outage that a member's conditions do not account for.
struct UnexplainedOutage {
    description: &'static str,
    /// All conditions that the member reports.
    reported: Vec<Condition>,
}

/// What the checks have seen so far. Unless noted otherwise, an `Instant` is the time at which its key appeared.
#[derive(Default)]
struct Monitor {
    faults: BTreeMap<Fault, Instant>,
    /// The last time at which each node was involved in a fault.
    last_faulty: BTreeMap<NodeId, Instant>,
    /// Members that are running. One that was suspended needs time to notice what it has missed.
    running: BTreeMap<NodeId, Instant>,
    /// Volumes that their primary does not export.
    without_path: BTreeMap<VolumeId, Instant>,
    /// Working paths of hosts that cannot reach the primary. Tracked only while all nodes can report them.
    stranded: BTreeMap<VolumePath, Instant>,
    /// The broken links of each host at the last check.
    host_links: Vec<BTreeSet<usize>>,
    /// Outages that a member fails to explain, by the node of that member and the volume.
    unexplained: BTreeMap<(NodeId, VolumeId), Instant>,
}

/// Checks outages until the run ends.
pub(crate) async fn monitor(cluster: Rc<Cluster>) {
    let mut monitor = Monitor::default();
    loop {
        cluster.world.sleep(CHECK_INTERVAL).await;
        monitor.check(&cluster);
    }
}

impl Monitor {
    fn check(&mut self, cluster: &Cluster) {
        let state = cluster.state();
        let now = cluster.world.now();
        let processes: Processes = cluster
            .machines()
            .iter()
            .filter_map(|machine| Some((machine.node(&state)?, machine.process()?)))
            .collect();
        self.track_faults(cluster, &state, &processes, now);
        self.track_missing_paths(cluster, &state, &processes, now);
        self.track_stranded_hosts(cluster, &state, now);
        self.check_explanations(cluster, &state, &processes, now);
    }

    fn track_faults(&mut self, cluster: &Cluster, state: &State, processes: &Processes, now: Instant) {
        // Read `has_ticked` before `active_faults` clears it.
        let ticking = processes.iter().filter(|(_, process)| process.environment.raft.has_ticked.get());
        track(&mut self.running, ticking.map(|(node, _)| *node), now);
        track(&mut self.faults, active_faults(cluster, state), now);
        for node in self.faults.keys().flat_map(|fault| fault.nodes()) {
            self.last_faulty.insert(node, now);
        }
    }

    fn track_missing_paths(&mut self, cluster: &Cluster, state: &State, processes: &Processes, now: Instant) {
        let has_path = |id: &VolumeId| {
            let process = state.volumes[id].primary.and_then(|primary| processes.get(&primary.node));
            process.is_some_and(|process| {
                process.environment.exports.borrow().get(id).is_some_and(|export| export.is_primary)
            })
        };
        // A path that appears and fails between two checks ends one outage and starts another.
        let new_paths = cluster.host_log.new_paths.take();
        self.without_path.retain(|id, _| !new_paths.contains(id));
        // The time in the trash is no outage.
        let in_use = state.volumes.iter().filter(|(_, volume)| !volume.is_trashed()).map(|(id, _)| *id);
        track(&mut self.without_path, in_use.filter(|id| !has_path(id)), now);
    }

    fn track_stranded_hosts(&mut self, cluster: &Cluster, state: &State, now: Instant) {
        // A host can be served and lose another link between two checks, which starts a new outage.
        let links: Vec<_> = cluster.hosts.borrow().iter().map(|host| host.blocked.borrow().clone()).collect();
        self.stranded.retain(|path, _| links.get(path.host) == self.host_links.get(path.host));
        self.host_links = links;
        let can_report = self.faults.is_empty() && state.adoptions.is_empty();
        let stranded = if can_report { multipath::stranded_paths(cluster) } else { Vec::new() };
        track(&mut self.stranded, stranded, now);
    }

    /// Fails the run if a running member has left an outage unexplained for [`GRACE`].
    fn check_explanations(&mut self, cluster: &Cluster, state: &State, processes: &Processes, now: Instant) {
        let mut unexplained = BTreeMap::new();
        for (id, description) in self.outages(cluster, state) {
            for (node, _) in self.running.iter().filter(|(_, since)| now.since(**since) >= CHECK_AFTER) {
                if let Some(reported) = conditions(&processes[node])
                    && let Some(member) = processes[node].environment.raft.member()
                    && !self.explains(&reported, *node, member.identity().id, id, state, now)
                {
                    unexplained.insert((*node, id), UnexplainedOutage { description, reported });
                }
            }
        }
        track(&mut self.unexplained, unexplained.keys().copied(), now);
        if let Some((key, _)) = self.unexplained.iter().find(|(_, since)| now.since(**since) >= GRACE) {
            let (node, volume) = *key;
            let node = state.node_name(node);
            let volume = describe(state, volume);
            let UnexplainedOutage { description, reported } = &unexplained[key];
            cluster.simulation.fail(format!(
                "{node} does not explain {description} (C16): {volume}; faults: {:?}; {reported:?}",
                self.faults
            ));
        }
    }

    /// Describes the outage of each volume that has had one for at least [`CHECK_AFTER`].
    fn outages(&self, cluster: &Cluster, state: &State) -> BTreeMap<VolumeId, &'static str> {
        let now = cluster.world.now();
        let log = &cluster.host_log;
        let pending = log.pending.borrow();
        let mut failures = log.failures.borrow_mut();
        failures.retain(|_, series| now.since(series.last) < GRACE / 2);
        let on_primary = pending.values().filter(|request| {
            state.volumes.get(&request.volume).is_some_and(|volume| volume.primary == Some(request.on))
        });
        // A hidden volume has no hosts.
        let is_visible = |id: &VolumeId| state.volumes.get(id).is_some_and(|volume| !volume.is_hidden());
        on_primary
            .map(|request| (request.volume, request.since, "a stalled request"))
            .chain(failures.iter().map(|(id, series)| (*id, series.first, "failing requests")))
            .chain(self.without_path.iter().map(|(id, since)| (*id, *since, "a missing path")))
            .chain(self.stranded.iter().map(|(path, since)| (path.volume, *since, "a stranded host")))
            .filter(|(id, since, _)| is_visible(id) && now.since(*since) >= CHECK_AFTER)
            .map(|(id, _, outage)| (id, outage))
            .collect()
    }

    /// Returns whether the conditions that `member` reports on node `observer` explain an outage of volume `id`.
    fn explains(
        &self,
        reported: &[Condition],
        observer: NodeId,
        member: MemberId,
        id: VolumeId,
        state: &State,
        now: Instant,
    ) -> bool {
        let is_faulty = |object: &Object| {
            let last = object.node(state).and_then(|node| self.last_faulty.get(&node));
            last.is_some_and(|last| now.since(*last) < BLAME_TIME)
        };
        let is_cut_off = |condition: &Condition| match condition.kind {
            Kind::NoLeader => true,
            // A member that has not received the state does not know its node.
            Kind::NodeDown | Kind::MemberLagging => {
                [Object::Node(observer), Object::Member(member)].contains(&condition.object)
            }
            _ => false,
        };
        let has_lasting_fault = self.faults.iter().any(|(fault, since)| {
            now.since(*since) >= CHECK_AFTER && fault.affects(state, &state.volumes[&id])
        });
        let explains_outage = |condition: &Condition| match condition.kind.severity() {
            Severity::Critical => !has_lasting_fault || condition.caused_by.iter().any(is_faulty),
            // A request can wait for several short faults in a row, each of which ends in an eviction.
            Severity::Warning => {
                !has_lasting_fault && !self.without_path.contains_key(&id) && !condition.caused_by.is_empty()
            }
        };
        reported.iter().any(|condition| {
            is_cut_off(condition) || (condition.object == Object::Volume(id) && explains_outage(condition))
        })
    }
}
