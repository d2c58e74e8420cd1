//! Machines, their processes, and the calls between them that gRPC carries in production.

mod daemon;
mod environment;
mod image;

use std::cell::{Cell, OnceCell, RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_agent::{Agent, VersionedState};
use ashlar_control::cluster::ControlMember;
use ashlar_control::ids::{DiskId, Instance, MemberId, NodeId, VolumeId};
use ashlar_control::raft::{Envelope, Identity, Role, bootstrap_from_state};
use ashlar_control::recovery::{self, Revision};
use ashlar_control::state::{ClusterChange, State};
use ashlar_control::volumes::Contents;
use ashlar_control::{Command, FeatureLevel, failover};
use ashlar_io::World;
use ashlar_io::sync::Notify;
use ashlar_sim::model::Durability;
use ashlar_sim::network::{Network, Subnet};
use ashlar_sim::value::Value;
use ashlar_sim::{SimWorld, Simulation};
use ashlar_volume::PoolSettings;

use crate::associations::{Host, HostState, Workload};
use crate::backups::Backups;
use crate::controller::WorkloadHost;
use crate::database::{RaftDatabase, Rows, StateDisk};
use crate::drive::{Drive, DriveGeometry};
use crate::fault_classes::FaultClass;
use crate::history::{Ending, History};
use crate::host_log::{FullPeriods, HostLog};
use crate::keys::Keys;
use crate::move_checker::MoveChecker;
use crate::oracle::{Histories, Oracle};
use crate::platform::{Drives, OpenedCaches, SimPlatform};
use crate::raft::{SimMember, revision};
use crate::removal_checker::RemovalChecker;
use crate::rpc::{address, address_on, new_id, run_in, timeout, wait_until};
use crate::settings::ClusterSettings;
use crate::snapshot_model::SnapshotModel;
use crate::trace::describe;
use crate::wait_checker::WaitChecker;

pub(crate) use self::environment::SimEnvironment;
pub(crate) use self::image::MachineImage;

/// How long a call waits for a leader or for a partition to heal.
const CALL_TIMEOUT: Duration = Duration::from_secs(8);

const RETRY_DELAY: Duration = Duration::from_millis(100);

/// How long a Raft message waits for its subnet while another one works.
const RETRANSMISSION_TIME_MAX: Duration = Duration::from_millis(400);

/// Selects commands.
pub(crate) type CommandFilter = fn(&Command) -> bool;

/// The part of a node that survives a restart.
pub(crate) struct Machine {
    pub(crate) index: usize,
    pub(crate) name: String,
    pub(crate) drives: Drives,
    inserted_drives: Cell<usize>,
    /// Set if the machine stays down when faults are cleared.
    pub(crate) is_retired: Cell<bool>,
    /// Set once a process has failed to start because the state backups on the drives were outdated.
    pub(crate) has_refused_restore: Cell<bool>,
    /// Whether the operator lets it start from such backups.
    pub(crate) accepts_outdated_backup: Cell<bool>,
    pub(crate) identity: Cell<Option<Identity>>,
    pub(crate) state_disk: Rc<Cell<StateDisk>>,
    /// Set while the process gets only a small share of a CPU.
    pub(crate) is_starved: Cell<bool>,
    /// The pools in the configuration file.
    pools: RefCell<BTreeMap<String, PoolSettings>>,
    pub(crate) metadata: Rc<RefCell<Rows>>,
    pub(crate) journal_positions: Rc<RefCell<Option<Vec<u8>>>>,
    pub(crate) progress: RefCell<Option<Vec<u8>>>,
    /// The Raft storage that is known to be rolled back, until it has been repaired.
    discarded_disk: Cell<Option<DiskId>>,
    raft: RefCell<RaftDatabase>,
    disk: Cell<DiskId>,
    instances: RefCell<BTreeMap<Instance, Rc<OpenedCaches>>>,
    process: RefCell<Option<Rc<Process>>>,
}

impl Machine {
    pub(crate) fn process(&self) -> Option<Rc<Process>> {
        self.process.borrow().clone()
    }

    /// Returns the machine's node ID, if it is registered in `state`.
    pub(crate) fn node(&self, state: &State) -> Option<NodeId> {
        state.nodes.iter().find(|(_, node)| node.name == self.name).map(|(id, _)| *id)
    }

    pub(crate) fn set_extra_raft_sync_time(&self, time: Duration) {
        self.raft.borrow().set_extra_sync_time(time);
    }

    /// Returns a path that no drive has had.
    pub(crate) fn next_drive_name(&self) -> String {
        format!("{}/d{}", self.name, self.inserted_drives.replace(self.inserted_drives.get() + 1))
    }

    fn as_member(&self, network: &Network) -> ControlMember {
        let fallbacks = network.subnets()[1..].iter().map(|subnet| address_on(network, self.index, *subnet));
        ControlMember {
            disk: self.disk.get(),
            address: address(network, self.index).to_string(),
            fallback_addresses: fallbacks.map(|address| address.to_string()).collect(),
        }
    }
}

/// One run of `ashlard`.
pub(crate) struct Process {
    pub(crate) world: SimWorld,
    pub(crate) platform: SimPlatform,
    pub(crate) environment: SimEnvironment,
    /// Set once the engine has started.
    pub(crate) agent: OnceCell<Rc<Agent<SimEnvironment>>>,
    /// Number of host requests in flight.
    pub(crate) requests: Cell<u32>,
}

pub(crate) struct Cluster {
    pub(crate) simulation: Simulation,
    /// The scenario's own process.
    pub(crate) world: SimWorld,
    pub(crate) network: Network,
    /// Machines whose control traffic is blocked while replication still works.
    pub(crate) control_blocked: RefCell<BTreeSet<usize>>,
    pub(crate) hosts: RefCell<Vec<Rc<Host>>>,
    pub(crate) workload_host: RefCell<WorkloadHost>,
    pub(crate) host_log: HostLog,
    pub(crate) wait_checker: WaitChecker,
    pub(crate) histories: RefCell<BTreeMap<VolumeId, History>>,
    pub(crate) snapshots: RefCell<SnapshotModel>,
    pub(crate) backups: Backups,
    pub(crate) keys: Rc<Keys>,
    /// `None` in scripts, which check failed reads themselves.
    pub(crate) oracle: RefCell<Option<Oracle>>,
    /// Notified when a volume's configuration changes.
    pub(crate) changed: Notify,
    /// Proposals that match time out, and are kept in `delayed`.
    pub(crate) delay_filter: Cell<Option<CommandFilter>>,
    pub(crate) delayed: RefCell<Vec<Command>>,
    /// While set, the lists of a node's replicas arrive late.
    pub(crate) is_listing_delayed: Cell<bool>,
    /// While set, targets do not finish removing an export.
    pub(crate) is_unexport_delayed: Cell<bool>,
    /// A machine whose agent is not notified of changes to the cluster state.
    pub(crate) frozen_machine: Cell<Option<usize>>,
    /// Set while random requests must be too small to fill a slow link.
    pub(crate) is_load_light: Cell<bool>,
    pub(crate) full_periods: Cell<FullPeriods>,
    pub(crate) settings: ClusterSettings,
    move_checker: RefCell<MoveChecker>,
    removal_checker: RefCell<RemovalChecker>,
    machines: RefCell<Vec<Rc<Machine>>>,
    /// The newest state that any member has applied.
    latest: RefCell<VersionedState>,
    /// The instances that are no longer running.
    ended: RefCell<BTreeMap<Instance, Ending>>,
}

impl Cluster {
    pub(crate) fn new(simulation: &Simulation, settings: ClusterSettings) -> Rc<Self> {
        let world = simulation.world();
        let mut state = State::new(new_id(&world));
        if settings.faults.has(FaultClass::Upgrade) {
            state.feature_level = FeatureLevel::OLDEST;
        }
        let latest = VersionedState { revision: Revision::default(), state };
        Rc::new(Self {
            simulation: simulation.clone(),
            world,
            network: Network::new(simulation),
            control_blocked: RefCell::default(),
            hosts: RefCell::default(),
            workload_host: RefCell::new(WorkloadHost::attachment()),
            host_log: HostLog::default(),
            wait_checker: WaitChecker::default(),
            histories: RefCell::default(),
            snapshots: RefCell::new(SnapshotModel::new(simulation)),
            backups: Backups::default(),
            keys: Rc::new(Keys::new(simulation)),
            oracle: RefCell::default(),
            changed: Notify::new(),
            delay_filter: Cell::new(None),
            delayed: RefCell::default(),
            is_listing_delayed: Cell::new(false),
            is_unexport_delayed: Cell::new(false),
            frozen_machine: Cell::new(None),
            is_load_light: Cell::default(),
            full_periods: Cell::default(),
            settings,
            move_checker: RefCell::default(),
            removal_checker: RefCell::default(),
            machines: RefCell::default(),
            latest: RefCell::new(latest),
            ended: RefCell::default(),
        })
    }

    /// Calls `poll` after each change of the state, and at least once per `interval`, until the simulation ends.
    pub(crate) fn watch(self: &Rc<Self>, interval: Duration, poll: impl Fn() + 'static) {
        let cluster = Rc::clone(self);
        self.world.spawn(async move {
            loop {
                poll();
                timeout(&cluster.world, interval, cluster.changed.notified()).await;
            }
        });
    }

    /// Returns the machines that are not retired.
    pub(crate) fn machines(&self) -> Vec<Rc<Machine>> {
        self.machines.borrow().iter().filter(|machine| !machine.is_retired.get()).cloned().collect()
    }

    pub(crate) fn machine(&self, index: usize) -> Rc<Machine> {
        Rc::clone(&self.machines.borrow()[index])
    }

    /// Returns the drives of all machines, including retired ones.
    pub(crate) fn drives(&self) -> Vec<Rc<Drive>> {
        self.machines.borrow().iter().flat_map(|machine| machine.drives.borrow().clone()).collect()
    }

    pub(crate) fn processes(&self) -> Vec<Rc<Process>> {
        self.machines.borrow().iter().filter_map(|machine| machine.process()).collect()
    }

    /// Returns the process that leads in the highest term.
    pub(crate) fn leader(&self) -> Option<Rc<Process>> {
        let term = |process: &Rc<Process>| {
            let status = process.environment.raft.member()?.status();
            (status.role == Role::Leader).then_some(status.term)
        };
        self.processes().into_iter().filter(|process| term(process).is_some()).max_by_key(term)
    }

    pub(crate) fn versioned_state(&self) -> VersionedState {
        self.latest.borrow().clone()
    }

    pub(crate) fn state(&self) -> State {
        self.versioned_state().state
    }

    pub(crate) fn is_volatile(&self) -> bool {
        self.settings.drive.geometry.volatile_cache || self.settings.faults.has(FaultClass::CacheMode)
    }

    pub(crate) fn history(&self, volume: VolumeId) -> RefMut<'_, History> {
        let new =
            || History::new(if self.is_volatile() { Durability::Flushed } else { Durability::Acknowledged });
        RefMut::map(self.histories.borrow_mut(), |histories| histories.entry(volume).or_insert_with(new))
    }

    /// Calls the oracle, if the run has one, after it has accounted for what has happened to the drives. Each change to
    /// a model must be preceded by such a call.
    pub(crate) fn with_oracle<T>(&self, call: impl FnOnce(&mut Oracle, &Histories) -> T) -> Option<T> {
        let mut oracle = self.oracle.borrow_mut();
        let histories = self.histories.borrow();
        let oracle = oracle.as_mut()?;
        oracle.poll(&self.drives(), &histories);
        Some(call(oracle, &histories))
    }

    /// Returns whether a block may read as anything, because the operator has accepted the loss of one of `values`.
    pub(crate) fn is_accepted(
        &self,
        volume: VolumeId,
        block: u64,
        values: impl FnOnce() -> Vec<Value>,
    ) -> bool {
        self.oracle.borrow().as_ref().is_some_and(|oracle| oracle.is_accepted(volume, block, values))
    }

    /// Adds a host that connects to the nodes that are advertised now.
    pub(crate) fn attach_host(&self) -> Rc<Host> {
        let host = Rc::new(Host::new(format!("host{}", self.hosts.borrow().len())));
        self.hosts.borrow_mut().push(Rc::clone(&host));
        host
    }

    /// Starts a host for one volume on a storage node's machine.
    pub(crate) fn start_workload(&self, nqn: String, volume: VolumeId, machine: usize) -> Rc<Host> {
        self.simulation.note(format!("{nqn} starts on n{machine} with volume {volume}"));
        let workload = Workload { volume, machine, network: self.network.clone() };
        let host = Rc::new(Host::for_workload(nqn, workload));
        self.hosts.borrow_mut().push(Rc::clone(&host));
        host
    }

    /// Returns the machines at which discovery advertises a volume.
    fn advertised_machines(&self, id: VolumeId) -> Vec<usize> {
        let state = self.state();
        let nodes = state
            .volumes
            .get(&id)
            .map(|volume| failover::advertised_nodes(&state, id, volume))
            .unwrap_or_default();
        let machines = self.machines().into_iter();
        machines
            .filter(|machine| machine.node(&state).is_some_and(|node| nodes.contains(&node)))
            .map(|machine| machine.index)
            .collect()
    }

    /// Adds a stopped machine with one drive for each entry of `pools`.
    pub(crate) fn add_machine(&self, pools: &[&str]) -> Rc<Machine> {
        let index = self.machines.borrow().len();
        let machine = Rc::new(Machine {
            index,
            name: format!("n{index}"),
            drives: Drives::default(),
            inserted_drives: Cell::new(0),
            has_refused_restore: Cell::default(),
            accepts_outdated_backup: Cell::default(),
            is_retired: Cell::new(false),
            identity: Cell::new(None),
            pools: RefCell::default(),
            state_disk: Rc::default(),
            is_starved: Cell::new(false),
            metadata: Rc::default(),
            journal_positions: Rc::default(),
            progress: RefCell::default(),
            discarded_disk: Cell::new(None),
            raft: RefCell::default(),
            disk: Cell::new(DiskId(new_id(&self.world))),
            instances: RefCell::default(),
            process: RefCell::default(),
        });
        for pool in pools {
            let drive = self.insert_drive(&machine, pool);
            let mut configured = machine.pools.borrow_mut();
            configured.entry(drive.pool.clone()).or_default().devices.push(drive.path.clone());
        }
        self.machines.borrow_mut().push(Rc::clone(&machine));
        machine
    }

    /// Plugs in a new drive without telling the node.
    pub(crate) fn insert_drive(&self, machine: &Machine, pool: &str) -> Rc<Drive> {
        let name = machine.next_drive_name();
        let lanes = self.settings.lanes.get().unwrap_or(self.simulation.random().between(1, 3) as u32);
        let drive = Rc::new(Drive::new(
            &self.world,
            &self.keys,
            &name,
            pool,
            DriveGeometry { lanes, slabs: self.settings.slabs, journal_blocks: self.settings.journal_blocks },
            self.settings.drive.clone(),
        ));
        if self.settings.faults.damages_drives() {
            drive.track_writes();
        }
        self.simulation.note(format!("drive {name} for pool {pool} is {}", drive.id));
        machine.drives.borrow_mut().push(Rc::clone(&drive));
        drive
    }

    /// Discards every member and makes `founder` the only member of a new or restored control plane. All other machines
    /// join it by themselves.
    pub(crate) fn bootstrap(&self, founder: &Machine, backup: Option<VersionedState>) {
        for process in &self.processes() {
            process.environment.raft.stop();
        }
        for machine in self.machines.borrow().iter() {
            machine.identity.take();
            machine.raft.take();
            machine.disk.set(DiskId(new_id(&self.world)));
        }
        let mut state = backup.as_ref().map_or_else(|| self.state(), |backup| backup.state.clone());
        let id = MemberId(state.last_member.0 + 1);
        if let Some(backup) = backup {
            self.snapshots.borrow().restore();
            recovery::reset_for_recovery(
                &mut state,
                backup.revision.incarnation,
                id,
                founder.as_member(&self.network),
                ClusterChange::Restored,
            );
        } else {
            state.last_member = id;
            state.members.insert(id, founder.as_member(&self.network));
        }
        let incarnation = self.versioned_state().revision.incarnation + 1;
        let identity = Identity { cluster: state.cluster, incarnation, id, disk: founder.disk.get() };
        bootstrap_from_state(&mut *founder.raft.borrow_mut(), identity, &state).expect("bootstrap member");
        founder.identity.set(Some(identity));
        self.latest
            .replace(VersionedState { revision: Revision { incarnation, revision: state.revision }, state });
    }

    /// Powers a machine off and erases everything but its drives and its configuration file.
    pub(crate) fn reinstall(&self, machine: &Machine) {
        self.cut_power(machine);
        machine.identity.take();
        machine.raft.take();
        machine.disk.set(DiskId(new_id(&self.world)));
        machine.metadata.take();
        machine.journal_positions.take();
        machine.progress.take();
    }

    /// Kills a machine's process.
    pub(crate) fn kill(&self, machine: &Machine) {
        if let Some(process) = machine.process.take() {
            self.simulation.kill(process.world.process());
            self.network.process_ended();
            process.environment.raft.stop();
            let instances = machine.instances.borrow().keys().copied().collect();
            self.record_ending(instances, Ending::Killed);
        }
    }

    fn record_ending(&self, instances: Vec<Instance>, ending: Ending) {
        self.ended.borrow_mut().extend(instances.into_iter().map(|instance| (instance, ending)));
        self.update_histories();
    }

    pub(crate) fn cut_power(&self, machine: &Machine) {
        self.kill(machine);
        for host in self.hosts.borrow().iter() {
            if host.is_running() && host.machine() == Some(machine.index) {
                self.simulation.note(format!("{} dies with {}", host.nqn, machine.name));
                host.state.set(HostState::Dead);
            }
        }
        for drive in machine.drives.borrow().iter() {
            drive.device.lose_power();
        }
        machine.raft.borrow().lose_power(&mut self.simulation.random());
        if self.is_volatile() {
            let mut instances = machine.instances.take();
            self.wait_checker.note_power_loss(&instances);
            // Such a process has made every write durable, even if the caches were turned on later (PROTOCOL S30).
            instances.retain(|_, opened| opened.volatile.get() || !opened.durable.get());
            self.record_ending(instances.into_keys().collect(), Ending::LostCache);
        }
    }

    fn observe(self: &Rc<Self>, member: &SimMember) {
        let revision = revision(member);
        let state = member.state();
        if revision <= self.latest.borrow().revision || !state.members.contains_key(&member.identity().id) {
            return;
        }
        let previous = self.versioned_state();
        if let Err(violation) = state.check_invariants() {
            self.simulation.fail(violation.to_string());
        }
        if let Err(violation) = self.move_checker.borrow_mut().observe(&previous.state, member) {
            self.simulation.fail(violation);
        }
        self.check_removals(&previous.state, state);
        let replica_wait = self.settings.replica_wait.get();
        self.wait_checker.observe(&self.world, replica_wait, &previous.state, state, &self.ended.borrow());
        for id in state.changed_volumes(&previous.state) {
            self.simulation.note(format!("committed: {}", describe(state, id)));
            self.changed.notify_all();
        }
        self.latest.replace(VersionedState { revision, state: state.clone() });
        self.observe_backups();
        self.update_histories();
    }

    fn check_removals(&self, previous: &State, state: &State) {
        let ended = self.ended.borrow().keys().copied().collect();
        let mut checker = self.removal_checker.borrow_mut();
        let outcome = self
            .with_oracle(|oracle, _| checker.observe(previous, state, &ended, Some(oracle)))
            .unwrap_or_else(|| checker.observe(previous, state, &ended, None));
        if let Err(violation) = outcome {
            self.simulation.fail(violation);
        }
    }

    /// Returns the incarnation of the control plane that has the latest state.
    pub(crate) fn incarnation(&self) -> u64 {
        self.latest.borrow().revision.incarnation
    }

    pub(crate) fn update_histories(&self) {
        let state = self.state();
        for (id, volume) in &state.volumes {
            let mut history = self.history(*id);
            let partly_durable = self.wait_checker.durable.borrow();
            history.observe(
                *id,
                volume,
                &self.ended.borrow(),
                &partly_durable,
                self.oracle.borrow().as_ref(),
            );
            // An import that fails deletes its volume.
            history.may_be_deleted |= volume.contents == Contents::Importing;
            self.keys.observe(*id, volume);
            self.observe_population(*id, volume, &mut history.model);
            self.snapshots.borrow_mut().observe_record(*id, volume, &mut history.model);
        }
        self.with_oracle(|oracle, histories| oracle.observe(&state, histories));
    }

    fn is_open(&self, from: usize, to: usize) -> bool {
        let blocked = self.control_blocked.borrow();
        let is_blocked = blocked.contains(&from) || blocked.contains(&to);
        from == to || (self.network.is_open(from, to) && !is_blocked)
    }

    /// Draws the delay of one control message. It waits in the queues of `subnet`.
    fn delay(&self, subnet: Subnet, from: usize, to: usize) -> Duration {
        let max_us = if self.world.random().is_multiple_of(100) { 100_000 } else { 500 };
        let latency = Duration::from_micros(self.world.random() % max_us);
        latency + self.network.queue_delay(subnet, from, to) + self.network.retransmission_delay(from, to)
    }

    fn machine_of(&self, member: MemberId) -> Option<Rc<Machine>> {
        let is_member =
            |machine: &&Rc<Machine>| machine.identity.get().is_some_and(|identity| identity.id == member);
        self.machines.borrow().iter().find(is_member).cloned()
    }

    pub(crate) fn send(&self, from: usize, envelope: Envelope) {
        let Some(to) = self.machine_of(envelope.to) else { return };
        if !self.is_open(from, to.index) || !self.knows_address(from, envelope.to, to.index) {
            return;
        }
        let Some(process) = to.process() else { return };
        let raft = Rc::clone(&process.environment.raft);
        raft.address_book.borrow_mut().add_hint(envelope.from, address(&self.network, from).to_string());
        let subnet = self.selected_subnet(from, to.index);
        if self.network.is_open_on(subnet, from, to.index) {
            self.simulation.after(self.delay(subnet, from, to.index), move || raft.receive(envelope));
        } else if let Some(sender) = self.machine(from).process() {
            // TCP delivers the message after a short failure. A longer one makes the sender give up the connection.
            let network = self.network.clone();
            let world = sender.world.clone();
            let to = to.index;
            sender.world.spawn(async move {
                let repaired = wait_until(&world, || network.is_open_on(subnet, from, to));
                if timeout(&world, RETRANSMISSION_TIME_MAX, repaired).await.is_some() {
                    raft.receive(envelope);
                }
            });
        }
    }

    /// Runs `handler` on another machine. A partition delays the request, which may arrive after the caller has given
    /// up or died.
    pub(crate) async fn call<T: 'static>(
        self: &Rc<Self>,
        from: usize,
        to: usize,
        handler: impl AsyncFnOnce(Rc<Process>) -> Option<T> + 'static,
    ) -> Option<T> {
        let cluster = Rc::clone(self);
        let process = self.machines.borrow().get(to)?.process()?;
        let exchange = async move {
            // The response takes the caller's connection, and a call is repeated when that moves to another subnet.
            let subnet = || cluster.selected_subnet(from, to);
            let transmit = async |from, to| {
                cluster.world.sleep(cluster.delay(subnet(), from, to)).await;
                let is_open = || {
                    cluster.is_open(from, to)
                        && (from == to || cluster.network.is_open_on(subnet(), from, to))
                };
                let opened = wait_until(&cluster.world, is_open);
                timeout(&cluster.world, CALL_TIMEOUT, opened).await
            };
            transmit(from, to).await?;
            let response = run_in(&process.world.clone(), handler(process)).await?;
            transmit(to, from).await?;
            response
        };
        run_in(&self.world, exchange).await?
    }
}
