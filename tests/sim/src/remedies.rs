//! The operator's response to lost data. The health conditions must say what is wrong, and their remedies must work.
//!
//! | condition | remedy |
//! |---|---|
//! | `VolumeDataLost` | once all replicas are back, overwrite or accept the blocks, and scrub to find more |
//! | `DeviceMissing`, after a lane has lost both roots or an import was undone | replace the drive as if it were dead |
//! | `VolumeUnavailable`, waiting forever for dead replicas | declare them lost, and run `volume recover` |
//! | `RecoveryPending`, for the pools of a removed node | mark them as lost |
//! | `NodeUnstable`, or a relapse into slowness, whose probation outlasts the time for convergence | release the node |
//! | any critical one, with the latest data on dead hardware | recover from a stale replica, or delete the volume |
//!
//! The operator gives up a volume's latest data only if the injected faults have destroyed it. Any other outage must
//! end by itself. `operator` replaces and removes the dead hardware.
//!
//! In half of the random runs, an impatient operator also tries the destructive remedies at any time, but declares
//! nothing lost. The cluster must refuse whatever would destroy an intact copy (PROTOCOL R38).

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::gray_failure::{Faults, GrayFailureCommand};
use ashlar_control::health::{Condition, Kind, Object, Severity};
use ashlar_control::ids::{IdGenerator, NodeId, PoolId, VolumeId};
use ashlar_control::integrity::{self, IntegrityCommand};
use ashlar_control::nodes::NodeCommand;
use ashlar_control::operator::{Request, plan};
use ashlar_control::recovery::{self, RecoveryCommand};
use ashlar_control::state::State;
use ashlar_control::volumes::{Replica, Segment, Volume};
use ashlar_control::{ClusterView, Command, Entry, apply};
use ashlar_io::World;
use ashlar_sim::Random;
use ashlar_sim::value::Value;
use uuid::Uuid;

use crate::drive::Drive;
use crate::fault_classes::FaultClass;
use crate::harness::Harness;
use crate::host::{self, HostPath};
use crate::operator::Operator;
use crate::rpc::{timeout, wait_until};
use crate::trace::describe;
use crate::{health, multipath};

/// How long the cluster must fail to converge before the operator gives up data.
const PATIENCE: Duration = Duration::from_secs(15);

/// Time within which a scrub, a report of lost blocks or a remedy must have finished.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Rounds of scrubs and remedies: one to find the losses, one to confirm the result, and spares for takeovers.
const ROUNDS_MAX: usize = 5;

/// Maximum interval between the attempts of the impatient operator.
const IMPATIENCE_MS: u64 = 2_000;

impl Operator {
    /// Keeps trying the destructive remedies, whether or not a condition offers them.
    pub(crate) async fn act_impatiently(&self, mut random: Random) {
        loop {
            self.cluster.world.sleep(Duration::from_millis(random.between(1, IMPATIENCE_MS))).await;
            let state = self.cluster.state();
            for (&id, volume) in &state.volumes {
                if !volume.integrity.lost.is_empty() {
                    self.cluster.simulation.cover("impatient requests to accept lost blocks");
                    self.accept_lost_blocks(id).await;
                }
            }
            if let Some(problem) = self.view(find_premature_recovery).await {
                self.cluster.simulation.fail(problem);
            }
        }
    }

    /// Declares the unreachable nodes and the missing drives lost that have in-sync replicas of a volume.
    pub(crate) async fn declare_absent_lost(&self, volume: VolumeId) {
        self.declare_lost(volume, |replica| replica.in_sync.is_some()).await;
    }

    async fn declare_lost(&self, volume: VolumeId, is_selected: fn(&Replica) -> bool) {
        let state = self.cluster.state();
        let segments = state.volumes.get(&volume).into_iter().flat_map(|volume| &volume.segments);
        let members = segments.flat_map(|segment| segment.replicas.values()).filter(|item| is_selected(item));
        for pool in BTreeSet::from_iter(members.map(|replica| replica.pool)) {
            if let Some(node) = state.node_of(pool)
                && state.is_down(node)
                && !state.nodes[&node].is_lost
                && !recovery::awaits_report(&state, node)
            {
                self.propose(Command::Recovery(RecoveryCommand::MarkNodeLost { node })).await;
            }
            for (&device, known) in &state.devices {
                if known.pool == pool && known.is_missing && !known.is_lost {
                    self.propose(Command::Node(NodeCommand::MarkDeviceLost { device })).await;
                }
            }
        }
    }

