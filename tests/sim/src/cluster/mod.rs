//! Machines, their processes, and the calls between them that gRPC carries in production.

mod environment;

use std::cell::{Cell, OnceCell, RefCell, RefMut};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_agent::{Agent, Environment, NodeInfo, VersionedState};
use ashlar_control::Command;
use ashlar_control::ids::{DiskId, Instance, MemberId, NodeId, StartToken, VolumeId};
use ashlar_control::leader::Reconcilers;
use ashlar_control::membership::{JoinRequest, plan_join};
use ashlar_control::raft::{Envelope, Identity, Member, MemberChange, Role, bootstrap_from_state};
use ashlar_control::state::{ClusterChange, ControlMember, Population, Revision, State};
use ashlar_io::World;
use ashlar_io::sync::Notify;
use ashlar_sim::model::Durability;
use ashlar_sim::network::Network;
use ashlar_sim::{ProcessSettings, SimWorld, Simulation};
use ashlar_volume::{Engine, EngineError, PoolSettings, RecoverError};

pub(crate) use self::environment::SimEnvironment;
use crate::backups::{self, Backups};
use crate::database::{MetadataDatabase, RaftDatabase, Rows, StateDisk};
use crate::drive::Drive;
use crate::encryption::Keys;
use crate::fault_classes::FaultClass;
use crate::health::HostLog;
use crate::history::{Ending, History};
use crate::multipath::Host;
use crate::oracle::Oracle;
use crate::platform::{Drives, SimNode, SimPlatform};
use crate::raft::{SimMember, revision};
use crate::rpc::{address, new_id, now_ms, run_in, timeout, wait_until};
use crate::settings::ClusterSettings;
use crate::snapshot_model::SnapshotModel;
use crate::trace::describe;
use crate::wait_checker::WaitChecker;

/// How long a call waits for a leader or for a partition to heal.
const CALL_TIMEOUT: Duration = Duration::from_secs(8);

const RETRY_DELAY: Duration = Duration::from_millis(100);

const TOKEN_TTL_MS: u64 = 10_000;

/// The time that a moved member spends probing its previous address.
const ANNOUNCE_DELAY: Duration = Duration::from_secs(2);

/// Maximum drift of each clock, so that two clocks differ by at most 1% (PROTOCOL R12).
const DRIFT_PPM_MAX: u64 = 5_000;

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
    pub(crate) identity: Cell<Option<Identity>>,
    pub(crate) state_disk: Rc<Cell<StateDisk>>,
    /// Set while the process gets only a small share of a CPU.
    pub(crate) is_starved: Cell<bool>,
    /// The pools in the configuration file.
    pools: RefCell<BTreeMap<String, PoolSettings>>,
    pub(crate) metadata: Rc<RefCell<Rows>>,
    pub(crate) journal_positions: Rc<RefCell<Option<Vec<u8>>>>,
    raft: RefCell<RaftDatabase>,
    disk: Cell<DiskId>,
    instances: RefCell<Vec<Instance>>,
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

    /// Returns a path that no drive has had.
    pub(crate) fn next_drive_name(&self) -> String {
        format!("{}/d{}", self.name, self.inserted_drives.replace(self.inserted_drives.get() + 1))
    }

    fn as_member(&self, network: &Network) -> ControlMember {
        ControlMember { disk: self.disk.get(), address: address(network, self.index).to_string() }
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
    pub(crate) full_periods: Cell<crate::full_pools::FullPeriods>,
    pub(crate) settings: ClusterSettings,
    machines: RefCell<Vec<Rc<Machine>>>,
    /// The newest state that any member has applied.
    latest: RefCell<VersionedState>,
    /// The instances that are no longer running.
    ended: RefCell<BTreeMap<Instance, Ending>>,
}

impl Cluster {
    pub(crate) fn new(simulation: &Simulation, settings: ClusterSettings) -> Rc<Self> {
        let world = simulation.world();
        let latest = VersionedState { revision: Revision::default(), state: State::new(new_id(&world)) };
        Rc::new(Self {
            simulation: simulation.clone(),
            world,
            network: Network::new(simulation),
            control_blocked: RefCell::default(),
            hosts: RefCell::default(),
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
            full_periods: Cell::default(),
            settings,
            machines: RefCell::default(),
            latest: RefCell::new(latest),
            ended: RefCell::default(),
        })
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
        self.settings.drive.geometry.volatile_cache
    }

