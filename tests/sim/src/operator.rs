//! A random operator. Each operation runs as a task until it has finished or was refused with a typed error.
//!
//! Hardware that breaks stays broken. If it holds the only current data, the operator gives that up (see `remedies`).
//! In runs without the fault class for dead hardware, it is repaired instead.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_agent::{Agent, Environment, VersionedState};
use ashlar_control::cluster::{
    ClusterCommand, ClusterUpdate, FeatureLevel, RemovalStep, check_removal, next_removal_step,
};
use ashlar_control::failover::PathPolicy;
use ashlar_control::hosts::ANY_HOST;
use ashlar_control::ids::{DeviceId, NodeId, PoolId, VolumeId};
use ashlar_control::nodes::{self, NodeCommand, SchedulingState};
use ashlar_control::operator::Request;
use ashlar_control::raft::MemberChange;
use ashlar_control::rebalance::RebalanceUpdate;
use ashlar_control::rebuild::DrainSet;
use ashlar_control::state::{EXTENT_BYTES, State};
use ashlar_control::volumes::{
    BlockSize, FailureDomain, NewVolume, Source, SpecPatch, VolumePatch, WriteCache,
};
use ashlar_control::{ClusterView, Command, recovery, replicas};
use ashlar_io::{PrimaryEpoch, World};
use ashlar_sim::Random;
use ashlar_volume::OnOtherPool;
use ashlar_volume::task::until;
use ashlar_workflows as workflows;
use tonic::Status;

use crate::cluster::{Cluster, Machine, SimEnvironment};
use crate::drive::Drive;
use crate::fault_classes::FaultClass;
use crate::faults;
use crate::rpc::{new_id, now_ms, run_in};

pub(crate) const NODES_MAX: usize = 5;
const VOLUMES_MAX: usize = 3;
pub(crate) const VOLUME_EXTENTS_MAX: u64 = 6;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The settle time with which a run is rebalanced between its faults.
pub(crate) const EAGER_SETTLE_TIME: Duration = Duration::from_secs(1);

/// Settings under which the small volumes of a run are rebalanced.
pub(crate) const EAGER_REBALANCE: RebalanceUpdate = RebalanceUpdate {
    is_paused: Some(false),
    threshold_percent: Some(1),
    concurrency: None,
    locality_delay_s: None,
};

/// The possible drives of a new machine, by pool name.
pub(crate) const DRIVE_SETS: [&[&str]; 4] = [&["a"], &["a", "a"], &["a", "b"], &["a", "a", "b"]];

pub(crate) struct Operator {
    pub(crate) cluster: Rc<Cluster>,
    /// Descriptions of the unfinished operations.
    pub(crate) pending: RefCell<Vec<String>>,
    /// Set while a node or drive is being removed. Only one is at a time.
    is_removing: Cell<bool>,
    /// Set while the master key is being replaced.
    pub(crate) is_rotating: Cell<bool>,
    /// The machine whose pool is being moved. A drive added to that pool would block its import.
    pub(crate) moving_from: Cell<Option<usize>>,
    pub(crate) backup: RefCell<Option<VersionedState>>,
}

impl Operator {
    pub(crate) fn new(cluster: &Rc<Cluster>) -> Rc<Self> {
        Rc::new(Self {
            cluster: Rc::clone(cluster),
            pending: RefCell::default(),
            is_removing: Cell::new(false),
            is_rotating: Cell::new(false),
            moving_from: Cell::new(None),
            backup: RefCell::default(),
        })
    }

    pub(crate) fn note(&self, message: impl std::fmt::Display) {
        self.cluster.simulation.note(format!("operator: {message}"));
    }

    pub(crate) async fn pause(&self) {
        self.cluster.world.sleep(POLL_INTERVAL).await;
    }

    pub(crate) fn spawn(self: &Rc<Self>, description: String, operation: impl AsyncFnOnce(&Self) + 'static) {
        self.note(&description);
        self.pending.borrow_mut().push(description.clone());
        let operator = Rc::clone(self);
        self.cluster.world.spawn(async move {
            operation(&operator).await;
            operator.note(format!("finished: {description}"));
            let mut pending = operator.pending.borrow_mut();
            let index = pending.iter().position(|other| *other == description).expect("operation is pending");
            pending.remove(index);
        });
    }

