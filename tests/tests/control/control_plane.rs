//! Adapts the real control plane to the simulator's interface.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::Command;
use ashlar_control::apply::{Outcome, Rejection};
use ashlar_control::command::{InSyncChange, Placement, PrimaryChange, PrimaryChangeCause};
use ashlar_control::ids::{self, Instance, MemberId, NodeId, PoolId, SegmentId, VolumeId};
use ashlar_control::raft::Completion;
use ashlar_control::state::{self, BlockSize, FailureDomain, State, Volume};
use ashlar_control::takeover::{self, ReachedReplicas, TakeoverBlocked};
use ashlar_io::World as _;
use ashlar_replication::{MembershipError, RemovalReason, ReplicaId};
use ashlar_sim::scenarios::nodes::{
    ConfigChange, ControlPlane, ControlPlaneSetup, MACHINES, NodeInstance, Requester, VolumeConfig,
};
use ashlar_sim::{Random, SimWorld, Simulation};
use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use uuid::Uuid;

use crate::raft_group::{Deployment, MEMBERS, RaftGroup};

/// The only volume. Its size does not matter here.
const VOLUME: VolumeId = VolumeId(Uuid::from_u128(7));
const BYTES: u64 = 64 << 20;

/// Interval between reconciliation passes.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(20);

/// Maximum delay of a request that arrives after its sender has given up.
const LATE_MAX_US: u64 = 10_000_000;

/// Shared handle to the simulated control plane.
#[derive(Clone)]
pub(crate) struct RaftControlPlane(Rc<Inner>);

struct Inner {
    simulation: Simulation,
    world: SimWorld,
    raft_group: RaftGroup,
    deployment: Deployment,
    random: RefCell<Random>,
    replicas: Vec<ReplicaId>,
    is_volatile: bool,
    /// Instance ID of the running process on each machine.
    running: RefCell<BTreeMap<usize, Uuid>>,
    /// The requested primary and the epoch it must exceed, until the change is committed.
    desired_primary: Cell<Option<(NodeInstance, u32)>>,
    is_deleted: Cell<bool>,
    /// Freed replicas that have not been reported yet.
    freed: RefCell<BTreeSet<ReplicaId>>,
    /// The newest configuration applied by any member.
    newest: RefCell<VolumeConfig>,
    /// Whether the control plane is unreachable from all machines.
    is_down: Cell<bool>,
    /// Machines that are partitioned from the control plane.
    cut: RefCell<BTreeSet<usize>>,
    /// Number of delayed commands so far.
    late: Cell<u32>,
}

fn node(machine: usize) -> NodeId {
    NodeId(Uuid::from_u128(machine as u128 + 1))
}

fn pool(machine: usize) -> PoolId {
    PoolId(Uuid::from_u128(machine as u128 + 11))
}

fn as_primary(primary: NodeInstance) -> state::Primary {
    state::Primary { node: node(primary.machine), instance: Instance(primary.instance) }
}

fn unavailable() -> MembershipError {
    MembershipError::Unavailable("no response from the control plane".to_owned())
}

/// Returns the volume if the requester holds the current primary epoch.
fn volume_of(state: &State, requester: Requester) -> Result<&Volume, MembershipError> {
    let volume =
        state.volumes.get(&VOLUME).ok_or(MembershipError::NotPrimary { epoch: requester.epoch + 1 })?;
    match volume.primary_epoch == requester.epoch {
        true => Ok(volume),
        false => Err(MembershipError::NotPrimary { epoch: volume.primary_epoch }),
    }
}

impl RaftControlPlane {
    pub(crate) fn bootstrap(cast: ControlPlaneSetup, deployment: Deployment) -> Rc<dyn ControlPlane> {
        let ControlPlaneSetup { simulation, network, replicas, is_volatile, mut random } = cast;
        let raft_group = RaftGroup::bootstrap(&simulation, &network, deployment, random.fork());
        let members = replicas.iter().map(|replica| (*replica, Uuid::nil())).collect();
        let newest =
            VolumeConfig { epoch: 0, primary: None, membership: 0, members, to_free: BTreeSet::new() };
        let plane = Self(Rc::new(Inner {
            world: simulation.world(),
            simulation,
            raft_group,
            deployment,
            random: RefCell::new(random),
            replicas,
            is_volatile,
            running: RefCell::default(),
            desired_primary: Cell::default(),
            is_deleted: Cell::default(),
            freed: RefCell::default(),
            newest: RefCell::new(newest),
            is_down: Cell::default(),
            cut: RefCell::default(),
            late: Cell::default(),
        }));
        if deployment == Deployment::Dedicated {
            (0..MEMBERS).for_each(|slot| plane.0.raft_group.start(slot));
        }
        let this = plane.clone();
        plane.0.world.spawn(async move {
            loop {
                this.0.world.sleep(RECONCILE_INTERVAL).await;
                this.reconcile().await;
            }
        });
        Rc::new(plane)
    }

