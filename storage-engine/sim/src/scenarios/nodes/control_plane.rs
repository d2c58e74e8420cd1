//! The scenario's interface to the control plane, which assigns the primary and commits in-sync set changes.
//! Implemented by [`FakeControlPlane`](super::fake_control_plane::FakeControlPlane) and by an adapter for the real one.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ashlar_replication::{InSyncSet, Membership, MembershipEpoch, MembershipError, RemovalReason, ReplicaId};
use ashlar_store::ids::SegmentId;
use futures_util::future::LocalBoxFuture;
use uuid::Uuid;

use super::machine::DurableState;
use crate::executor::Simulation;
use crate::network::Network;
use crate::random::Random;

/// A node process that can be promoted to primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeInstance {
    /// Index of the machine.
    pub machine: usize,
    /// Instance ID, generated at process start.
    pub instance: Uuid,
}

/// The volume's committed configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeConfig {
    /// Primary epoch, incremented on every promotion.
    pub epoch: u32,
    /// The assigned primary.
    pub primary: Option<NodeInstance>,
    /// Membership epoch, incremented on every in-sync set change.
    pub membership: u64,
    /// In-sync replicas and their process instances.
    pub members: BTreeMap<ReplicaId, Uuid>,
    /// Replicas that must still be freed after the volume was deleted (PROTOCOL R10).
    pub to_free: BTreeSet<ReplicaId>,
}

impl VolumeConfig {
    /// Returns a key that orders configurations from oldest to newest.
    pub(super) fn revision(&self) -> (u32, u64) {
        (self.epoch, self.membership)
    }

    /// Returns the in-sync set without instance IDs.
    pub fn set(&self) -> InSyncSet {
        InSyncSet { epoch: MembershipEpoch(self.membership), members: self.members.keys().copied().collect() }
    }
}

/// The primary that requests a change.
#[derive(Debug, Clone, Copy)]
pub struct Requester {
    /// The requester's primary epoch.
    pub epoch: u32,
    /// The process.
    pub primary: NodeInstance,
}

/// A configuration change requested by a primary.
#[derive(Debug, Clone)]
pub enum ConfigChange {
    /// The primary has fenced these replica instances and is about to open the volume (PROTOCOL R3).
    Begin(BTreeMap<ReplicaId, Uuid>),
    /// The volume is open, and all in-sync replicas are equalized.
    Opened(BTreeMap<ReplicaId, Uuid>),
    /// Removes a replica from the in-sync set.
    Remove {
        /// The change applies only if the set still has this epoch (PROTOCOL R15).
        expected_epoch: MembershipEpoch,
        /// The replica.
        replica: ReplicaId,
        /// Reason for the removal.
        fault: RemovalReason,
    },
    /// Adds a replica to the in-sync set.
    Add {
        /// The change applies only if the set still has this epoch.
        expected_epoch: MembershipEpoch,
        /// The replica.
        replica: ReplicaId,
        /// The process instance that was resynced.
        instance: Uuid,
    },
}

/// Inputs for creating a control plane.
pub struct ControlPlaneSetup {
    /// The simulation.
    pub simulation: Simulation,
    /// The network between the machines.
    pub network: Network,
    /// The replica of each machine.
    pub replicas: Vec<ReplicaId>,
    /// Whether devices have volatile write caches.
    pub is_volatile: bool,
    /// Random number generator for the control plane's own use.
    pub random: Random,
}

/// Creates the control plane for a run.
pub type ControlPlaneFactory<'a> = &'a dyn Fn(ControlPlaneSetup) -> Rc<dyn ControlPlane>;

/// A simulated control plane with fault injection.
pub trait ControlPlane {
    /// Returns the committed configuration directly, for the scenario's own checks.
    fn config(&self) -> VolumeConfig;

    /// Reports that a node process has started.
    fn started(&self, process: NodeInstance);

    /// Reports that a machine's process has exited, possibly through power loss.
    fn ended(&self, machine: usize, loses_power: bool);