    pub(crate) fn spawn_request(self: &Rc<Self>, request: Request) {
        self.spawn(format!("{request:?}"), async move |operator| {
            operator.execute(&request).await;
        });
    }

    pub(crate) fn spawn_removal(
        self: &Rc<Self>,
        description: String,
        operation: impl AsyncFnOnce(&Self) + 'static,
    ) {
        if self.is_recovering() || self.is_removing.replace(true) {
            return;
        }
        // Restoring a backup that lists a removed node needs the operator's consent to data loss.
        self.backup.take();
        self.spawn(description, async move |operator| {
            operation(operator).await;
            operator.is_removing.set(false);
        });
    }

    fn is_recovering(&self) -> bool {
        let state = self.cluster.state();
        let has_reported = |machine: &Rc<Machine>| {
            machine.node(&state).is_some_and(|node| !recovery::awaits_report(&state, node))
        };
        !self.cluster.machines().iter().all(has_reported)
    }

    /// Starts a random operation.
    pub(crate) fn act(self: &Rc<Self>, random: &mut Random) {
        let machines = self.cluster.machines();
        let machine = Rc::clone(random.pick(&machines));
        let drive = Rc::clone(random.pick(&machine.drives.borrow()));
        let name = machine.name.clone();
        let path = drive.path.display().to_string();
        match random.below(20) {
            0 if machines.len() < NODES_MAX => {
                self.note("add a node");
                self.cluster.start(&self.cluster.add_machine(DRIVE_SETS[random.index(DRIVE_SETS.len())]));
            }
            1 => self.spawn_removal(format!("drain {name}"), async move |operator| {
                operator.drain(&machine).await;
            }),
            2 => self.spawn_removal(format!("drain and remove {name}"), async move |operator| {
                if operator.drain(&machine).await {
                    operator.remove_node(&machine).await;
                }
            }),
            3 => self.spawn_removal(format!("break and remove {name}"), async move |operator| {
                operator.break_node(&machine).await
            }),
            4 if self.moving_from.get() != Some(machine.index) => {
                let pool = *random.pick(&["a", "b", "c"]);
                self.spawn(format!("add a drive to {name}/{pool}"), async move |operator| {
                    operator.add_drive(&machine, pool).await
                });
            }
            6 => self.spawn_removal(format!("replace {path} while it works"), async move |operator| {
                operator.add_drive(&machine, &drive.pool).await;
                operator.remove_drive(&machine, &drive).await
            }),
            5 | 12 => self.spawn_removal(format!("remove {path}"), async move |operator| {
                operator.remove_drive(&machine, &drive).await
            }),
            7 | 8 => self.spawn_removal(format!("break and replace {path}"), async move |operator| {
                operator.replace_drive(&machine, &drive).await
            }),
            9 => self.back_up_or_restore(random),
            10 | 11 => self.move_volume(random),
            19 => {
                let update = RebalanceUpdate { is_paused: Some(random.one_in(3)), ..EAGER_REBALANCE };
                self.spawn(format!("{update:?}"), async move |operator| {
                    operator.update_rebalance(update).await;
                });
            }
            18 if machines.len() > 1 => {
                let to = Rc::clone(random.pick(&machines));
                let delay = Duration::from_millis(random.below(8_000));
                self.spawn_removal(
                    format!("move the pool of {path} to {}", to.name),
                    async move |operator| operator.move_pool(&drive, &machine, &to, delay).await,
                );
            }
            _ => self.change_volumes(random),
        }
    }

    /// Fails a machine or a drive permanently, if the run has such faults.
    pub(crate) fn lose_hardware(self: &Rc<Self>, random: &mut Random) {
        let machine = Rc::clone(random.pick(&self.cluster.machines()));
        let drive = Rc::clone(random.pick(&machine.drives.borrow()));
        let faults = self.cluster.settings.faults;
        if faults.has(FaultClass::DeadMachine) && (!faults.has(FaultClass::DeadDrive) || random.coin()) {
            self.spawn_removal(format!("lose {}", machine.name), async move |operator| {
                operator.break_node(&machine).await
            });
        } else if faults.has(FaultClass::DeadDrive) {
            self.spawn_removal(format!("lose {}", drive.path.display()), async move |operator| {
                operator.replace_drive(&machine, &drive).await
            });
        }
    }

