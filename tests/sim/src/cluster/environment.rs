//! The agent's access to the simulated control plane, peers and target.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use ashlar_agent::{
    AgentRequest, CallError, ConnectedControllers, ConnectedHosts, ControlError, Environment, Export,
    ExportError, Mark, OpenScope, RefusedBoot, RemoteReplicas, VersionedState,
};
use ashlar_cipher::Entropy;
use ashlar_control::ids::{DiskId, NodeId, VolumeId};
use ashlar_control::raft::{Completion, Identity};
use ashlar_control::recovery::Revision;
use ashlar_control::replicas::ReplicaCommand;
use ashlar_control::report::{AddressReport, BlackHole, NodeReport, Reports};
use ashlar_control::state::{Outcome, Rejection};
use ashlar_control::{Command, Entry};
use ashlar_io::World;
use ashlar_nvme::reservation::{Effects, Reservations};
use ashlar_sim::SimWorld;
use ashlar_volume::task::until;

use super::{CALL_TIMEOUT, Cluster, Process, RETRY_DELAY};
use crate::associations::Associations;
use crate::database::{SLOW_SYNC, StateDisk};
use crate::keys::SimEntropy;
use crate::platform::SimPlatform;
use crate::raft::RaftDriver;
use crate::reservations::Fences;
use crate::routes::RouteTable;
use crate::rpc::{now_ms, timeout, wait_until};

/// The time that a healthy state directory takes to store the progress marks.
const PROGRESS_SYNC: Duration = Duration::from_millis(2);

/// Returns whether every item of a batch took effect.
fn is_applied(verdict: &Result<Outcome, Rejection>) -> bool {
    matches!(verdict, Ok(Outcome::Items(items)) if items.iter().all(Result::is_ok))
}

/// The agent's environment in one process.
#[derive(Clone)]
pub(crate) struct SimEnvironment {
    pub(super) cluster: Weak<Cluster>,
    pub(super) world: SimWorld,
    pub(super) entropy: SimEntropy,
    pub(crate) machine: usize,
    pub(crate) raft: Rc<RaftDriver>,
    pub(crate) routes: Rc<RouteTable>,
    /// Stands in for the NVMe-oF target.
    pub(crate) exports: Rc<RefCell<BTreeMap<VolumeId, Export>>>,
    pub(crate) fences: Rc<Fences>,
    pub(super) associations: Rc<RefCell<Associations>>,
}

impl SimEnvironment {
    fn cluster(&self) -> Rc<Cluster> {
        self.cluster.upgrade().expect("cluster outlives its processes")
    }

    /// Runs `handler` on the leader, retrying across leader changes.
    async fn call_leader<T: 'static>(
        &self,
        handler: impl AsyncFnOnce(Rc<Process>) -> Option<T> + Clone + 'static,
    ) -> Result<T, ControlError> {
        let cluster = self.cluster();
        let deadline = self.world.now() + CALL_TIMEOUT;
        let leader = || self.raft.member().map(|member| member.status().leader);
        while self.world.now() < deadline {
            let known = leader().ok_or(ControlError::NotInCluster)?;
            if let Some(machine) = known.and_then(|id| cluster.machine_of(id)) {
                let changed = wait_until(&self.world, || leader() != Some(known));
                let call = cluster.call(self.machine, machine.index, handler.clone());
                if let Some(Some(response)) = until(changed, call).await {
                    return Ok(response);
                }
            }
            self.world.sleep(RETRY_DELAY).await;
        }
        Err(ControlError::Unavailable("no leader".to_owned()))
    }
}

impl Environment for SimEnvironment {
    type Platform = SimPlatform;

    fn identity(&self) -> Option<Identity> {
        self.raft.member().map(|member| member.identity())
    }

    async fn read_local(&self) -> Result<VersionedState, ControlError> {
        let versioned = self.raft.versioned_state().ok_or(ControlError::NotInCluster);
        self.world.yield_now().await;
        versioned
    }

    async fn wait_for_change(&self, seen: Option<Revision>) -> VersionedState {
        let versioned = self.raft.wait_for_change(seen).await;
        wait_until(&self.world, || self.cluster().frozen_machine.get() != Some(self.machine)).await;
        versioned
    }