    /// Extracts the volume's configuration from the control plane state.
    fn decided(&self, state: &State) -> VolumeConfig {
        let left = state.tombstones.values().flat_map(BTreeMap::keys).map(|id| ReplicaId(id.0)).collect();
        let known = self.0.newest.borrow().clone();
        let Some(volume) = state.volumes.get(&VOLUME) else {
            let members = if self.0.is_deleted.get() { BTreeMap::new() } else { known.members };
            return VolumeConfig { primary: None, members, to_free: left, ..known };
        };
        let primary = volume.primary.map(|primary| NodeInstance {
            machine: (0..MACHINES)
                .find(|machine| node(*machine) == primary.node)
                .expect("primary is a known node"),
            instance: primary.instance.0,
        });
        let segment = &volume.segments[0];
        let member =
            |(id, replica): (&ids::ReplicaId, &state::Replica)| Some((ReplicaId(id.0), replica.in_sync?.0));
        let members = segment.replicas.iter().filter_map(member).collect();
        VolumeConfig {
            epoch: volume.primary_epoch,
            primary,
            membership: segment.membership_epoch,
            members,
            to_free: left,
        }
    }

    /// Records the newest configuration for use by the scenario.
    fn record(&self, state: &State) -> VolumeConfig {
        let decided = self.decided(state);
        let is_newer = {
            let known = self.0.newest.borrow();
            (decided.epoch, decided.membership) >= (known.epoch, known.membership)
        };
        if is_newer {
            self.0.newest.replace(decided.clone());
        }
        decided
    }

    /// Returns the member that a machine contacts.
    fn slot(&self, machine: usize) -> usize {
        machine % MEMBERS
    }

    /// Simulates network delay and loss. Returns whether the message is delivered.
    async fn reach(&self, machine: usize) -> bool {
        let delay = {
            let mut random = self.0.random.borrow_mut();
            let slowest = if random.one_in(8) { 200_000 } else { 2_000 };
            random.below(slowest)
        };
        self.0.world.sleep(Duration::from_micros(delay)).await;
        let is_reachable = !self.0.is_down.get() && !self.0.cut.borrow().contains(&machine);
        is_reachable && !self.0.random.borrow_mut().one_in(12)
    }

    /// Proposes pending changes: node registration, volume creation, promotion and deletion.
    async fn reconcile(&self) {
        let running = self.0.running.borrow().clone();
        for (machine, instance) in running {
            self.register(machine, instance).await;
        }
        let Some(leader) = self.0.raft_group.any_leader() else { return };
        let volume = self.0.raft_group.state(leader, |state| {
            self.record(state);
            let all = (0..MACHINES).all(|machine| state.pools.contains_key(&pool(machine)));
            (all, state.volumes.get(&VOLUME).map(|volume| volume.primary_epoch))
        });
        let command = match volume {
            Some((true, None)) if !self.0.is_deleted.get() => Some(self.create_command()),
            Some((_, Some(epoch))) => self.next_step(epoch),
            _ => None,
        };
        if let Some(command) = command {
            self.0.raft_group.propose(leader, command, |_, state| drop(self.record(state))).await;
        }
        if self.0.is_deleted.get() {
            let gone = Command::DeleteVolume { volume: VOLUME };
            self.0.raft_group.propose(leader, gone, |_, state| drop(self.record(state))).await;
            self.free(leader).await;
        }
    }

    async fn free(&self, leader: usize) {
        let freed = self.0.freed.take();
        for (machine, replica) in self.0.replicas.iter().enumerate().filter(|(_, id)| freed.contains(id)) {
            let replicas = BTreeSet::from([ids::ReplicaId(replica.0)]);
            let command = Command::ClearTombstones { pool: pool(machine), replicas };
            self.0.raft_group.propose(leader, command, |_, state| drop(self.record(state))).await;
        }
    }