    /// Returns the leader's conditions of a volume.
    fn conditions_of(&self, id: VolumeId) -> Vec<Condition> {
        let mut found =
            self.cluster.leader().and_then(|leader| health::conditions(&leader)).unwrap_or_default();
        found.retain(|condition| condition.object == Object::Volume(id));
        found
    }

    fn reports_lost_blocks(&self, id: VolumeId) -> bool {
        self.conditions_of(id).iter().any(|condition| condition.kind == Kind::VolumeDataLost)
    }

    /// Applies the remedies that lose data, after the cluster has not converged for `stuck_for`.
    pub(crate) async fn follow_remedies(self: &Rc<Self>, stuck_for: Duration) {
        if stuck_for < PATIENCE {
            return;
        }
        self.release_where(|faults| faults.is_unstable() || faults.has_relapsed()).await;
        if self.cluster.oracle.borrow().is_none() {
            return;
        }
        let state = self.cluster.state();
        self.replace_unusable_drives(&state);
        self.give_up_removed_pools(&state).await;
        let dead = self.dead_pools(&state);
        for (&id, volume) in &state.volumes {
            let is_stranded = |segment: &&Segment| {
                segment
                    .replicas
                    .values()
                    .all(|replica| replica.in_sync.is_none() || dead.contains(&replica.pool))
            };
            let stranded = Vec::from_iter(volume.segments.iter().filter(is_stranded));
            let is_outage = |condition: &Condition| {
                condition.kind.severity() == Severity::Critical && condition.kind != Kind::VolumeDataLost
            };
            let mut replicas = volume.segments.iter().flat_map(|segment| segment.replicas.values());
            if !stranded.is_empty() && self.conditions_of(id).iter().any(is_outage) {
                match find_stale_source(&state, volume, &stranded, &dead) {
                    Some(from) => self.recover_volume(id, from).await,
                    None => self.delete_family(&state, id).await,
                }
            } else if replicas
                .clone()
                .any(|replica| replica.in_sync.is_some() && dead.contains(&replica.pool))
            {
                self.end_unlimited_wait(&state, id).await;
            } else if self.reports_lost_blocks(id) && replicas.all(|replica| replica.in_sync.is_some()) {
                self.accept_lost_blocks(id).await;
                self.propose(Command::Integrity(IntegrityCommand::StartScrub { volume: id })).await;
            }
        }
    }

    /// Ends all probations, which take minutes, so that optional moves can go anywhere.
    pub(crate) async fn release_nodes(&self) {
        self.release_where(Faults::is_on_probation).await;
    }

    async fn release_where(&self, is_selected: fn(&Faults) -> bool) {
        let state = self.cluster.state();
        for (&node, _) in state.nodes.iter().filter(|(_, node)| is_selected(&node.stability.faults)) {
            self.propose(Command::GrayFailure(GrayFailureCommand::ReleaseNode { node })).await;
        }
    }

    /// A restore can revive the record of a volume whose node was removed before the backup. Its pools are named by ID.
    async fn give_up_removed_pools(&self, state: &State) {
        for pool in recovery::pending_nodes(state).iter().filter_map(|name| Uuid::parse_str(name).ok()) {
            let is_elsewhere = |drive: &Rc<Drive>| {
                drive.is_broken.get() || drive.superblock().is_some_and(|found| found.pool != PoolId(pool))
            };
            if self.cluster.machines().iter().all(|machine| machine.drives.borrow().iter().all(is_elsewhere))
            {
                self.propose(Command::Recovery(RecoveryCommand::MarkNodeLost { node: NodeId(pool) })).await;
            }
        }
    }

