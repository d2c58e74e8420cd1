//! A fake control plane without Raft. Simulates latency, outages, delayed requests, lost responses and restores from
//! backup (PROTOCOL R2, R3, R10, R15).

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{Bug, World};
use ashlar_replication::{MembershipEpoch, MembershipError, RemovalReason, ReplicaId};
use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use uuid::Uuid;

use super::control_plane::{
    ConfigChange, ControlPlane, ControlPlaneSetup, NodeInstance, Requester, VolumeConfig,
};
use crate::executor::Simulation;
use crate::random::Random;

/// Maximum delay of a request that has already timed out, in microseconds.
const LATE_MAX_US: u64 = 10_000_000;

/// A shared handle to the fake control plane.
#[derive(Clone)]
pub(super) struct FakeControlPlane(Rc<Inner>);

struct Inner {
    simulation: Simulation,
    random: RefCell<Random>,
    replicas: Vec<ReplicaId>,
    config: RefCell<VolumeConfig>,
    /// Set during a takeover in which every in-sync replica has restarted, until the new instances are admitted.
    all_restarted: Cell<bool>,
    /// Whether the control plane is down.
    is_down: Cell<bool>,
    /// Machines that cannot reach the control plane.
    partitioned: RefCell<BTreeSet<usize>>,
    /// The configuration at the last backup.
    backup: RefCell<VolumeConfig>,
    /// Number of proposals delayed so far.
    delayed: Cell<u32>,
    /// Whether devices have volatile write caches.
    is_volatile: bool,
    /// Number of restores. Requests and responses from before a restore are dropped.
    incarnation: Cell<u32>,
}

impl FakeControlPlane {
    pub(super) fn create(setup: ControlPlaneSetup) -> Rc<dyn ControlPlane> {
        let ControlPlaneSetup { simulation, replicas, is_volatile, random, .. } = setup;
        let members = replicas.iter().map(|replica| (*replica, Uuid::nil())).collect();
        let config =
            VolumeConfig { epoch: 0, primary: None, membership: 1, members, to_free: BTreeSet::new() };
        Rc::new(Self(Rc::new(Inner {
            simulation,
            random: RefCell::new(random),
            replicas,
            backup: RefCell::new(config.clone()),
            config: RefCell::new(config),
            all_restarted: Cell::new(false),
            is_down: Cell::new(false),
            partitioned: RefCell::default(),
            delayed: Cell::default(),
            is_volatile,
            incarnation: Cell::new(0),
        })))
    }

    /// Restores from the backup, then adopts the newest configuration persisted by any node. No node can have acted on
    /// a newer one (PROTOCOL R10).
    fn restore(&self, known: Vec<VolumeConfig>) {
        let mut restored = self.0.backup.borrow().clone();
        if !self.0.simulation.bugs().contains(Bug::LowerEpochAtRestore) {
            let all = known.into_iter().chain([restored]);
            restored = all.max_by_key(VolumeConfig::revision).expect("iterator includes the backup");
        }
        self.0.simulation.note(format!("the control plane is restored: {restored:?}"));
        *self.0.config.borrow_mut() = restored;
        self.0.incarnation.set(self.0.incarnation.get() + 1);
    }

    /// Simulates one network hop to or from `machine`. Returns whether the message arrived.
    async fn transmit(&self, machine: usize) -> bool {
        let micros = match self.0.random.borrow_mut().below(8) {
            0 => 200_000,
            _ => 2_000,
        };
        let delay = self.0.random.borrow_mut().below(micros);
        self.0.simulation.world().sleep(Duration::from_micros(delay)).await;
        let is_reachable = !self.0.is_down.get() && !self.0.partitioned.borrow().contains(&machine);
        is_reachable && !self.0.random.borrow_mut().one_in(12)
    }

    async fn handle_proposal(
        &self,
        requester: Requester,
        change: ConfigChange,
    ) -> Result<VolumeConfig, MembershipError> {
        let (machine, incarnation) = (requester.primary.machine, self.0.incarnation.get());
        // Takeover steps are conditional on the membership epoch at the time of the request.
        let observed_epoch = MembershipEpoch(self.config().membership);
        if !self.transmit(machine).await {
            if self.0.random.borrow_mut().coin() {
                self.apply_late(requester, (incarnation, observed_epoch), change);
            }
            return Err(MembershipError::Unavailable("the request timed out".to_owned()));
        }
        let outcome = self.apply(requester, (incarnation, observed_epoch), change);
        if !self.transmit(machine).await || incarnation != self.0.incarnation.get() {
            return Err(MembershipError::Unavailable("the reply was lost".to_owned()));
        }
        outcome
    }

    /// Applies a proposal after a long delay, by which time the requester has retried (PROTOCOL R2).
    fn apply_late(&self, requester: Requester, known: (u32, MembershipEpoch), change: ConfigChange) {
        let (this, world) = (self.clone(), self.0.simulation.world());
        let delay = Duration::from_micros(self.0.random.borrow_mut().below(LATE_MAX_US));
        self.0.delayed.set(self.0.delayed.get() + 1);
        let task = async move {
            this.0.simulation.world().sleep(delay).await;
            let _discarded = this.apply(requester, known, change);
        };
        world.spawn(task);
    }