    /// Calls `fail` to break some hardware, and returns whether it is beyond repair. Half of such failures are caused
    /// by a power cut of the whole cluster, so that no replica has more than its drive kept.
    async fn break_hardware(&self, class: FaultClass, fail: impl FnOnce()) -> bool {
        let cluster = &self.cluster;
        if !cluster.settings.faults.has(class) {
            fail();
            return false;
        }
        cluster.simulation.cover("dead drives and machines");
        let mut random = cluster.simulation.random();
        if random.coin() {
            cluster.simulation.cover("power cuts that a drive or machine does not survive");
            faults::cut_all_power(cluster, &mut random).await;
            fail();
            faults::restart_unsteadily(cluster, &mut random).await;
        } else {
            fail();
        }
        true
    }

    /// Returns a request for a volume with two extents and two shards per segment.
    pub(crate) fn create_request(
        &self,
        replica_count: u32,
        domain: Option<FailureDomain>,
        random: &mut Random,
    ) -> Request {
        let new = NewVolume {
            spec: SpecPatch {
                has_thick_snapshots: Some(random.one_in(4)),
                write_cache: Some(WriteCache::WriteBack),
                replica_count: Some(replica_count),
                domain,
                block_size: Some(if self.cluster.keys.are_used() && random.coin() {
                    BlockSize::B512
                } else {
                    BlockSize::B4096
                }),
                ..SpecPatch::default()
            },
            is_encrypted: (self.cluster.keys.are_used() && random.one_in(5)).then_some(false),
            name: format!("v{}", random.below(100_000)),
            bytes: Some(random.between(1, 4) * EXTENT_BYTES),
            padding_bytes: 0,
            segment_bytes: 2 * EXTENT_BYTES,
            shards: 2,
            hosts: [ANY_HOST.to_owned()].into(),
            source: Source::Empty,
        };
        Request::CreateVolume { volume: VolumeId(new_id(&self.cluster.world)), new }
    }

    /// Like [`Self::create_request`], but a quarter of the volumes are write-through even on volatile caches, and
    /// another quarter get the default mode. The volume ID decides, so that the choice takes no random draw.
    pub(crate) fn create_request_in_any_mode(
        &self,
        replica_count: u32,
        domain: Option<FailureDomain>,
        random: &mut Random,
    ) -> Request {
        let mut request = self.create_request(replica_count, domain, random);
        if let Request::CreateVolume { volume, new } = &mut request {
            new.spec.write_cache = match volume.0.as_u128().count_ones() % 4 {
                0 => Some(WriteCache::WriteThrough),
                2 => None,
                _ => Some(WriteCache::WriteBack),
            };
        }
        request
    }

    fn change_volumes(self: &Rc<Self>, random: &mut Random) {
        let state = self.cluster.state();
        let replica_count = *random.pick(&[1, 2, 2, 3]);
        let domain = Some(random.pick(&[FailureDomain::Device, FailureDomain::Node]).clone());
        let index = random.index(VOLUMES_MAX.max(state.volumes.len()));
        let Some((&volume, current)) = state.volumes.iter().nth(index) else {
            return self.spawn_request(self.create_request_in_any_mode(replica_count, domain, random));
        };
        if current.is_hidden() {
            return;
        }
        let mut patch = VolumePatch::default();
        patch.spec.io_limits.iops = *random.pick(&[None, Some(0), Some(200)]);
        patch.spec.io_limits.bytes_per_s = *random.pick(&[None, Some(0), Some(4 << 20)]);
        match random.below(6) {
            0 => {
                self.cluster.history(volume).may_be_deleted = true;
                return self.spawn_request(Request::DeleteVolume { volume });
            }
            1 => patch.spec.domain = domain,
            2 | 3 => patch.spec.replica_count = Some(replica_count),
            _ => {
                let extents = current.bytes / EXTENT_BYTES + random.between(1, 2);
                patch.bytes = Some(extents.min(VOLUME_EXTENTS_MAX) * EXTENT_BYTES);
            }
        }
        self.spawn_request(Request::UpdateVolume { volume, patch });
    }

