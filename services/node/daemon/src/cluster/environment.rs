//! The production [`Environment`] of the agent: the local control plane member, gRPC and the NVMe-oF target.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_agent::{
    AgentRequest, CallError, ConnectedControllers, ConnectedHosts, ControlError, Environment, Export,
    ExportError, Mark, OpenScope, RefusedBoot, RemoteReplicas, VersionedState,
};
use ashlar_cipher::{Entropy, SystemEntropy};
use ashlar_control::Command;
use ashlar_control::ids::{DiskId, Instance, NodeId, VolumeId};
use ashlar_control::raft::Identity;
use ashlar_control::recovery::Revision;
use ashlar_control::report::{AddressReport, BlackHole, NodeReport, Reports};
use ashlar_control::state::{Outcome, Rejection, State};
use ashlar_control_server::ControlPlane;
use ashlar_io::SegmentIndex;
use ashlar_nvme::reservation::{Effects, Reservations};
use ashlar_proto::control::v1::replica_service_client::ReplicaServiceClient;
use ashlar_proto::control::v1::{CallAgentRequest, OpenReplicasRequest, ReplicaShards};
use ashlar_proto::reason::Reason;
use ashlar_reactor::CoreId;
use ashlar_replication::ReplicaId;
use ashlar_transfer::TransferStatus;
use ashlar_volume::OpenedReplicas;
use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tonic::Status;

use super::exports::Exports;
use super::security::DiscoveryKeys;
use crate::ballast;
use crate::platform::{NodePlatform, replace_file};

/// The file in the state directory that holds the progress marks.
const PROGRESS_FILE: &str = "progress.json";

/// Size limit of an `OpenReplicas` response: 2 KiB for each segment of four replicas of the largest volume.
const LOCATIONS_BYTES_MAX: usize = 128 << 20;

/// Minimum time between two versions of the cluster state. Small compared with the duration of a takeover.
const BATCH_DELAY: Duration = Duration::from_millis(50);

pub(super) struct NodeEnvironment {
    pub(super) plane: Arc<ControlPlane>,
    pub(super) exports: Exports,
    pub(super) discovery_keys: Rc<DiscoveryKeys>,
    pub(super) state_directory: PathBuf,
    pub(super) transfers: TransferStatus,
    pub(super) addresses: Arc<Mutex<AddressReport>>,
}

fn control_error(status: Status) -> ControlError {
    match Reason::from_status(&status) {
        Some(Reason::NotInCluster) => ControlError::NotInCluster,
        _ => ControlError::Unavailable(status.message().to_owned()),
    }
}

impl NodeEnvironment {
    async fn snapshot(
        &self,
        read: impl Future<Output = Result<State, Status>>,
    ) -> Result<VersionedState, ControlError> {
        let incarnation = self.identity().ok_or(ControlError::NotInCluster)?.incarnation;
        let state = read.await.map_err(control_error)?;
        Ok(VersionedState { revision: Revision { incarnation, revision: state.revision }, state })
    }
}

impl Environment for NodeEnvironment {
    type Platform = NodePlatform;

    fn identity(&self) -> Option<Identity> {
        self.plane.identity()
    }

    async fn read_local(&self) -> Result<VersionedState, ControlError> {
        self.snapshot(self.plane.read_local(State::clone)).await
    }

    async fn wait_for_change(&self, seen: Option<Revision>) -> VersionedState {
        let (revision, state) = self.plane.next_state(seen, BATCH_DELAY).await;
        // The agent exports volumes only from these snapshots.
        self.discovery_keys.update(revision, &state).await;
        VersionedState { revision, state }
    }

    async fn read(&self) -> Result<VersionedState, ControlError> {
        self.snapshot(self.plane.read(State::clone)).await
    }

    async fn propose(&self, command: Command) -> Result<Result<Outcome, Rejection>, ControlError> {
        self.plane.propose(command).await.map_err(control_error)
    }

    async fn live_nodes(&self) -> Result<BTreeSet<NodeId>, ControlError> {
        self.plane.live_nodes().await.map_err(control_error)
    }

    fn submit_report(&self, node: NodeId, report: NodeReport) {
        if let Ok(raft) = self.plane.member() {
            raft.submit_report(node, report);
        }
    }

    async fn reports(&self) -> Reports {
        self.plane.reports().await
    }

