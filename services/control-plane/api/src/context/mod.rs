//! State and checks shared by all handlers.

mod call_slots;
pub(crate) mod node_timeouts;
pub(crate) mod stale_reads;
pub(crate) mod target_view;
mod transfer_thread;
mod workflow_client;

use std::io;
use std::sync::Arc;

use ashlar_agent::AgentHandle;
use ashlar_control::Command;
use ashlar_control::state::{Outcome, Rejection};
use ashlar_control_server::ControlPlane;
use ashlar_control_server::leader::Delivery;
use ashlar_proto::reason::Reason;
use ashlar_reactor::CoresHandle;
use ashlar_transfer::Supervisor;
use ashlar_workflows::scope::Scope;
use tokio::sync::{Mutex, mpsc};
use tonic::Status;
use tonic::metadata::MetadataMap;

use self::target_view::TargetView;
use self::transfer_thread::TransferThread;
use crate::features::devices::probes::DeviceProbes;
use crate::features::nodes::addresses::AddressRequest;
use crate::sampler::Sampler;
use crate::scoping::admission::Permit;

/// The listener on which a request arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestOrigin {
    /// An already authorized caller, such as one with access to the node's local socket.
    Local,
    /// A peer connection, on which the caller must be a member.
    Network,
}

/// Implements all gRPC services of a node.
#[derive(Clone)]
pub struct Api {
    pub(crate) plane: Arc<ControlPlane>,
    pub(crate) agent: AgentHandle,
    pub(crate) target: Arc<dyn TargetView>,
    pub(crate) cores: CoresHandle,
    pub(crate) sampler: Arc<Sampler>,
    pub(crate) origin: RequestOrigin,
    /// The projects of the caller. Each management call gets an `Api` of its own; see `scoping`.
    pub(crate) scope: Scope,
    /// If set, a command is proposed only if this accepts its consequences.
    pub(crate) confirmation: Option<String>,
    /// The slots of a remote client's call. Work that continues after the call is canceled keeps them, with its `Api`.
    pub(crate) _permit: Option<Arc<Permit>>,
    pub(crate) transfers: TransferThread,
    /// Leads to the node's listeners. The lock is held until a change of addresses is final or undone.
    pub(crate) listeners: Arc<Mutex<mpsc::Sender<AddressRequest>>>,
    /// Serializes device additions, so that two devices are not given the same unused pool name.
    pub(crate) add_device_lock: Arc<Mutex<()>>,
    /// Locked during a scan for blank disks, so that a disk that hangs blocks only one thread.
    pub(crate) scan_probes: Arc<Mutex<DeviceProbes>>,
}

impl Api {
    /// Creates the handlers, and starts the backup jobs of this node. Call it within the management runtime.
    ///
    /// # Errors
    /// Fails if a thread cannot be started.
    pub fn new(
        plane: Arc<ControlPlane>,
        agent: AgentHandle,
        target: impl TargetView,
        cores: CoresHandle,
        sampler: Arc<Sampler>,
        supervisor: Supervisor,
        listeners: mpsc::Sender<AddressRequest>,
    ) -> io::Result<Self> {
        let target: Arc<dyn TargetView> = Arc::new(target);
        let origin = RequestOrigin::Local;
        let add_device_lock = Arc::default();
        TransferThread::start(supervisor, |transfers| Self {
            plane,
            agent,
            target,
            cores,
            sampler,
            origin,
            scope: Scope::Cluster,
            confirmation: None,
            _permit: None,
            transfers,
            listeners: Arc::new(Mutex::new(listeners)),
            add_device_lock,
            scan_probes: Arc::default(),
        })
    }

    /// Checks the caller and returns how the request has reached this node.
    ///
    /// # Errors
    /// Fails if a request on a peer connection does not come from a member.
    pub(crate) async fn check_caller(&self, metadata: &MetadataMap) -> Result<Delivery, Status> {
        match self.origin {
            RequestOrigin::Local => Ok(Delivery::Direct),
            RequestOrigin::Network if self.plane.is_from_member(metadata).await => Ok(Delivery::Forwarded),
            RequestOrigin::Network => {
                // Report "not in a cluster" first; the split-brain check relies on the distinction.
                self.plane.member()?;
                Err(Reason::OtherCluster.status("caller is not a member of this cluster"))
            }
        }
    }

    /// Waits until a recovery of the control plane would no longer undo what has been committed (CONTROL C13).
    pub(crate) async fn secure_against_recovery(&self) {
        // The change has taken effect, so the call must not fail.
        if let Err(error) = self.agent.store_committed().await {
            tracing::warn!(%error, "failed to wait for the nodes to store a change");
        }
    }

    /// Commits a command and converts a rejection to a gRPC status.
    pub(crate) async fn commit(&self, command: Command) -> Result<Outcome, Status> {
        self.plane.propose_for_project(self.scope.limit(), command).await?.map_err(|rejection| {
            let reason = match rejection {
                Rejection::InvalidToken => Reason::BadToken,
                Rejection::NotFound(_) => Reason::NoSuchResource,
                Rejection::InUse(_) => Reason::NodeInUse,
                _ => Reason::InvalidField,
            };
            reason.status(rejection.to_string())
        })
    }
}