    pub(crate) fn move_volume(self: &Rc<Self>, random: &mut Random) {
        let state = self.cluster.state();
        if let Some(&volume) = state.volumes.keys().nth(random.index(state.volumes.len())) {
            let to = *random.pick(&Vec::from_iter(state.nodes.keys().copied()));
            let paths = PathPolicy::Preserve;
            self.spawn(format!("move volume {volume} to {to}"), async move |operator| {
                operator.outcome(workflows::failover::switch_over(operator, volume, to, paths).await);
            });
        }
    }

    /// Restores the control plane from the last backup, or takes a backup if there is none.
    pub(crate) fn back_up_or_restore(&self, random: &mut Random) {
        if let Some(backup) = self.backup.take() {
            let founder = Rc::clone(random.pick(&self.cluster.machines()));
            self.note(format!("restore {:?} on {}", backup.revision, founder.name));
            // A volume that was never served may be unknown to every node, and has no data to lose.
            for history in self.cluster.histories.borrow_mut().values_mut() {
                history.may_be_deleted |= history.served_epoch == PrimaryEpoch::ZERO;
            }
            self.cluster.bootstrap(&founder, Some(backup));
        } else if !self.is_removing.get() && !self.is_recovering() {
            self.backup.replace(Some(self.cluster.versioned_state()));
        }
    }