    fn apply(
        &self,
        requester: Requester,
        (incarnation, observed_epoch): (u32, MembershipEpoch),
        change: ConfigChange,
    ) -> Result<VolumeConfig, MembershipError> {
        if incarnation != self.0.incarnation.get() {
            return Err(MembershipError::Unavailable(
                "the control plane was restored from a backup".to_owned(),
            ));
        }
        let mut config = self.0.config.borrow_mut();
        let current = config.epoch;
        if (current, config.primary) != (requester.epoch, Some(requester.primary)) {
            return Err(MembershipError::NotPrimary { epoch: current });
        }
        match change {
            ConfigChange::Begin(fenced) => {
                self.check_epoch(&config, observed_epoch)?;
                self.begin(&mut config, &fenced)?;
            }
            ConfigChange::Opened(fenced) => {
                self.check_epoch(&config, observed_epoch)?;
                self.0.all_restarted.set(false);
                for (id, instance) in &mut config.members {
                    *instance = fenced.get(id).copied().unwrap_or(*instance);
                }
            }
            ConfigChange::Remove { expected_epoch, replica, fault } => {
                self.0.simulation.note(format!("removal of {replica} requested: {fault}"));
                self.check_epoch(&config, expected_epoch)?;
                let is_needed = self.0.is_volatile && self.0.all_restarted.get();
                if config.members.keys().eq([&replica])
                    || is_needed && matches!(fault, RemovalReason::Failed(_))
                {
                    return Err(MembershipError::LastMember(replica));
                }
                config.members.remove(&replica);
            }
            ConfigChange::Add { expected_epoch, replica, instance } => {
                self.check_epoch(&config, expected_epoch)?;
                config.members.insert(replica, instance);
            }
        }
        config.membership += 1;
        let members: Vec<_> = config.members.keys().map(ReplicaId::to_string).collect();
        self.0.simulation.note(format!("in sync: {members:?} from epoch {}", config.membership));
        Ok(config.clone())
    }

    /// Keeps the fenced replicas that have not restarted. If there are none, keeps the restarted ones, whose devices
    /// have all acknowledged writes. With volatile caches, all of those must be present (PROTOCOL R3).
    fn begin(
        &self,
        config: &mut VolumeConfig,
        fenced: &BTreeMap<ReplicaId, Uuid>,
    ) -> Result<(), MembershipError> {
        let skips_check = self.0.simulation.bugs().contains(Bug::RejoinSilently);
        let previous = config.members.clone();
        let stays = |id: &ReplicaId| skips_check || fenced.get(id) == previous.get(id);
        let any_stays = previous.keys().any(|id| fenced.contains_key(id) && stays(id));
        let is_known = |id: &ReplicaId| fenced.contains_key(id) && (!any_stays || stays(id));
        let known: BTreeMap<_, _> = previous.iter().filter(|(id, _)| is_known(id)).collect();
        if let Some(missing) = previous.keys().find(|id| !known.contains_key(id))
            && (known.is_empty() || self.0.is_volatile && !any_stays)
        {
            return Err(MembershipError::LastMember(*missing));
        }
        self.0.all_restarted.set(!any_stays);
        config.members = known.into_iter().map(|(id, instance)| (*id, *instance)).collect();
        Ok(())
    }

    /// Checks that the in-sync set still has `expected_epoch` (PROTOCOL R15).
    fn check_epoch(
        &self,
        config: &VolumeConfig,
        expected_epoch: MembershipEpoch,
    ) -> Result<(), MembershipError> {
        let skips_check = self.0.simulation.bugs().contains(Bug::DecideUnderOldEpoch);
        match config.membership == expected_epoch.0 || skips_check {
            true => Ok(()),
            false => Err(MembershipError::Stale(config.set())),
        }
    }
}

impl ControlPlane for FakeControlPlane {
    fn config(&self) -> VolumeConfig {
        self.0.config.borrow().clone()
    }

    fn started(&self, _process: NodeInstance) {}

    fn ended(&self, _machine: usize, _loses_power: bool) {}

    fn fetch(&self, machine: usize) -> LocalBoxFuture<'_, Option<VolumeConfig>> {
        async move {
            let (config, incarnation) = (self.config(), self.0.incarnation.get());
            // The response may be stale by the time it arrives.
            let is_delivered = self.transmit(machine).await && incarnation == self.0.incarnation.get();
            is_delivered.then_some(config)
        }
        .boxed_local()
    }

    fn propose(
        &self,
        requester: Requester,
        change: ConfigChange,
    ) -> LocalBoxFuture<'_, Result<VolumeConfig, MembershipError>> {
        self.handle_proposal(requester, change).boxed_local()
    }

    fn promote(&self, primary: NodeInstance) {
        let mut config = self.0.config.borrow_mut();
        config.epoch += 1;
        config.primary = Some(primary);
        let epoch = config.epoch;
        self.0.simulation.note(format!("promoted machine {} under epoch {epoch}", primary.machine));
    }

    fn delete(&self) {
        self.0.simulation.note("the volume is deleted");
        let mut config = self.0.config.borrow_mut();
        config.epoch += 1;
        config.primary = None;
        config.members.clear();
        config.to_free = self.0.replicas.iter().copied().collect();
    }

    fn freed(&self, replica: ReplicaId) {
        let to_free = &mut self.0.config.borrow_mut().to_free;
        to_free.remove(&replica);
        if self.0.simulation.bugs().contains(Bug::ForgetTombstone) {
            to_free.clear();
        }
    }

    fn set_outage(&self, is_down: bool) {
        self.0.simulation.note(format!("the control plane is {}", if is_down { "down" } else { "up" }));
        self.0.is_down.set(is_down);
    }

    fn partition(&self, machine: usize) {
        self.0.simulation.note(format!("machine {machine} is partitioned from the control plane"));
        self.0.partitioned.borrow_mut().insert(machine);
    }

    fn inject_fault(&self, known: Vec<VolumeConfig>, random: &mut Random) {
        match random.coin() {
            true => *self.0.backup.borrow_mut() = self.config(),
            false => self.restore(known),
        }
    }

    fn heal(&self) {
        self.set_outage(false);
        self.0.partitioned.borrow_mut().clear();
    }

    fn delayed_count(&self) -> u32 {
        self.0.delayed.get()
    }
}