    /// Returns the command that changes the primary, if a change is pending.
    fn next_step(&self, epoch: u32) -> Option<Command> {
        let primary = match self.0.is_deleted.get() {
            true => None,
            false => {
                let (desired_primary, after) = self.0.desired_primary.get()?;
                let runs =
                    self.0.running.borrow().get(&desired_primary.machine) == Some(&desired_primary.instance);
                let now = self.config();
                if !runs || now.epoch > after && now.primary == Some(desired_primary) {
                    self.0.desired_primary.take();
                    return None;
                }
                Some(desired_primary)
            }
        };
        let moves = vec![PrimaryChange {
            volume: VOLUME,
            epoch,
            primary: primary.map(as_primary),
            cause: PrimaryChangeCause::Requested,
        }];
        Some(Command::ChangePrimaries { moves })
    }

    async fn register(&self, machine: usize, instance: Uuid) {
        let slot = self.slot(machine);
        let is_known = self.0.raft_group.state(slot, |state| {
            let known = state.nodes.get(&node(machine)).is_some_and(|node| node.instance.0 == instance);
            known && state.pools.contains_key(&pool(machine))
        });
        if is_known != Some(false) || !self.reach(machine).await {
            return;
        }
        let node_command = Command::RegisterNode {
            node: node(machine),
            name: format!("n{machine}"),
            instance: Instance(instance),
            member: MemberId(slot as u64 + 1),
            addresses: Vec::new(),
            topology: BTreeMap::new(),
        };
        let pool_command = Command::SetPool {
            pool: pool(machine),
            node: node(machine),
            name: "fast".to_owned(),
            class: "nvme".to_owned(),
            capacity_bytes: BYTES,
            is_volatile: self.0.is_volatile,
        };
        for command in [node_command, pool_command] {
            self.0.raft_group.propose(slot, command, |_, _| ()).await;
        }
    }

    fn create_command(&self) -> Command {
        let placed = |(machine, replica): (usize, &ReplicaId)| Placement {
            replica: ids::ReplicaId(replica.0),
            pool: pool(machine),
        };
        Command::CreateVolume {
            volume: VOLUME,
            name: "db".to_owned(),
            bytes: BYTES,
            segment_bytes: BYTES,
            shards: 2,
            replica_count: 3,
            domain: FailureDomain::Node,
            class: None,
            block_size: BlockSize::default(),
            preferred_topology: BTreeMap::new(),
            hosts: BTreeSet::new(),
            segments: vec![self.0.replicas.iter().enumerate().map(placed).collect()],
        }
    }

    async fn apply_change(
        &self,
        requester: Requester,
        change: ConfigChange,
    ) -> Result<VolumeConfig, MembershipError> {
        let reached = |reachable: BTreeMap<ReplicaId, Uuid>| -> ReachedReplicas {
            let entry = |(id, process): (ReplicaId, Uuid)| ((0, ids::ReplicaId(id.0)), Instance(process));
            reachable.into_iter().map(entry).collect()
        };
        let membership_change = |epoch, replica: ReplicaId, joins, is_incomplete| InSyncChange {
            segment: SegmentId { volume: VOLUME, index: 0 },
            epoch,
            primary_epoch: requester.epoch,
            replica: ids::ReplicaId(replica.0),
            joins,
            is_incomplete,
        };
        let changes = match change {
            ConfigChange::Begin(reachable) => {
                let reachable = reached(reachable);
                let first = self.0.replicas[0];
                let changes = self.read(requester, |state, volume| {
                    takeover::begin(state, VOLUME, volume, &reachable).map_err(|closed| match closed {
                        TakeoverBlocked::NoInSyncReplica(_) => MembershipError::LastMember(first),
                        TakeoverBlocked::RequiredReplicaUnreachable { replica, .. } => {
                            MembershipError::LastMember(ReplicaId(replica.0))
                        }
                    })
                });
                changes.await??
            }
            ConfigChange::Opened(reachable) => {
                let reachable = reached(reachable);
                self.read(requester, |_, volume| takeover::confirm(VOLUME, volume, &reachable)).await?
            }
            ConfigChange::Remove { expected_epoch: at, replica, fault } => {
                vec![membership_change(at.0, replica, None, matches!(fault, RemovalReason::Incomplete(_)))]
            }
            ConfigChange::Add { expected_epoch: at, replica, instance } => {
                vec![membership_change(at.0, replica, Some(Instance(instance)), false)]
            }
        };
        match changes.is_empty() {
            true => self.read(requester, |state, _| self.record(state)).await,
            false => self.change(requester, changes).await,
        }
    }

    async fn read<T>(
        &self,
        requester: Requester,
        inspect: impl FnOnce(&State, &Volume) -> T,
    ) -> Result<T, MembershipError> {
        let slot = self.slot(requester.primary.machine);
        if !self.reach(requester.primary.machine).await {
            return Err(unavailable());
        }
        let read = self.0.raft_group.read(slot, |state| Ok(inspect(state, volume_of(state, requester)?)));
        read.await.unwrap_or_else(|| Err(unavailable()))
    }

