//! Watches the cluster state, and wakes the task of each affected volume (CONTROL C12).
//!
//! A volume has a task while this node exports it (CONTROL C17), so a slow volume blocks no other.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::ids::{DeviceId, Instance, MemberId, PoolId, VolumeId};
use ashlar_control::state::State;
use ashlar_control::volumes::Volume;
use ashlar_control::{failover, rebalance, recovery};
use ashlar_io::Bug;

use crate::devices::registration::Registration;
use crate::encryption::keyring::MasterKeys;
use crate::environment::{Environment, VersionedState};
use crate::error::AgentError;
use crate::node::failures::{FailureLog, Task};
use crate::node::local_node::LocalNode;
use crate::node::roster::save_roster;
use crate::node::volume_records::{enter_cluster, save_records, send_recovery_report};
use crate::primary::missing_devices::MissingStorage;
use crate::replicas::local::LocalReplicas;
use crate::state::dispatched::DispatchedState;
use crate::state::slow_pools::SlowPools;
use crate::state::volume_table::VolumeTable;
use crate::volume_reconciler::{self, ReconcilerParts};

/// Interval for checking whether the hosts of a volume that is exported only for them have disconnected.
const UNREPORTED_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The last state that was processed completely.
struct Baseline {
    state: Rc<State>,
    /// The local pools in that state.
    pools: BTreeSet<PoolId>,
}

/// What can affect any volume without changing its record.
#[derive(Default, PartialEq)]
struct Availability {
    missing: MissingStorage,
    slow: Rc<SlowPools>,
    /// The instances of all nodes. No I/O reveals the effect of a restart on unwritten segments.
    instances: Vec<Instance>,
    /// All missing devices, for the same reason.
    missing_devices: Vec<DeviceId>,
}

/// The parts of the cluster state that affect the registration.
#[derive(Clone, Copy, PartialEq)]
struct RegistrationInputs {
    member: Option<MemberId>,
    /// The instance that is registered for this node.
    instance: Option<Instance>,
    draining_devices: usize,
}

/// Returns whether a volume that a recovering control plane does not know may still be reported by another node.
fn may_be_unreported(state: &State, id: VolumeId) -> bool {
    !recovery::unreported_nodes(state).is_empty() && !state.unfreed_volumes().contains(&id)
}

pub(crate) struct Dispatcher<E: Environment> {
    node: Rc<LocalNode<E>>,
    dispatched: Rc<DispatchedState>,
    volumes: Rc<VolumeTable>,
    replicas: Rc<LocalReplicas<E>>,
    registration: Rc<Registration<E>>,
    keys: Rc<MasterKeys<E>>,
    reconcilers: Rc<ReconcilerParts<E>>,
    /// `None` forces a full scan for changed volumes.
    baseline: Option<Baseline>,
    /// Volumes that stay exported only for a connection, which the cluster state does not show yet.
    unreported: BTreeSet<VolumeId>,
    availability: Availability,
    registration_inputs: Option<RegistrationInputs>,
}

impl<E: Environment> Dispatcher<E> {
    pub(crate) fn new(
        node: &Rc<LocalNode<E>>,
        dispatched: &Rc<DispatchedState>,
        volumes: &Rc<VolumeTable>,
        replicas: &Rc<LocalReplicas<E>>,
        registration: &Rc<Registration<E>>,
        keys: &Rc<MasterKeys<E>>,
        reconcilers: &Rc<ReconcilerParts<E>>,
    ) -> Self {
        Self {
            node: Rc::clone(node),
            dispatched: Rc::clone(dispatched),
            volumes: Rc::clone(volumes),
            replicas: Rc::clone(replicas),
            registration: Rc::clone(registration),
            keys: Rc::clone(keys),
            reconcilers: Rc::clone(reconcilers),
            baseline: None,
            unreported: BTreeSet::default(),
            availability: Availability::default(),
            registration_inputs: None,
        }
    }

    pub(crate) async fn run(mut self, failures: Rc<FailureLog>) {
        let mut seen = None;
        loop {
            let versioned = self.node.env().wait_for_change(seen).await;
            seen = Some(versioned.revision);
            let delay = match failures.record(Task::VolumeRecords, self.process(versioned).await) {
                Some(backoff) => backoff,
                None if !self.unreported.is_empty() => UNREPORTED_CHECK_INTERVAL,
                None => continue,
            };
            self.node.timeout(delay, self.node.env().wait_for_change(seen.take())).await;
        }
    }

    /// Gives a volume's task a new record, or `None` to tear the volume down. Starts the task if necessary.
    fn set_desired(&self, id: VolumeId, volume: Option<&Volume>) {
        if let Some(slot) = self.volumes.get(id) {
            slot.set_desired(volume);
        } else if let Some(volume) = volume {
            let slot = self.volumes.insert(id, volume);
            self.node.spawn(volume_reconciler::run(Rc::clone(&self.reconcilers), id, slot));
        }
    }