    pub(crate) fn history(&self, volume: VolumeId) -> RefMut<'_, History> {
        let new =
            || History::new(if self.is_volatile() { Durability::Flushed } else { Durability::Acknowledged });
        RefMut::map(self.histories.borrow_mut(), |histories| histories.entry(volume).or_insert_with(new))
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
            is_retired: Cell::new(false),
            identity: Cell::new(None),
            pools: RefCell::default(),
            state_disk: Rc::default(),
            is_starved: Cell::new(false),
            metadata: Rc::default(),
            journal_positions: Rc::default(),
            raft: RefCell::default(),
            disk: Cell::new(DiskId(new_id(&self.world))),
            instances: RefCell::default(),
            process: RefCell::default(),
        });
        for pool in pools {
            let drive = self.insert_drive(&machine, pool);
            machine
                .pools
                .borrow_mut()
                .entry(drive.pool.clone())
                .or_default()
                .devices
                .push(drive.path.clone());
        }
        self.machines.borrow_mut().push(Rc::clone(&machine));
        machine
    }

    /// Plugs in a new drive without telling the node.
    pub(crate) fn insert_drive(&self, machine: &Machine, pool: &str) -> Rc<Drive> {
        let name = machine.next_drive_name();
        let lanes = self.settings.lanes.get().unwrap_or(self.simulation.random().between(1, 3) as u32);
        let drive = Rc::new(Drive::new(
            (&self.world, &self.keys),
            &name,
            pool,
            (lanes, self.settings.slabs, self.settings.journal_blocks),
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
        self.processes().iter().for_each(|process| process.environment.raft.stop());
        for machine in self.machines.borrow().iter() {
            drop((machine.identity.take(), machine.raft.take()));
            machine.disk.set(DiskId(new_id(&self.world)));
        }
        let mut state = backup.as_ref().map_or_else(|| self.state(), |backup| backup.state.clone());
        let id = MemberId(state.last_member.0 + 1);
        if let Some(backup) = backup {
            self.snapshots.borrow().restore();
            state.reset_for_recovery(
                backup.revision.incarnation,
                (id, founder.as_member(&self.network)),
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

    /// Starts a machine's process unless it is running. The number of cores can change with every start.
    pub(crate) fn start(self: &Rc<Self>, machine: &Rc<Machine>) {
        if machine.process().is_some() || machine.is_retired.get() {
            return;
        }
        let mut random = self.simulation.random();
        let drift_ppm = random.below(2 * DRIFT_PPM_MAX + 1) as i32 - DRIFT_PPM_MAX as i32;
        let world =
            self.simulation.start(ProcessSettings { drift_ppm, ..ProcessSettings::named(&machine.name) });
        let network = self.network.clone();
        let drives = Rc::clone(&machine.drives);
        let journal_positions = Rc::clone(&machine.journal_positions);
        let node =
            SimNode { world: world.clone(), machine: machine.index, network, drives, journal_positions };
        let process = Rc::new(Process {
            world: world.clone(),
            platform: SimPlatform::start(
                node,
                self.settings.cores.get().unwrap_or(random.between(1, 4) as u16),
            ),
            environment: SimEnvironment {
                cluster: Rc::downgrade(self),
                world: world.clone(),
                entropy: self.keys.entropy.clone(),
                machine: machine.index,
                raft: Rc::default(),
                exports: Rc::default(),
                fences: Rc::default(),
                associations: Rc::default(),
            },
            agent: OnceCell::new(),
            requests: Cell::new(0),
        });
        machine.process.replace(Some(Rc::clone(&process)));
        world.spawn(Rc::clone(self).run_node(Rc::clone(machine), process));
    }

    async fn run_node(self: Rc<Self>, machine: Rc<Machine>, process: Rc<Process>) {
        let world = &process.world;
        // The service manager restarts the daemon until it can open its databases.
        wait_until(world, || machine.state_disk.get() < StateDisk::Full).await;
        let store = MetadataDatabase {
            world: world.clone(),
            rows: Rc::clone(&machine.metadata),
            disk: Rc::clone(&machine.state_disk),
        };
        let settings = self.settings.engine(machine.pools.borrow().clone());
        let engine =
            Engine::start(process.platform.clone(), store, settings, || panic!("metadata was rolled back"));
        let agent = match engine.await {
            Err(EngineError::Recover(RecoverError::Outdated(_))) => {
                return machine.has_refused_restore.set(true);
            }
            engine => Agent::start(engine.expect("start engine"), process.environment.clone()),
        };
        let zone = ("zone".to_owned(), (machine.index.saturating_sub(1) % 3).to_string());
        agent.start_registration(NodeInfo {
            name: machine.name.clone(),
            addresses: Vec::new(),
            topology: self.settings.faults.has(FaultClass::Zones).then_some(zone).into_iter().collect(),
            slow_threshold: Duration::from_millis(10),
        });
        machine.instances.borrow_mut().push(agent.local().instance);
        let node = process.agent.get_or_init(|| agent).local().node;
        self.keys.supply(&process);
        backups::run_jobs(&self, &process, node);
        world.spawn(Rc::clone(&self).discover_peers(Rc::clone(&process)));
        world.spawn(Rc::clone(&self).announce_address(Rc::clone(&machine), process.environment.clone()));
        loop {
            let Some(identity) = machine.identity.get() else {
                world.sleep(RETRY_DELAY).await;
                self.join(&machine, node).await;
                continue;
            };
            if machine.state_disk.get() == StateDisk::Exhausted {
                world.sleep(RETRY_DELAY).await;
                continue;
            }
            machine.raft.borrow().mount(&machine.state_disk);
            let member = Member::start(identity, machine.raft.borrow().clone(), self.settings.raft.clone());
            let member = (
                member.expect("start member"),
                Reconcilers::new(self.settings.rebuild_after, world.random()),
            );
            let send = |envelope| self.send(machine.index, envelope);
            let ended =
                process.environment.raft.run(world, member, send, |member| self.observe(member)).await;
            ended.expect("Raft member has no fatal error");
            // A member that was removed stays stopped.
            wait_until(world, || {
                process.environment.raft.has_failed.take() || machine.identity.get() != Some(identity)
            })
            .await;
        }
    }

    /// Makes one attempt to add a machine to the Raft group, with a new join token.
    async fn join(self: &Rc<Self>, machine: &Machine, node: NodeId) -> Option<()> {
        let new = machine.as_member(&self.network);
        let hash = self.world.random().to_string();
        let disk = new.disk;
        let cluster = Rc::clone(self);
        let index = machine.index;
        let name = machine.name.clone();
        let address = new.address.clone();
        let request = JoinRequest { token_hash: hash.clone(), disk, node: Some(node), name, address };
        let handler = async move |leader: Rc<Process>| {
            let environment = &leader.environment;
            let now_ms = now_ms(&leader.world);
            let identity = environment.identity()?;
            environment
                .propose(Command::AddToken { hash, expires_at_ms: now_ms + TOKEN_TTL_MS })
                .await
                .ok()?
                .ok()?;
            let command = plan_join(&environment.read().await.ok()?.state, request, now_ms).ok()?;
            environment.propose(command).await.ok()?.ok()?;
            // A request from before a restore would add an orphaned member, which only an operator removes.
            if cluster.machine(index).disk.get() != disk {
                return None;
            }
            environment.raft.submit(|member| member.change_members(&MemberChange::Add(vec![new])).ok()).await;
            let state = environment.raft.versioned_state()?.state;
            let (&id, _) = state.members.iter().find(|(_, member)| member.disk == disk)?;
            Some(Identity { id, disk, ..identity })
        };
        let leader = self.leader()?.environment.machine;
        let identity = self.call((machine.index, leader), handler).await?;
        // A restore may have replaced the control directory meanwhile.
        (machine.disk.get() == disk).then(|| machine.identity.set(Some(identity)))
    }

    /// Keeps a member's registered address up to date.
    async fn announce_address(self: Rc<Self>, machine: Rc<Machine>, environment: SimEnvironment) {
        let mut seen = None;
        loop {
            let VersionedState { revision, state } = environment.wait_for_change(seen.take()).await;
            let ControlMember { disk, address } = machine.as_member(&self.network);
            match state.members.iter().find(|(_, known)| known.disk == disk && known.address != address) {
                Some((&member, _)) => {
                    environment.world.sleep(ANNOUNCE_DELAY).await;
                    let token = StartToken(disk.0);
                    _ = environment
                        .propose(Command::SetAddress { member, disk, address, previous: None, token })
                        .await;
                }
                None => seen = Some(revision),
            }
        }
    }

    /// Powers a machine off and erases everything but its drives and its configuration file.
    pub(crate) fn reinstall(&self, machine: &Machine) {
        self.cut_power(machine);
        drop((
            machine.identity.take(),
            machine.raft.take(),
            machine.metadata.take(),
            machine.journal_positions.take(),
        ));
    }

    /// Kills a machine's process.
    pub(crate) fn kill(&self, machine: &Machine) {
        if let Some(process) = machine.process.take() {
            self.simulation.kill(process.world.process());
            self.network.process_ended();
            process.environment.raft.stop();
            self.record_ending(machine.instances.borrow().clone(), Ending::Killed);
        }
    }

    fn record_ending(&self, instances: Vec<Instance>, ending: Ending) {
        self.ended.borrow_mut().extend(instances.into_iter().map(|instance| (instance, ending)));
        self.update_histories();
    }

    pub(crate) fn cut_power(&self, machine: &Machine) {
        self.kill(machine);
        machine.drives.borrow().iter().for_each(|drive| drive.device.lose_power());
        machine.raft.borrow().lose_power(&mut self.simulation.random());
        if self.is_volatile() {
            self.wait_checker.note_power_loss(machine.instances.borrow().clone());
            self.record_ending(machine.instances.take(), Ending::LostCache);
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
            self.simulation.fail(violation);
        }
        self.wait_checker.observe(self, &previous.state, state, &self.ended.borrow());
        for id in state.changed_volumes(&previous.state) {
            self.simulation.note(format!("committed: {}", describe(state, id)));
            self.changed.notify_all();
        }
        self.latest.replace(VersionedState { revision, state: state.clone() });
        self.observe_backups();
        self.update_histories();
    }

    pub(crate) fn update_histories(&self) {
        let state = self.state();
        for (id, volume) in &state.volumes {
            let mut history = self.history(*id);
            history.observe((*id, volume), &self.ended.borrow(), self.oracle.borrow().as_ref());
            // An import that fails deletes its volume.
            history.may_be_deleted |= volume.history.population == Some(Population::Import);
            self.keys.observe(*id, volume);
            self.observe_population(*id, volume, &mut history.model);
            self.snapshots.borrow_mut().observe_record(*id, volume, &mut history.model);
        }
        self.with_oracle(|oracle, histories| oracle.observe(&state, histories));
    }

    fn is_open(&self, from: usize, to: usize) -> bool {
        let blocked = self.control_blocked.borrow();
        from == to || self.network.is_open(from, to) && !blocked.contains(&from) && !blocked.contains(&to)
    }

    fn latency(&self) -> Duration {
        let max_us = if self.world.random().is_multiple_of(100) { 100_000 } else { 500 };
        Duration::from_micros(self.world.random() % max_us)
    }

    fn machine_of(&self, member: MemberId) -> Option<Rc<Machine>> {
        let is_member =
            |machine: &&Rc<Machine>| machine.identity.get().is_some_and(|identity| identity.id == member);
        self.machines.borrow().iter().find(is_member).cloned()
    }

    fn send(&self, from: usize, envelope: Envelope) {
        let to = self
            .machine_of(envelope.to)
            .filter(|to| self.is_open(from, to.index) && self.knows_address(from, envelope.to, to.index));
        if let Some(process) = to.and_then(|to| to.process()) {
            let raft = Rc::clone(&process.environment.raft);
            raft.address_book.borrow_mut().add_hint(envelope.from, address(&self.network, from).to_string());
            let delay = self.latency() + self.network.retransmission_delay(from, process.environment.machine);
            self.simulation.after(delay, move || raft.receive(envelope));
        }
    }

    /// Runs `handler` on another machine. A partition delays the request, which may arrive after the caller has given
    /// up or died.
    pub(crate) async fn call<T: 'static>(
        self: &Rc<Self>,
        (from, to): (usize, usize),
        handler: impl AsyncFnOnce(Rc<Process>) -> Option<T> + 'static,
    ) -> Option<T> {
        let cluster = Rc::clone(self);
        let process = self.machines.borrow().get(to)?.process()?;
        let exchange = async move {
            let transmit = async |from, to| {
                cluster.world.sleep(cluster.latency() + cluster.network.retransmission_delay(from, to)).await;
                timeout(
                    &cluster.world,
                    CALL_TIMEOUT,
                    wait_until(&cluster.world, || cluster.is_open(from, to)),
                )
                .await
            };
            transmit(from, to).await?;
            let response = run_in(&process.world.clone(), handler(process)).await?;
            transmit(to, from).await.and(response)
        };
        run_in(&self.world, exchange).await?
    }
}