    fn replace_unusable_drives(self: &Rc<Self>, state: &State) {
        for machine in self.cluster.machines() {
            for drive in machine.drives.borrow().clone() {
                let is_missing = state.devices.get(&drive.id).is_some_and(|device| device.is_missing);
                if is_missing && drive.is_unusable() && !drive.is_broken.replace(true) {
                    let machine = Rc::clone(&machine);
                    self.spawn(format!("replace {}", drive.path.display()), async move |operator| {
                        operator.replace_drive(&machine, &drive).await
                    });
                }
            }
        }
    }

    /// Runs the command that a condition suggests, if the volume is configured to wait forever for dead replicas. It
    /// may cost unflushed writes only.
    async fn end_unlimited_wait(&self, state: &State, volume: VolumeId) {
        if self.cluster.settings.replica_wait.get().is_some() {
            return;
        }
        if self.conditions_of(volume).iter().any(|condition| condition.cause.contains("waiting indefinitely"))
        {
            self.declare_absent_lost(volume).await;
        }
        let source = self.conditions_of(volume).into_iter().find_map(|condition| {
            let (_, arguments) = condition.remedy.split_once(" --from ")?;
            state.find_node(arguments.split(' ').next()?)
        });
        if let Some(from) = source
            && self.execute(&Request::RecoverVolume { volume, from }).await
        {
            self.cluster.simulation.cover("waits for dead replicas ended by the operator");
        }
    }

    /// Returns the pools on dead machines and those with a dead drive.
    fn dead_pools(&self, state: &State) -> BTreeSet<PoolId> {
        let faults = self.cluster.settings.faults;
        let machines = self.cluster.machines();
        let is_on_dead_machine = |pool: &PoolId| {
            faults.has(FaultClass::DeadMachine)
                && machines.iter().all(|machine| machine.node(state) != state.node_of(*pool))
        };
        let drives = self.cluster.drives().into_iter().filter(|drive| drive.is_broken.get());
        let dead = drives.filter(|drive| faults.has(FaultClass::DeadDrive) || drive.is_unusable());
        let damaged = dead.filter_map(|drive| Some(state.devices.get(&drive.id)?.pool));
        damaged.chain(state.pools.keys().copied().filter(is_on_dead_machine)).collect()
    }

    pub(crate) async fn recover_volume(&self, volume: VolumeId, from: NodeId) {
        self.note(format!("recover {volume} from {}", self.cluster.state().node_name(from)));
        if let Some(oracle) = &mut *self.cluster.oracle.borrow_mut() {
            let mut history = self.cluster.history(volume);
            history.cache_losses += 1;
            history.flushes.forget();
            oracle.abandon_latest_data(volume, &mut history.model);
        }
        // A stale replica on dead hardware may be newer than the one that is left.
        self.declare_lost(volume, |replica| replica.in_sync.is_some() || replica.left_at.is_some()).await;
        if self.execute(&Request::RecoverVolume { volume, from }).await {
            self.cluster.simulation.cover("volumes recovered from stale replicas");
        }
    }

    /// Deletes a volume with its snapshots and the clones that inherit from it.
    async fn delete_family(&self, state: &State, root: VolumeId) {
        self.cluster.simulation.cover("volumes lost with their hardware");
        for (&id, volume) in &state.volumes {
            if id != root && volume.ancestors().iter().all(|ancestor| ancestor.volume != root) {
                continue;
            }
            self.note(format!("give up {id}"));
            for snapshot in volume.history.snapshots.values() {
                self.delete_snapshot(snapshot.id, Some(id)).await;
            }
            if !volume.is_hidden() {
                self.delete_volume(id).await;
            }
        }
    }

    pub(crate) async fn accept_lost_blocks(&self, volume: VolumeId) {
        let state = self.cluster.state();
        let Some(record) = state.volumes.get(&volume) else { return };
        let lost = integrity::lost_data(&state, volume, record);
        if lost.iter().any(|lost| state.volumes[&lost.owner].integrity.acceptance.is_some()) {
            return;
        }
        for lost in lost {
            self.note(format!("accept {:?} of {}", lost.range, lost.owner));
        }
        let change = IntegrityCommand::AcceptLost { volume, blocks: 0..u64::MAX, sources: BTreeSet::new() };
        if self.propose(Command::Integrity(change)).await {
            self.cluster.simulation.cover("acceptances of lost blocks");
        }
    }
}

