//! The agent's interfaces to the control plane, to other nodes and to the NVMe-oF target.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_cipher::Entropy;
use ashlar_control::Command;
use ashlar_control::hosts::Admission;
use ashlar_control::ids::{DiskId, Instance, NodeId, ReplicaId, VolumeId};
use ashlar_control::raft::Identity;
use ashlar_control::recovery::Revision;
use ashlar_control::report::{AddressReport, BlackHole, NodeReport, Reports};
use ashlar_control::state::{Outcome, Rejection, State};
use ashlar_control::volumes::{BlockSize, WriteCache};
use ashlar_io::SegmentIndex;
use ashlar_nvme::holder::Boot;
use ashlar_nvme::reservation::{Effects, Reservations};
use ashlar_volume::data_core::HostController;
use ashlar_volume::{OpenedReplicas, Platform};

use crate::agent_request::{AgentRequest, CallError, Mark};

/// A control plane request failed. A failed proposal may still be committed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ControlError {
    /// The node has not joined a cluster, or its member has stopped.
    #[error("node is not in a cluster")]
    NotInCluster,
    /// No quorum responded in time.
    #[error("{0}")]
    Unavailable(String),
}

/// The NVMe-oF target rejected a change.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("failed to update export: {0}")]
pub struct ExportError(pub String);

/// The cluster state at one revision. Cheap to clone.
#[derive(Debug, Clone)]
pub struct VersionedState {
    /// The revision, qualified by the control plane's incarnation.
    pub revision: Revision,
    pub state: State,
}

/// A volume as hosts see it on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Export {
    /// The volume's name, which includes its project.
    pub name: String,
    /// Size in bytes.
    pub bytes: u64,
    /// Logical block size.
    pub block_size: BlockSize,
    /// What Identify Controller reports. The volume is unexported before it changes.
    pub write_cache: WriteCache,
    /// The allow list, and the keys that protect it. No host may be admitted before its keys apply (CONTROL C24).
    pub admission: Admission,
    /// The allowed hosts that cannot write.
    pub read_only_hosts: BTreeSet<String>,
    /// Whether no host can write. Never changes.
    pub is_read_only: bool,
    /// Whether this node is the ANA optimized path. Otherwise the path is inaccessible.
    pub is_primary: bool,
}

/// Another node's response to [`Environment::open_replicas`].
#[derive(Debug, Clone)]
pub struct RemoteReplicas {
    /// The resolved address that was called.
    pub address: SocketAddr,
    /// The node that responded.
    pub node: NodeId,
    /// The process instance that responded.
    pub instance: Instance,
    /// The node's available replicas.
    pub opened: OpenedReplicas,
}

/// The source addresses of the hosts that have I/O queues on this node, by volume and host NQN.
pub type ConnectedHosts = Rc<BTreeMap<VolumeId, BTreeMap<String, BTreeSet<IpAddr>>>>;

/// The controllers that have I/O queues on this node, with the NQNs of their hosts, by volume.
pub type ConnectedControllers = Rc<BTreeMap<VolumeId, BTreeMap<HostController, String>>>;

/// A boot that has the NQN and the keys of an exclusive attachment, but is not its holder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RefusedBoot {
    pub volume: VolumeId,
    /// The attachment's NQN.
    pub host: String,
    pub boot: Boot,
    /// If two running systems have this boot, the address of the one that keeps its controllers.
    pub original: Option<IpAddr>,
}