    async fn open_replicas(
        &self,
        address: &str,
        volume: VolumeId,
        scope: OpenScope,
    ) -> Option<RemoteReplicas> {
        let resolved = self.resolve(address).await?;
        let mut request = OpenReplicasRequest { volume: volume.to_string(), ..Default::default() };
        match scope {
            OpenScope::Assigned => {}
            OpenScope::Segments(segments) => {
                request.segments.extend(segments.iter().map(|segment| segment.0))
            }
            OpenScope::Listed(replicas) => {
                request
                    .replicas
                    .extend(replicas.into_iter().map(|(id, segment)| (id.to_string(), segment.0)));
            }
        }
        // A node that does not respond is left out of the in-sync set, so the call must survive a change of network.
        let response = self.plane.call_peer(address, |channel| {
            let mut client =
                ReplicaServiceClient::new(channel).max_decoding_message_size(LOCATIONS_BYTES_MAX);
            let request = self.plane.peer_request(request.clone());
            async move { client.open_replicas(request).await }
        });
        let response = response.await?.ok()?.into_inner();
        let decode = |ReplicaShards { segment, replica, cores }| {
            let replica = ReplicaId(replica.parse().ok()?);
            let cores = cores.into_iter().map(|core| u16::try_from(core).ok().map(CoreId));
            Some(((SegmentIndex(segment), replica), cores.collect()))
        };
        let unwritten =
            response.unwritten_replicas.iter().filter_map(|id| id.parse().ok().map(ReplicaId)).collect();
        let shards = response.replicas.into_iter().filter_map(decode).collect();
        Some(RemoteReplicas {
            address: resolved,
            node: NodeId(response.node.parse().ok()?),
            instance: Instance(response.instance.parse().ok()?),
            opened: OpenedReplicas { shards, unwritten },
        })
    }

    async fn call_agent(&self, address: &str, request: AgentRequest) -> Result<Option<Mark>, CallError> {
        let channel = self.plane.channel(address);
        let channel =
            channel.ok_or_else(|| CallError::unreachable(format!("failed to connect to {address}")))?;
        let request = serde_json::to_vec(&request).map_err(CallError::unreachable)?;
        let request = self.plane.peer_request(CallAgentRequest { request });
        let response = ReplicaServiceClient::new(channel).call_agent(request).await;
        let result = response.map_err(|status| ashlar_api::call_error(&status))?.into_inner().result;
        if result.is_empty() {
            return Ok(None);
        }
        serde_json::from_slice(&result).map_err(CallError::unreachable)
    }

    async fn load_progress(&self) -> io::Result<Vec<u8>> {
        let path = self.state_directory.join(PROGRESS_FILE);
        spawn_blocking(move || std::fs::read(path)).await?
    }

    async fn save_progress(&self, bytes: Vec<u8>) -> io::Result<()> {
        let directory = self.state_directory.clone();
        spawn_blocking(move || replace_file(&directory, PROGRESS_FILE, &bytes)).await?
    }

    async fn discard_member(&self, disk: DiskId) -> io::Result<()> {
        self.plane.discard_member(disk).await
    }

    fn entropy(&self) -> &dyn Entropy {
        &SystemEntropy
    }

    async fn resolve(&self, address: &str) -> Option<SocketAddr> {
        self.plane.routes().resolve(address).await
    }

    async fn check_state_disk(&self) -> Option<String> {
        let directory = self.state_directory.clone();
        let result = spawn_blocking(move || ballast::maintain(&directory)).await;
        result.ok()?.err().map(|error| error.to_string())
    }

    fn has_unconfined_transfers(&self) -> bool {
        self.transfers.is_unconfined()
    }

    fn address_report(&self) -> AddressReport {
        self.addresses.lock().clone()
    }

    fn set_controller_ids(&self, ids: Range<u16>) {
        self.exports.target.set_controller_ids(&ids);
    }

    async fn export(&self, volume: VolumeId, export: &Export) -> Result<(), ExportError> {
        self.exports.apply(volume, export).await.map_err(|error| ExportError(error.to_string()))
    }

    async fn unexport(&self, volume: VolumeId) -> Result<(), ExportError> {
        self.exports.remove(volume).await.map_err(|error| ExportError(error.to_string()))
    }

    async fn disconnect_hosts(&self, volume: VolumeId) -> Result<(), ExportError> {
        self.exports.disconnect(volume).await.map_err(|error| ExportError(error.to_string()))
    }

    async fn enforce_reservations(
        &self,
        volume: VolumeId,
        reservations: &Arc<Reservations>,
        effects: &Effects,
    ) -> Result<(), ExportError> {
        self.exports
            .enforce(volume, reservations, effects)
            .await
            .map_err(|error| ExportError(error.to_string()))
    }

    async fn connected_hosts(&self) -> ConnectedHosts {
        self.exports.connected().await
    }

    async fn connected_controllers(&self) -> ConnectedControllers {
        self.exports.controllers().await
    }

    async fn wait_for_connection_change(&self, known: &ConnectedHosts) {
        self.exports.wait_for_connection_change(known).await
    }

    async fn refused_boots(&self) -> Vec<RefusedBoot> {
        self.exports.refused_boots().await
    }

    fn black_holes(&self) -> BTreeMap<VolumeId, BTreeMap<String, BlackHole>> {
        self.exports.black_holes()
    }

    fn connection_shortage(&self) -> Option<String> {
        let of_hosts = self.exports.target.connection_shortage().map(|shortage| shortage.to_string());
        of_hosts.or_else(|| self.plane.connection_shortage())
    }
}