/// Tries to recover each volume from each node, on a copy of the state. Describes an attempt that gives up an in-sync
/// replica although neither its node nor any of its drives was declared lost.
fn find_premature_recovery(view: ClusterView<'_>) -> Option<String> {
    let state = view.state;
    let is_declared = |pool: PoolId| {
        state.node_of(pool).is_none_or(|node| state.nodes[&node].is_lost)
            || state.devices.values().any(|device| device.pool == pool && device.is_lost)
    };
    // After a rollback, either choice gives up writes.
    for (&volume, before) in
        state.volumes.iter().filter(|(_, volume)| volume.integrity.newer_pools.is_empty())
    {
        for &from in state.nodes.keys() {
            let request = Request::RecoverVolume { volume, from };
            let Ok(command) = plan(view, &request, &mut IdGenerator::new(0)) else { continue };
            let mut next = state.clone();
            // A refusal leaves the copy as it is.
            let _ = apply(&mut next, &Entry { now_ms: view.now_ms, request: None, command });
            let Some(after) = next.volumes.get(&volume) else { continue };
            for (old, new) in before.segments.iter().zip(&after.segments) {
                let mut given_up = old.in_sync().filter(|id| new.in_sync().all(|kept| kept != *id));
                if let Some(id) = given_up.find(|id| !is_declared(old.replicas[id].pool)) {
                    return Some(format!("{request:?} gives up replica {id}, which may return (R38)"));
                }
            }
        }
    }
    None
}

/// Returns the replicas of a segment that a recovery accepts.
pub(crate) fn complete_replicas<'a>(
    volume: &'a Volume,
    segment: &'a Segment,
) -> impl Iterator<Item = &'a Replica> {
    let all = segment.replicas.iter();
    all.filter(move |(id, replica)| !replica.is_blank && !volume.would_expose_partial(segment, **id))
        .map(|(_, replica)| replica)
}

/// Returns a node with a complete stale replica of each stranded segment. The snapshot model cannot follow a recovery,
/// so a volume with snapshots or ancestors has none.
fn find_stale_source(
    state: &State,
    volume: &Volume,
    stranded: &[&Segment],
    dead: &BTreeSet<PoolId>,
) -> Option<NodeId> {
    if !volume.is_plain() {
        return None;
    }
    let has_replica = |node: &NodeId, segment: &Segment| {
        complete_replicas(volume, segment)
            .any(|replica| !dead.contains(&replica.pool) && state.node_of(replica.pool) == Some(*node))
    };
    state.nodes.keys().copied().find(|node| stranded.iter().all(|segment| has_replica(node, segment)))
}

impl Harness {
    /// Uncovers all damage and applies the remedies, after which every block must be readable on every replica.
    pub(crate) async fn repair(&self, random: &mut Random) -> Result<(), String> {
        let cluster = &self.cluster;
        multipath::heal(cluster);
        self.converge(Duration::ZERO).await?;
        // The store reads most metadata only when it opens a drive.
        if cluster.settings.faults.has(FaultClass::Metadata) {
            for machine in cluster.machines() {
                cluster.cut_power(&machine);
            }
            for machine in cluster.machines() {
                cluster.start(&machine);
            }
        }
        let mut problem = String::new();
        for _ in 0..ROUNDS_MAX {
            self.converge(Duration::ZERO).await?;
            match self.repair_once(random).await? {
                Some(remaining) => problem = remaining,
                None => return Ok(()),
            }
            self.operator.note(&problem);
        }
        Err(format!("the remedies do not work: {problem}"))
    }

    async fn wait_for(&self, what: &str, condition: impl Fn(&State) -> bool) -> Result<(), String> {
        let world = &self.cluster.world;
        let state = || self.cluster.state();
        timeout(world, STEP_TIMEOUT, wait_until(world, || condition(&state()))).await.ok_or_else(|| {
            let state = state();
            let volumes = state.volumes.iter().map(|(id, volume)| (describe(&state, *id), &volume.integrity));
            format!("timed out waiting for {what}: {:?}", Vec::from_iter(volumes))
        })
    }