    async fn change(
        &self,
        requester: Requester,
        changes: Vec<InSyncChange>,
    ) -> Result<VolumeConfig, MembershipError> {
        let (machine, slot) = (requester.primary.machine, self.slot(requester.primary.machine));
        let command = Command::ChangeInSyncSets { primary: as_primary(requester.primary), changes };
        if !self.reach(machine).await {
            if self.0.random.borrow_mut().coin() {
                self.propose_late(slot, command);
            }
            return Err(unavailable());
        }
        let result = self.0.raft_group.propose(slot, command, |answer, state| {
            let decided = self.record(state);
            let Completion::Applied(Ok(Outcome::Items(items))) = answer else { return Err(unavailable()) };
            match items.into_iter().find_map(Result::err) {
                None => Ok(decided),
                Some(Rejection::StaleEpoch { .. }) => Err(MembershipError::Stale(decided.set())),
                Some(Rejection::LastInSyncReplica) => Err(MembershipError::LastMember(self.0.replicas[0])),
                Some(Rejection::NotFound(_)) => Err(MembershipError::NotResynced(self.0.replicas[0])),
                Some(Rejection::NotPrimary(_)) => {
                    Err(MembershipError::NotPrimary { epoch: decided.epoch.max(requester.epoch + 1) })
                }
                Some(other) => Err(MembershipError::Unavailable(other.to_string())),
            }
        });
        let result = result.await.unwrap_or_else(|| Err(unavailable()));
        if self.reach(machine).await { result } else { Err(unavailable()) }
    }

    /// Proposes a command after a long delay, by which time the sender has retried (PROTOCOL R2).
    fn propose_late(&self, slot: usize, command: Command) {
        let this = self.clone();
        let delay = Duration::from_micros(self.0.random.borrow_mut().below(LATE_MAX_US));
        self.0.late.set(self.0.late.get() + 1);
        self.0.world.spawn(async move {
            this.0.world.sleep(delay).await;
            this.0.raft_group.propose(slot, command, |_, state| drop(this.record(state))).await;
        });
    }
}

impl ControlPlane for RaftControlPlane {
    fn config(&self) -> VolumeConfig {
        self.0.newest.borrow().clone()
    }

    fn started(&self, primary: NodeInstance) {
        self.0.running.borrow_mut().insert(primary.machine, primary.instance);
        if self.0.deployment == Deployment::Colocated {
            self.0.raft_group.start(primary.machine);
        }
    }

    fn ended(&self, machine: usize, loses_power: bool) {
        self.0.running.borrow_mut().remove(&machine);
        if self.0.deployment == Deployment::Colocated {
            self.0.raft_group.crash(machine, loses_power);
        }
    }

    fn fetch(&self, machine: usize) -> LocalBoxFuture<'_, Option<VolumeConfig>> {
        async move {
            // The local member's state may be stale.
            let decided = self.0.raft_group.state(self.slot(machine), |state| self.decided(state))?;
            self.reach(machine).await.then_some(decided)
        }
        .boxed_local()
    }

    fn propose(
        &self,
        requester: Requester,
        change: ConfigChange,
    ) -> LocalBoxFuture<'_, Result<VolumeConfig, MembershipError>> {
        self.apply_change(requester, change).boxed_local()
    }

    fn promote(&self, primary: NodeInstance) {
        self.0.desired_primary.set(Some((primary, self.config().epoch)));
    }

    fn delete(&self) {
        self.0.simulation.note("the volume is deleted");
        self.0.is_deleted.set(true);
    }

    fn freed(&self, replica: ReplicaId) {
        self.0.freed.borrow_mut().insert(replica);
    }

    fn set_outage(&self, is_down: bool) {
        self.0.simulation.note(format!("the control plane is {}", if is_down { "down" } else { "up" }));
        self.0.is_down.set(is_down);
    }

    fn partition(&self, machine: usize) {
        self.0.simulation.note(format!("machine {machine} is partitioned from the control plane"));
        self.0.cut.borrow_mut().insert(machine);
    }

    fn inject_fault(&self, _known: Vec<VolumeConfig>, random: &mut Random) {
        self.0.raft_group.inject_fault(random);
    }

    fn heal(&self) {
        self.set_outage(false);
        self.0.cut.borrow_mut().clear();
        self.0.raft_group.heal();
    }

    fn delayed_count(&self) -> u32 {
        self.0.late.get()
    }
}