    async fn read(&self) -> Result<VersionedState, ControlError> {
        match self.raft.submit(|member| Some(member.read())).await {
            Some(Completion::ReadReady) => self.read_local().await,
            Some(_) => Err(ControlError::Unavailable("no quorum".to_owned())),
            None => Err(ControlError::NotInCluster),
        }
    }

    async fn propose(&self, command: Command) -> Result<Result<Outcome, Rejection>, ControlError> {
        if self.cluster().delay_filter.get().is_some_and(|matches| matches(&command)) {
            self.cluster().delayed.borrow_mut().push(command);
            self.world.sleep(RETRY_DELAY).await;
            return Err(ControlError::Unavailable("timed out".to_owned()));
        }
        self.cluster().wait_checker.note_proposal(&command);
        let id = self.world.random().to_string();
        let request = (!command.is_idempotent()).then_some(id);
        let incarnation = self.identity().ok_or(ControlError::NotInCluster)?.incarnation;
        let is_duplicated = matches!(command, Command::Replica(ReplicaCommand::ChangeInSyncSets { .. }))
            && self.world.random().is_multiple_of(2);
        let handler = async move |leader: Rc<Process>| {
            // A restored control plane does not know the members of its predecessor.
            if leader.environment.identity()?.incarnation != incarnation {
                return None;
            }
            let entry = Entry { now_ms: now_ms(&leader.world), request, command };
            match leader.environment.raft.submit(|member| member.propose(&entry).ok()).await? {
                Completion::Applied(verdict) => Some(verdict),
                _ => None,
            }
        };
        let verdict = self.call_leader(handler.clone()).await;
        if is_duplicated && verdict.as_ref().is_ok_and(is_applied) {
            // An abandoned attempt can reach the leader after later changes (PROTOCOL R15).
            let cluster = self.cluster();
            self.world.spawn(async move {
                cluster.world.sleep(RETRY_DELAY).await;
                timeout(&cluster.world, CALL_TIMEOUT, cluster.changed.notified()).await;
                if let Some(leader) = cluster.leader()
                    && handler(leader).await.as_ref().is_some_and(is_applied)
                {
                    cluster.simulation.fail("an in-sync set change was applied twice (R15)".to_owned());
                }
            });
        }
        verdict
    }

    async fn live_nodes(&self) -> Result<BTreeSet<NodeId>, ControlError> {
        self.call_leader(async |leader: Rc<Process>| leader.environment.raft.member()?.live_nodes()).await
    }

    fn submit_report(&self, node: NodeId, report: NodeReport) {
        self.raft.submit_report(node, report);
    }

    async fn reports(&self) -> Reports {
        self.raft.member().map(|member| member.reports().clone()).unwrap_or_default()
    }

    async fn open_replicas(
        &self,
        address: &str,
        volume: VolumeId,
        scope: OpenScope,
    ) -> Option<RemoteReplicas> {
        let address: SocketAddr = address.parse().ok()?;
        let is_listing = matches!(scope, OpenScope::Assigned | OpenScope::Segments(_));
        let handler = async move |process: Rc<Process>| {
            let agent = process.agent.get()?;
            let local = agent.local();
            let opened = agent.open_replicas(volume, scope).await.ok()?;
            Some(RemoteReplicas { address, node: local.node, instance: local.instance, opened })
        };
        let to = self.cluster().network.resolve(address.port().into())?;
        let response = self.cluster().call(self.machine, to, handler).await;
        wait_until(&self.world, || !(is_listing && self.cluster().is_listing_delayed.get())).await;
        response
    }

    async fn call_agent(&self, address: &str, request: AgentRequest) -> Result<Option<Mark>, CallError> {
        let handler = async move |process: Rc<Process>| {
            let result = process.agent.get()?.serve_agent(request).await;
            Some(result.map_err(|error| CallError { cause: error.abort_cause(), message: error.to_string() }))
        };
        let call = async {
            let to = self.cluster().network.resolve(self.resolve(address).await?.port().into())?;
            self.cluster().call(self.machine, to, handler).await
        };
        call.await.unwrap_or_else(|| Err(CallError::unreachable("connection failed")))
    }

    async fn load_progress(&self) -> io::Result<Vec<u8>> {
        self.cluster().machine(self.machine).progress.borrow().clone().ok_or(io::ErrorKind::NotFound.into())
    }