    /// Fetches the configuration as seen from `machine`. Returns `None` if it is unavailable.
    fn fetch(&self, machine: usize) -> LocalBoxFuture<'_, Option<VolumeConfig>>;

    /// Proposes a change. After an `Unavailable` error, the change may still have been committed.
    fn propose(
        &self,
        requester: Requester,
        change: ConfigChange,
    ) -> LocalBoxFuture<'_, Result<VolumeConfig, MembershipError>>;

    /// Promotes a process to primary under a new epoch.
    fn promote(&self, primary: NodeInstance);

    /// Deletes the volume.
    fn delete(&self);

    /// Reports that a replica was freed. The volume's tombstone is kept until all replicas are.
    fn freed(&self, replica: ReplicaId);

    /// Starts or ends a complete outage.
    fn set_outage(&self, is_down: bool);

    /// Partitions one machine from the control plane.
    fn partition(&self, machine: usize);

    /// Injects an internal fault, such as a restore from backup. `known` holds the configurations persisted by the
    /// nodes.
    fn inject_fault(&self, known: Vec<VolumeConfig>, random: &mut Random);

    /// Ends all outages and partitions.
    fn heal(&self);

    /// Returns the number of proposals that have been delayed so far.
    fn delayed_count(&self) -> u32;
}

/// A primary's client for the control plane.
#[derive(Clone)]
pub(super) struct MembershipClient {
    pub(super) control_plane: Rc<dyn ControlPlane>,
    pub(super) durable_state: DurableState,
    pub(super) requester: Requester,
    /// The process instance of each replica that this primary has taken over.
    pub(super) instances: Rc<RefCell<BTreeMap<ReplicaId, Uuid>>>,
}

impl MembershipClient {
    /// Proposes a change and persists the resulting configuration, even after a conflict, so that a restored control
    /// plane can recover it (PROTOCOL R10).
    async fn propose(&self, change: ConfigChange) -> Result<InSyncSet, MembershipError> {
        match self.control_plane.propose(self.requester, change).await {
            Ok(config) => {
                self.durable_state.save(&config);
                Ok(config.set())
            }
            Err(MembershipError::Stale(_)) => {
                let current = self.control_plane.fetch(self.requester.primary.machine).await;
                let current =
                    current.ok_or_else(|| MembershipError::Unavailable("the reply was lost".to_owned()))?;
                self.durable_state.save(&current);
                Err(MembershipError::Stale(current.set()))
            }
            Err(other) => Err(other),
        }
    }

    /// Reports the replicas that a takeover has fenced.
    pub(super) async fn begin(
        &self,
        fenced: &BTreeMap<ReplicaId, Uuid>,
    ) -> Result<InSyncSet, MembershipError> {
        self.propose_with_retry(&ConfigChange::Begin(fenced.clone())).await
    }

    /// Reports that the volume is open.
    pub(super) async fn opened(&self) -> Result<InSyncSet, MembershipError> {
        let fenced = self.instances.borrow().clone();
        self.propose_with_retry(&ConfigChange::Opened(fenced)).await
    }

    async fn propose_with_retry(&self, change: &ConfigChange) -> Result<InSyncSet, MembershipError> {
        loop {
            match self.propose(change.clone()).await {
                Err(MembershipError::Unavailable(_) | MembershipError::Stale(_)) => {}
                result => return result,
            }
        }
    }
}

impl Membership for MembershipClient {
    async fn remove(
        &self,
        _segment: SegmentId,
        expected_epoch: MembershipEpoch,
        replica: ReplicaId,
        fault: &RemovalReason,
    ) -> Result<InSyncSet, MembershipError> {
        self.propose(ConfigChange::Remove { expected_epoch, replica, fault: fault.clone() }).await
    }

    async fn add(
        &self,
        _segment: SegmentId,
        expected_epoch: MembershipEpoch,
        replica: ReplicaId,
    ) -> Result<InSyncSet, MembershipError> {
        let instance = self.instances.borrow().get(&replica).copied().unwrap_or_default();
        self.propose(ConfigChange::Add { expected_epoch, replica, instance }).await
    }
}
