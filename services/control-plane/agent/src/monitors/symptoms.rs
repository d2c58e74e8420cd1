//! Polls the data cores for the symptoms of open volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::ids::{Instance, NodeId, ReplicaId, VolumeId};
use ashlar_control::report::{NodeReport, ResyncReport, VolumeSymptoms};
use ashlar_control::volumes::Volume;
use ashlar_control::{State, recovery};
use ashlar_io::Instant;
use ashlar_volume::Platform;
use ashlar_volume::data_core::Symptoms;

use crate::environment::Environment;
use crate::monitors::isolation::IsolationMonitor;
use crate::node::local_node::LocalNode;
use crate::node::report::Reporter;
use crate::state::dispatched::DispatchedState;
use crate::state::volume_table::{Phase, VolumeTable};

/// Interval for detecting suspended and fenced volumes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long a wait for a full link is reported. Under a steady load, waits come and go, but the condition should not.
const CONGESTION_RETENTION: Duration = Duration::from_secs(30);

/// The volumes that are open on one core, with their symptoms if they have any.
type CoreSymptoms = BTreeMap<VolumeId, Option<Box<Symptoms>>>;

/// When each replica was last behind a full link while a host request of its volume was slow (PROTOCOL R35).
#[derive(Default)]
struct Congestion(BTreeMap<VolumeId, BTreeMap<ReplicaId, Instant>>);

impl Congestion {
    fn update(&mut self, cores: &[CoreSymptoms], now: Instant) {
        self.0.retain(|_, replicas| {
            replicas.retain(|_, seen_at| now.since(*seen_at) < CONGESTION_RETENTION);
            !replicas.is_empty()
        });
        let symptoms = || cores.iter().flatten().filter_map(|(id, core)| Some((*id, core.as_deref()?)));
        let slow: BTreeSet<_> =
            symptoms().filter(|(_, core)| core.has_slow_request).map(|(id, _)| id).collect();
        for (id, core) in symptoms().filter(|(id, _)| slow.contains(id)) {
            for replica in &core.replicas.congested {
                self.0.entry(id).or_default().insert(*replica, now);
            }
        }
    }

    fn affects(&self, volume: VolumeId) -> bool {
        self.0.contains_key(&volume)
    }

    fn contains(&self, volume: VolumeId, replica: ReplicaId) -> bool {
        self.0.get(&volume).is_some_and(|replicas| replicas.contains_key(&replica))
    }
}

/// Returns the instances of all nodes, or `None` during a recovery, when they may be outdated.
fn registered_instances(state: &State) -> Option<BTreeSet<Instance>> {
    recovery::pending_nodes(state)
        .is_empty()
        .then(|| state.nodes.values().map(|node| node.instance).collect())
}

/// Combines a volume's symptoms on all cores.
fn merge_symptoms(
    state: &State,
    id: VolumeId,
    cores: &[CoreSymptoms],
    congestion: &Congestion,
) -> VolumeSymptoms {
    let is_suspended = cores.iter().any(|core| !core.contains_key(&id));
    let mut merged = VolumeSymptoms { is_suspended, ..VolumeSymptoms::default() };
    let segments = state.volumes.get(&id).into_iter().flat_map(|volume| &volume.segments);
    let replicas = segments.flat_map(|segment| &segment.replicas);
    let congested = replicas.clone().filter(|(replica, _)| congestion.contains(id, **replica));
    merged.congested = congested.map(|(_, replica)| replica.pool).collect();
    for core in cores.iter().filter_map(|core| core.get(&id)?.as_deref()) {
        merged.is_suspended |= core.needs_takeover;
        merged.has_lost_blocks |= core.has_lost_blocks;
        merged.error = merged.error.or_else(|| core.error.clone().map(|(segment, cause)| (segment.0, cause)));
        for (id, replica) in replicas.clone() {
            let pool = replica.pool;
            if core.replicas.blocking.contains(id) || core.replicas.delaying.contains(id) {
                merged.blocking.insert(pool);
            }
            if core.replicas.resyncing.contains(id) {
                merged.resyncing.insert(pool);
            }
            if let Some(reason) = core.replicas.failures.get(id) {
                merged.failures.entry(pool).or_insert_with(|| reason.clone());
            }
        }
    }
    merged
}

/// Sums the resyncs of all cores, except in volumes that have all their replicas and are only being moved.
fn merge_resyncs(state: &State, cores: &[CoreSymptoms]) -> ResyncReport {
    let is_degraded = |volume: &Volume| {
        volume.segments.iter().any(|segment| segment.in_sync().count() < volume.spec.replica_count as usize)
    };
    let resyncs = cores.iter().flatten().filter_map(|(id, symptoms)| {
        let replicas = &symptoms.as_ref()?.replicas;
        let is_repair = !replicas.resyncing.is_empty() && state.volumes.get(id).is_some_and(is_degraded);
        is_repair.then_some(ResyncReport {
            remaining_bytes: replicas.resync_remaining_bytes,
            bytes_per_s: replicas.resync_bytes_per_s,
            age_s: replicas.resync_age.as_secs(),
        })
    });
    resyncs.sum()
}