    /// Evaluates `query` on the leader, waiting for one if necessary.
    pub(crate) async fn view<T>(&self, query: impl Fn(ClusterView<'_>) -> T) -> T {
        loop {
            if let Some(leader) = self.cluster.leader()
                && let Ok(VersionedState { state, .. }) = leader.environment.read().await
                && let Some(live_nodes) =
                    leader.environment.raft.member().and_then(|member| member.live_nodes())
            {
                return query(ClusterView {
                    state: &state,
                    live_nodes: &live_nodes,
                    reports: &leader.environment.reports().await,
                    now_ms: now_ms(&leader.world),
                });
            }
            self.pause().await;
        }
    }

    pub(crate) async fn wait_for_volume_change(&self) {
        until(self.pause(), self.cluster.changed.notified()).await;
    }

    /// Returns the result of a workflow if it is known to have succeeded.
    pub(crate) fn outcome<T>(&self, result: Result<T, Status>) -> Option<T> {
        result.inspect_err(|status| self.note(format!("refused: {}", status.message()))).ok()
    }

    /// Plans and proposes a request. Returns whether it is known to have succeeded.
    pub(crate) async fn execute(&self, request: &Request) -> bool {
        self.outcome(workflows::execute(self, request.clone()).await).is_some()
    }

    pub(crate) async fn propose(&self, command: Command) -> bool {
        workflows::submit(self, command).await.is_ok()
    }

    /// Makes one attempt, which a fault may thwart.
    pub(crate) fn finalize_upgrade(self: &Rc<Self>) {
        self.spawn("finalize the upgrade".to_owned(), async |operator| {
            if operator
                .propose(Command::Cluster(ClusterCommand::SetFeatureLevel { level: FeatureLevel::NEWEST }))
                .await
            {
                operator.cluster.simulation.cover("upgrades that were finalized");
            }
        });
    }

    pub(crate) async fn update_rebalance(&self, update: RebalanceUpdate) -> bool {
        let update = ClusterUpdate { rebalance: Some(update), ..ClusterUpdate::default() };
        self.propose(Command::Cluster(ClusterCommand::Update { update })).await
    }

    /// Calls a node's agent. Returns whether the call is known to have succeeded.
    pub(crate) async fn on_agent<T: 'static, E: std::fmt::Display + 'static>(
        &self,
        machine: &Machine,
        call: impl AsyncFnOnce(Rc<Agent<SimEnvironment>>) -> Result<T, E> + 'static,
    ) -> bool {
        let Some(process) = machine.process() else { return false };
        let Some(agent) = process.agent.get().cloned() else { return false };
        let Some(result) = run_in(&process.world, call(agent)).await else { return false };
        if let Err(error) = &result {
            self.note(format!("refused: {error}"));
        }
        result.is_ok()
    }

    /// Drains a node. Returns `false` if the drain is refused or blocked.
    pub(crate) async fn drain(&self, machine: &Machine) -> bool {
        let Some(node) = machine.node(&self.cluster.state()) else { return false };
        if !self.execute(&Request::DrainNode { node, paths: PathPolicy::Preserve }).await {
            return false;
        }
        loop {
            let progress = self.view(|view| nodes::drain_progress(view, node)).await;
            if progress.is_done || progress.blocked.is_some() {
                return progress.is_done;
            }
            self.pause().await;
        }
    }

    /// Powers a node off permanently, and removes it once none of its replicas is in sync.
    async fn break_node(&self, machine: &Rc<Machine>) {
        let Some(node) = machine.node(&self.cluster.state()) else { return };
        let voters = || Some(self.cluster.leader()?.environment.raft.member()?.voters().len());
        // Committing a command after the check shows that the voters know their configuration.
        if voters() < Some(3) || !self.set_scheduling(node, SchedulingState::Cordoned).await {
            return;
        }
        let fail = || {
            machine.is_retired.set(true);
            self.cluster.cut_power(machine);
        };
        let is_dead = self.break_hardware(FaultClass::DeadMachine, fail).await;
        loop {
            self.pause().await;
            let state = self.cluster.state();
            let is_on_node = |pool| state.node_of(pool) == Some(node);
            if !is_dead && is_indispensable(&state, is_on_node) {
                self.note(format!("repair {}", machine.name));
                machine.is_retired.set(false);
                return self.cluster.start(machine);
            }
            let segments = state.volumes.values().flat_map(|volume| &volume.segments);
            let is_in_sync = segments
                .flat_map(|segment| segment.replicas.values())
                .any(|replica| replica.in_sync.is_some() && is_on_node(replica.pool));
            if !is_in_sync {
                return self.remove_node(machine).await;
            }
        }
    }

    /// Removes a node from the Raft group and the cluster, unless that is refused.
    pub(crate) async fn remove_node(&self, machine: &Machine) {
        let Some(identity) = machine.identity.get() else { return };
        let Some(node) = machine.node(&self.cluster.state()) else { return };
        let id = identity.id;
        let mut has_started = machine.is_retired.get();
        if let Err(error) = self.view(|view| check_removal(view, node)).await
            && !has_started
        {
            return self.note(format!("refused: {error}"));
        }
        loop {
            self.pause().await;
            let Some(leader) = self.cluster.leader() else { continue };
            let raft = &leader.environment.raft;
            let Some(step) = raft.member().map(|leader| next_removal_step(&leader, id)) else { continue };
            match step {
                Ok(Some(RemovalStep::TransferLeadership(next))) => raft.transfer_leadership(next),
                Ok(Some(RemovalStep::RemoveMember)) => {
                    has_started = true;
                    raft.submit(|leader| leader.change_members(&MemberChange::Remove([id].into())).ok())
                        .await;
                }
                Ok(Some(RemovalStep::RemoveNode(node))) => {
                    self.propose(Command::Node(NodeCommand::Remove { node })).await;
                }
                Ok(None) => break,
                Err(_) if has_started => {}
                Err(error) => return self.note(format!("refused: {error}")),
            }
        }
        machine.is_retired.set(true);
        self.cluster.kill(machine);
    }

    async fn set_scheduling(&self, node: NodeId, scheduling: SchedulingState) -> bool {
        self.propose(Command::Node(NodeCommand::SetScheduling { node, scheduling })).await
    }

    pub(crate) async fn add_drive(&self, machine: &Machine, pool: &str) {
        let drive = self.cluster.insert_drive(machine, pool);
        while !machine.is_retired.get() && !self.has_drive(&drive) {
            let drive = Rc::clone(&drive);
            let added = self.on_agent(machine, async move |agent| {
                agent.add_device(&drive.path, &drive.pool, OnOtherPool::Keep).await
            });
            if added.await {
                return;
            }
            self.pause().await;
        }
    }

    fn has_drive(&self, drive: &Drive) -> bool {
        self.cluster.state().devices.contains_key(&drive.id)
    }

    pub(crate) async fn remove_drive(&self, machine: &Machine, drive: &Drive) {
        let id = drive.id;
        if self.on_agent(machine, async move |agent| agent.remove_device(id).await).await {
            while self.has_drive(drive) && !self.is_drain_blocked(id).await {
                self.pause().await;
            }
        }
    }

    async fn is_drain_blocked(&self, device: DeviceId) -> bool {
        self.view(|view| {
            let replicas = view.state.devices.get(&device).and_then(|device| device.draining.clone());
            replicas.is_some_and(|replicas| {
                nodes::check_drain_capacity(view, &DrainSet::replicas(replicas)).is_err()
            })
        })
        .await
    }

    pub(crate) async fn replace_drive(&self, machine: &Machine, drive: &Drive) {
        let id = drive.id;
        let Some(pool) = self.cluster.state().devices.get(&id).map(|device| device.pool) else {
            return;
        };
        drive.is_broken.set(true);
        let is_dead =
            self.break_hardware(FaultClass::DeadDrive, || drive.device.fail()).await || drive.is_unusable();
        self.add_drive(machine, &drive.pool).await;
        while self.has_drive(drive) {
            self.pause().await;
            self.on_agent(machine, async move |agent| agent.remove_device(id).await).await;
            let state = self.cluster.state();
            let drives = self.cluster.drives();
            let unusable = drives.iter().filter(|other| other.is_unusable());
            let lost = unusable.filter_map(|other| Some(state.devices.get(&other.id)?.pool));
            let broken = BTreeSet::from_iter(lost.chain([pool]));
            if !is_dead && is_indispensable(&state, |other| broken.contains(&other)) {
                drive.is_broken.set(false);
                return drive.device.recover();
            }
        }
    }

    /// Withdraws whatever the remaining hardware cannot satisfy: cordons, blocked drains and excess replicas.
    pub(crate) async fn withdraw_unsatisfiable(&self) {
        if self.is_recovering() {
            return;
        }
        let state = self.cluster.state();
        // A restore brings back the volumes that were deleted after the backup, but not their replicas.
        for &volume in state.adoptions.keys().filter(|id| self.cluster.history(**id).may_be_deleted) {
            self.execute(&Request::DeleteVolume { volume }).await;
        }
        self.remove_snapshot_policies().await;
        if self.is_removing.get() {
            return;
        }
        for (node, _) in state.nodes.iter().filter(|(_, node)| node.scheduling != SchedulingState::Ready) {
            self.set_scheduling(*node, SchedulingState::Ready).await;
        }
        for (&device, _) in state.devices.iter().filter(|(_, device)| device.draining.is_some()) {
            if self.is_drain_blocked(device).await {
                self.propose(Command::Node(NodeCommand::DrainDevice { device, replicas: None })).await;
            }
        }
        let pools: BTreeSet<PoolId> = state.devices.values().map(|device| device.pool).collect();
        let nodes: BTreeSet<_> = pools.iter().map(|pool| state.node_of(*pool)).collect();
        for (&volume, current) in &state.volumes {
            let replica_count =
                if current.spec.domain == FailureDomain::Device { pools.len() } else { nodes.len() } as u32;
            if replica_count < current.spec.replica_count {
                self.propose(Command::update_volume(
                    volume,
                    SpecPatch { replica_count: Some(replica_count), ..SpecPatch::default() },
                ))
                .await;
            }
        }
    }
}

/// Returns whether some segment cannot be served without the pools that match `is_broken` (PROTOCOL R3).
fn is_indispensable(state: &State, is_broken: impl Fn(PoolId) -> bool) -> bool {
    let mut segments = state
        .volumes
        .values()
        .flat_map(|volume| volume.segments.iter().map(move |segment| (volume, segment)));
    segments.any(|(volume, segment)| {
        let latest = replicas::latest_data(state, volume, segment);
        let in_sync =
            segment.replicas.values().filter(|replica| replica.in_sync.is_some()).map(|replica| replica.pool);
        let mut pools =
            in_sync.filter(|pool| state.node_of(*pool).is_some_and(|node| latest.nodes.contains(&node)));
        if latest.needs_all { pools.any(&is_broken) } else { pools.all(&is_broken) }
    })
}