/// See the [module documentation](self). All methods are called on the control thread.
pub trait Environment: 'static {
    /// The platform of the node's storage engine.
    type Platform: Platform;

    /// Returns the identity of the local control plane member, if one is running.
    fn identity(&self) -> Option<Identity>;

    /// Returns the local member's state, which may be stale.
    fn read_local(&self) -> impl Future<Output = Result<VersionedState, ControlError>>;

    /// Waits until a member is running and its revision differs from `seen`, and returns its state.
    fn wait_for_change(&self, seen: Option<Revision>) -> impl Future<Output = VersionedState>;

    /// Returns a state that includes every command committed before the call.
    fn read(&self) -> impl Future<Output = Result<VersionedState, ControlError>>;

    /// Proposes a command and returns the state machine's verdict.
    fn propose(
        &self,
        command: Command,
    ) -> impl Future<Output = Result<Result<Outcome, Rejection>, ControlError>>;

    /// Returns the nodes that the leader can currently reach.
    fn live_nodes(&self) -> impl Future<Output = Result<BTreeSet<NodeId>, ControlError>>;

    /// Sends this node's report to all members. Best effort.
    fn submit_report(&self, node: NodeId, report: NodeReport);

    /// Returns the latest report of each node, or none if the local member is not running.
    fn reports(&self) -> impl Future<Output = Reports>;

    /// Calls `Agent::open_replicas` on the node at `address`. Returns `None` on failure. The agent applies
    /// the timeout.
    fn open_replicas(
        &self,
        address: &str,
        volume: VolumeId,
        scope: OpenScope,
    ) -> impl Future<Output = Option<RemoteReplicas>>;

    /// Calls `Agent::serve_agent` on the node at `address`. The agent applies the timeout.
    fn call_agent(
        &self,
        address: &str,
        request: AgentRequest,
    ) -> impl Future<Output = Result<Option<Mark>, CallError>>;

    /// Returns what [`Self::save_progress`] has last stored, or fails with [`io::ErrorKind::NotFound`].
    fn load_progress(&self) -> impl Future<Output = io::Result<Vec<u8>>>;

    /// Atomically and durably replaces the progress marks in the state directory (PROTOCOL R40).
    fn save_progress(&self, bytes: Vec<u8>) -> impl Future<Output = io::Result<()>>;

    /// Stops the local member if its storage is `disk`, which has lost entries. It stays stopped, across restarts too,
    /// until it has been repaired from the other members (CONTROL C84).
    fn discard_member(&self, disk: DiskId) -> impl Future<Output = io::Result<()>>;

    /// Returns the source of nonces.
    fn entropy(&self) -> &dyn Entropy;

    /// Resolves a peer address.
    fn resolve(&self, address: &str) -> impl Future<Output = Option<SocketAddr>>;

    /// Returns a description of the shortage if the state directory's file system is almost full.
    fn check_state_disk(&self) -> impl Future<Output = Option<String>>;

    /// Returns whether the transfer process of a backup directory has run without Landlock (BACKUP B13).
    fn has_unconfined_transfers(&self) -> bool;

    /// Returns the network addresses that this node cannot use (CONTROL C52).
    fn address_report(&self) -> AddressReport;

    /// Selects the node's range of NVMe controller IDs. Called before any volume is exported.
    fn set_controller_ids(&self, ids: Range<u16>);

    /// Creates or updates a volume's export.
    fn export(&self, volume: VolumeId, export: &Export) -> impl Future<Output = Result<(), ExportError>>;

    /// Removes a volume's export, if it has one.
    fn unexport(&self, volume: VolumeId) -> impl Future<Output = Result<(), ExportError>>;

    /// Ends the controllers of an exported volume, so that their hosts retry outstanding commands. They may reconnect.
    fn disconnect_hosts(&self, volume: VolumeId) -> impl Future<Output = Result<(), ExportError>>;

    /// Makes an exported volume check commands against `reservations`, and applies `effects` to its hosts. Returns
    /// once no write that they forbid is in flight (NVME N26). A new export has no reservations.
    fn enforce_reservations(
        &self,
        volume: VolumeId,
        reservations: &Arc<Reservations>,
        effects: &Effects,
    ) -> impl Future<Output = Result<(), ExportError>>;

    /// Returns the hosts that are connected to this node.
    fn connected_hosts(&self) -> impl Future<Output = ConnectedHosts>;

    /// Returns the controllers through which they are connected.
    fn connected_controllers(&self) -> impl Future<Output = ConnectedControllers>;

    /// Waits until the connected hosts may differ from `known`, or one has another controller. Only one task may
    /// wait at a time.
    fn wait_for_connection_change(&self, known: &ConnectedHosts) -> impl Future<Output = ()>;

    /// Waits until the target refuses a boot, and returns all since the last call. Only one task may wait at a time.
    fn refused_boots(&self) -> impl Future<Output = Vec<RefusedBoot>>;

    /// Returns the hosts whose path to this node drops data (NVME N18), for each volume that has any.
    fn black_holes(&self) -> BTreeMap<VolumeId, BTreeMap<String, BlackHole>>;

    /// Returns why hosts or API clients have recently been refused for lack of connections (NVME N27, CONTROL C77).
    fn connection_shortage(&self) -> Option<String>;
}

/// The replicas that [`Environment::open_replicas`] opens.
#[derive(Debug, Clone)]
pub enum OpenScope {
    /// All that are assigned to the node. Unwritten ones are only listed.
    Assigned,
    /// Like `Assigned`, but only those of these segments.
    Segments(BTreeSet<SegmentIndex>),
    /// These, given with their segment indices, even if they are unwritten. Needs no control plane.
    Listed(BTreeMap<ReplicaId, SegmentIndex>),
}