/// Returns whether a volume's I/O waits for an in-sync replica on another node than `local`, or for its removal.
fn is_blocked_by_peer(state: &State, id: VolumeId, local: NodeId, cores: &[CoreSymptoms]) -> bool {
    let Some(volume) = state.volumes.get(&id) else { return false };
    for core in cores.iter().filter_map(|core| core.get(&id)?.as_deref()) {
        for (id, replica) in volume.segments.iter().flat_map(|segment| &segment.replicas) {
            let is_blocking = core.replicas.blocking.contains(id) || core.replicas.failures.contains_key(id);
            if is_blocking && replica.in_sync.is_some() && state.node_of(replica.pool) != Some(local) {
                return true;
            }
        }
    }
    false
}

/// Reports the symptoms of open volumes. Wakes those that have lost their last in-sync device or have been fenced,
/// which the cluster state may not show.
pub(crate) struct SymptomMonitor<E: Environment> {
    node: Rc<LocalNode<E>>,
    dispatched: Rc<DispatchedState>,
    volumes: Rc<VolumeTable>,
    reporter: Rc<Reporter<E>>,
    isolation: Rc<IsolationMonitor<E>>,
    congestion: Congestion,
}

impl<E: Environment> SymptomMonitor<E> {
    pub(crate) fn new(
        node: &Rc<LocalNode<E>>,
        dispatched: &Rc<DispatchedState>,
        volumes: &Rc<VolumeTable>,
        reporter: &Rc<Reporter<E>>,
        isolation: &Rc<IsolationMonitor<E>>,
    ) -> Self {
        Self {
            node: Rc::clone(node),
            dispatched: Rc::clone(dispatched),
            volumes: Rc::clone(volumes),
            reporter: Rc::clone(reporter),
            isolation: Rc::clone(isolation),
            congestion: Congestion::default(),
        }
    }

    pub(crate) async fn run(mut self) {
        let mut affected = BTreeSet::new();
        loop {
            self.node.platform().tick(CHECK_INTERVAL).await;
            let registered = self.dispatched.get().as_deref().and_then(registered_instances);
            let open = self.reporter.current().clone();
            let cores = self.node.engine().on_all_cores(|core| async move {
                if let Some(registered) = registered {
                    core.close_stale_sessions(&registered);
                }
                core.symptoms().await
            });
            let Ok(cores) = cores.await else { return };
            let Some(state) = self.dispatched.get() else { continue };
            self.reporter.update_lazily(|report| report.summary.resyncs = merge_resyncs(&state, &cores));
            self.congestion.update(&cores, self.node.platform().now());
            let has_symptoms = |id: &VolumeId| {
                self.congestion.affects(*id) || cores.iter().any(|core| core.get(id) != Some(&None))
            };
            let current =
                open.volumes.iter().filter(|(id, volume)| volume.open_epoch.is_some() && has_symptoms(id));
            let previous = std::mem::replace(&mut affected, current.map(|(id, _)| *id).collect());
            for id in affected.union(&previous) {
                self.update_volume(&state, *id, &open, &cores);
            }
        }
    }

    /// Acts on the symptoms of one volume. `open` is the report from before the cores were inspected.
    fn update_volume(&self, state: &State, id: VolumeId, open: &NodeReport, cores: &[CoreSymptoms]) {
        let Some(slot) = self.volumes.get(id) else { return };
        // The cores were inspected too early for a volume that has been opened since.
        let epoch = open.volumes.get(&id).and_then(|volume| volume.open_epoch);
        let Some(epoch) = epoch.filter(|epoch| slot.phase() == Phase::Open(*epoch)) else {
            self.isolation.set_unblocked(id);
            return;
        };
        if is_blocked_by_peer(state, id, self.node.id(), cores) {
            self.isolation.set_blocked(id, epoch);
        } else {
            self.isolation.set_unblocked(id);
        }
        let symptoms = merge_symptoms(state, id, cores, &self.congestion);
        if let Some(history) = slot.history() {
            history.set_has_lost_blocks(symptoms.has_lost_blocks);
        }
        if symptoms.is_suspended {
            slot.wake();
        }
        if open.volumes[&id].symptoms != symptoms {
            self.reporter.update(|report| report.update_volume(id, |volume| volume.symptoms = symptoms));
        }
    }
}