    /// Scrubs and reads all volumes, and applies the remedies. Returns the reason if another round is needed.
    async fn repair_once(&self, random: &mut Random) -> Result<Option<String>, String> {
        let cluster = &self.cluster;
        let operator = &self.operator;
        let mut problem = None;
        let epochs = |state: State| {
            let segments = |volume: &Volume| {
                Vec::from_iter(volume.segments.iter().map(|segment| segment.membership_epoch))
            };
            Vec::from_iter(state.volumes.values().map(segments))
        };
        let before = epochs(cluster.state());
        for &volume in cluster.state().volumes.keys() {
            let change = IntegrityCommand::StartScrub { volume };
            if !operator.propose(Command::Integrity(change)).await {
                problem = Some(format!("failed to start a scrub of {volume}"));
            }
        }
        // An earlier acceptance would change the blocks between their reads and the check of their condition.
        let is_idle = |volume: &Volume| {
            volume.integrity.running_scrub().is_none() && volume.integrity.acceptance.is_none()
        };
        let are_scrubbed = |state: &State| state.volumes.values().all(is_idle);
        self.wait_for("the scrubs (C43)", are_scrubbed).await?;
        // Only I/O reveals a brief outage of an idle drive, and the scrub has then missed its replicas.
        if epochs(cluster.state()) != before {
            return Ok(Some("the replicas have changed during the scrub".to_owned()));
        }
        // The list of lost blocks is committed separately from the scrub's counts.
        let is_unlisted = |volume: &Volume| {
            volume.integrity.lost.is_empty()
                && volume.integrity.scrub.is_some_and(|scrub| scrub.counts.lost_blocks > 0)
        };
        if let Err(error) =
            self.wait_for("a list of lost blocks", |state| !state.volumes.values().any(is_unlisted)).await
        {
            return Ok(Some(error));
        }
        for path in host::optimized_paths(cluster) {
            match path.find_lost_blocks(STEP_TIMEOUT).await.ok_or("a read hangs")? {
                Ok(lost) if lost.is_empty() => {}
                Ok(lost) => {
                    self.check_and_overwrite(&path, &lost, random).await?;
                    problem = Some(format!("failed to read blocks {lost:?} of {}", path.volume));
                }
                Err(error) => problem = Some(format!("failed to read {}: {error}", path.volume)),
            }
        }
        for (&id, volume) in &cluster.state().volumes {
            if !volume.integrity.lost.is_empty() {
                problem = Some(format!("{id} has lost {:?}", volume.integrity.lost));
                operator.accept_lost_blocks(id).await;
            }
        }
        let are_accepted =
            |state: &State| state.volumes.values().all(|volume| volume.integrity.acceptance.is_none());
        self.wait_for("the acceptance of lost blocks (C43)", are_accepted).await?;
        Ok(problem)
    }

    /// Checks that a condition names the unreadable blocks, and overwrites them in half of the runs.
    async fn check_and_overwrite(
        &self,
        path: &HostPath,
        lost: &[u64],
        random: &mut Random,
    ) -> Result<(), String> {
        let id = path.volume;
        let are_listed = |state: &State| {
            let listed = integrity::lost_data(state, id, &state.volumes[&id]);
            lost.iter()
                .all(|block| listed.iter().any(|entry| (entry.range.start..entry.range.end).contains(block)))
                && self.operator.reports_lost_blocks(id)
        };
        self.wait_for(&format!("a condition that names blocks {lost:?} of {id} (C43)"), are_listed).await?;
        if !path.is_read_only && random.coin() {
            self.cluster.simulation.cover("overwrites of lost blocks");
            for &block in lost {
                let write = path.write(block..block + 1, Value::new(random));
                // The next round finds the block again if this fails.
                _ = timeout(&self.cluster.world, STEP_TIMEOUT, write).await.ok_or("an overwrite hangs")?;
            }
        }
        Ok(())
    }
}