    /// Starts, updates or ends the tasks of `changed` volumes.
    async fn dispatch(&mut self, state: &State, mut changed: BTreeSet<VolumeId>) {
        changed.append(&mut self.unreported);
        let mut obsolete = Vec::new();
        for id in changed {
            match state.volumes.get(&id) {
                Some(volume)
                    if self.node.bug(Bug::AgentDropsConnectedExport)
                        && !failover::advertised_nodes(state, id, volume).contains(&self.node.id()) =>
                {
                    self.set_desired(id, None)
                }
                Some(volume) if failover::exporting_nodes(state, id, volume).contains(&self.node.id()) => {
                    self.set_desired(id, Some(volume))
                }
                Some(volume) if self.volumes.contains(id) => obsolete.push((id, volume)),
                Some(_) => {}
                // A volume that is pending control plane recovery is left unchanged.
                None if state.adoptions.contains_key(&id) => {}
                None if self.volumes.contains(id)
                    && may_be_unreported(state, id)
                    && self.node.env().connected_hosts().await.contains_key(&id) =>
                {
                    self.unreported.insert(id);
                }
                None => self.set_desired(id, None),
            }
        }
        for (id, volume) in obsolete {
            if self.node.env().connected_hosts().await.contains_key(&id) {
                self.unreported.insert(id);
                self.set_desired(id, Some(volume));
            } else {
                self.set_desired(id, None);
            }
        }
    }

    async fn process(&mut self, versioned: VersionedState) -> Result<(), AgentError> {
        let state = Rc::new(versioned.state.clone());
        let node = self.node.id();
        let inputs = RegistrationInputs {
            member: self.node.env().identity().map(|identity| identity.id),
            instance: state.nodes.get(&node).map(|node| node.instance),
            draining_devices: state.devices.values().filter(|device| device.draining.is_some()).count(),
        };
        if self.registration_inputs.replace(inputs) != Some(inputs) {
            self.registration.request_check();
        }
        enter_cluster(&self.node, state.cluster).await?;
        if recovery::awaits_report(&state, node) {
            // Recovery evaluates the report against the node's instance and pools, so these must be registered first.
            if !self.node.is_registered(&state) {
                return Ok(());
            }
            // An open that saw the state before the restore may still be recording replicas. If they were not reported,
            // deleting their volume would leave no tombstones for them.
            self.replicas.wait_for_opens().await;
            return send_recovery_report(&self.node).await;
        }
        if let Some(registered) = state.nodes.get(&node) {
            self.node.env().set_controller_ids(registered.controller_ids());
        }
        let pools = state.pools.iter().filter(|(_, pool)| pool.node == node).map(|(id, _)| *id).collect();
        let previous = self.baseline.as_ref().map(|baseline| Rc::clone(&baseline.state));
        let changed = match self.baseline.take() {
            Some(baseline) if baseline.pools == pools => state.changed_volumes(&baseline.state),
            _ => state.volumes.keys().copied().chain(self.volumes.ids()).collect(),
        };
        let is_relevant = |volume: &&Volume| {
            volume.primary == Some(self.node.as_primary()) || !volume.pools().is_disjoint(&pools)
        };
        let local = self.node.engine().state()?;
        let records = changed.iter().filter_map(|id| Some((*id, state.volumes.get(id)?)));
        let records = records.filter(|(id, volume)| is_relevant(volume) || local.replicas.contains_key(id));
        // Dispatch even if this fails: closing a volume or revoking a host must not depend on the state directory.
        let saved = save_records(&self.node, &versioned, records.map(|(id, _)| id)).await;
        if saved.is_ok() {
            self.keys.mark_saved(&state);
        }
        self.dispatched.publish(&state, versioned.revision, node);
        for &id in &changed {
            // The read policy depends on the home, which is not part of the volume's record.
            if previous
                .as_ref()
                .is_some_and(|previous| rebalance::home_of(previous, id) != rebalance::home_of(&state, id))
                && let Some(slot) = self.volumes.get(id)
            {
                slot.wake();
            }
        }
        self.dispatch(&state, changed).await;
        let availability = Availability {
            missing: MissingStorage::from_state(&state, node),
            slow: self.dispatched.slow_pools(),
            instances: state.nodes.values().map(|node| node.instance).collect(),
            missing_devices: state
                .devices
                .iter()
                .filter(|(_, device)| device.is_missing)
                .map(|(id, _)| *id)
                .collect(),
        };
        if self.availability != availability {
            self.availability = availability;
            self.volumes.wake_all();
        }
        self.volumes.finish_dispatch();
        save_roster(&self.node, versioned.revision.incarnation, &state, previous.as_deref()).await?;
        saved?;
        self.dispatched.mark_stored(versioned.revision);
        self.baseline = Some(Baseline { state, pools });
        Ok(())
    }
}