    async fn save_progress(&self, bytes: Vec<u8>) -> io::Result<()> {
        let machine = self.cluster().machine(self.machine);
        let is_slow = machine.state_disk.get() == StateDisk::Slow;
        self.world.sleep(if is_slow { SLOW_SYNC } else { PROGRESS_SYNC }).await;
        wait_until(&self.world, || machine.state_disk.get() != StateDisk::Stalled).await;
        if machine.state_disk.get() >= StateDisk::Full {
            return Err(io::ErrorKind::StorageFull.into());
        }
        machine.progress.replace(Some(bytes));
        Ok(())
    }

    async fn discard_member(&self, disk: DiskId) -> io::Result<()> {
        if self.identity().is_some_and(|identity| identity.disk == disk) {
            self.cluster().machine(self.machine).discard_member();
        }
        Ok(())
    }

    fn entropy(&self) -> &dyn Entropy {
        &self.entropy
    }

    async fn resolve(&self, address: &str) -> Option<SocketAddr> {
        address.parse().ok()
    }

    async fn check_state_disk(&self) -> Option<String> {
        let state_disk = self.cluster().machine(self.machine).state_disk.get();
        (state_disk >= StateDisk::Low).then(|| "no space left".to_owned())
    }

    fn has_unconfined_transfers(&self) -> bool {
        false
    }

    fn address_report(&self) -> AddressReport {
        AddressReport { failed: self.routes.failed_addresses(), ..AddressReport::default() }
    }

    fn set_controller_ids(&self, _ids: Range<u16>) {}

    async fn export(&self, volume: VolumeId, export: &Export) -> Result<(), ExportError> {
        let previous = self.exports.borrow_mut().insert(volume, export.clone());
        if export.is_primary && previous.is_none_or(|previous| !previous.is_primary) {
            self.cluster().host_log.new_paths.borrow_mut().insert(volume);
        }
        Ok(())
    }

    async fn unexport(&self, volume: VolumeId) -> Result<(), ExportError> {
        wait_until(&self.world, || !self.cluster().is_unexport_delayed.get()).await;
        self.exports.borrow_mut().remove(&volume);
        self.fences.remove(volume);
        let cluster = self.cluster();
        for index in self.associations.borrow_mut().close(volume) {
            if !cluster.history(volume).may_be_deleted {
                let host = cluster.hosts.borrow()[index].nqn.clone();
                cluster
                    .simulation
                    .fail(format!("volume {volume} was unexported while {host} was connected (C17)"));
            }
        }
        Ok(())
    }

    async fn disconnect_hosts(&self, volume: VolumeId) -> Result<(), ExportError> {
        self.associations.borrow_mut().disconnect(volume);
        Ok(())
    }

    async fn enforce_reservations(
        &self,
        volume: VolumeId,
        reservations: &Arc<Reservations>,
        _: &Effects,
    ) -> Result<(), ExportError> {
        self.fences.enforce(&self.world, volume, reservations).await;
        Ok(())
    }

    async fn connected_hosts(&self) -> ConnectedHosts {
        let cluster = self.cluster();
        let hosts = cluster.hosts.borrow();
        let advertised = |volume| cluster.advertised_machines(volume);
        self.associations.borrow_mut().poll(cluster.world.now(), &hosts, &self.exports.borrow(), advertised)
    }

    async fn connected_controllers(&self) -> ConnectedControllers {
        let host = self.cluster().workload_host.borrow().clone();
        let controllers = BTreeMap::from([(host.controller(), host.nqn.to_owned())]);
        Rc::new(self.exports.borrow().keys().map(|id| (*id, controllers.clone())).collect())
    }

    /// Simulated hosts connect only when they are polled.
    async fn wait_for_connection_change(&self, _: &ConnectedHosts) {}

    async fn refused_boots(&self) -> Vec<RefusedBoot> {
        let has_refused = Rc::clone(&self.associations.borrow().has_refused);
        has_refused.notified().await;
        self.associations.borrow_mut().take_refused()
    }

    fn black_holes(&self) -> BTreeMap<VolumeId, BTreeMap<String, BlackHole>> {
        BTreeMap::new()
    }

    fn connection_shortage(&self) -> Option<String> {
        None
    }
}
