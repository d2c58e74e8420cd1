//! gRPC handlers for the cluster-level management API and the internal `MemberService`. Any member can serve them.
//!
//! | module | contents |
//! |---|---|
//! | `cluster` | membership, status, backup and restore |
//! | `credentials` | API credentials |
//! | `probe` | member version and clock checks |
//! | `nodes` | nodes and their pools |
//! | `events` | the event log |
//! | `upgrade` | feature level checks and upgrade finalization |

mod cluster;
mod credentials;
mod events;
mod nodes;
mod probe;
mod upgrade;

pub(crate) use cluster::tolerated_failures;
pub(crate) use nodes::drain_progress;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use ashlar_control::apply::{Outcome, Rejection};
use ashlar_control::{Command, Entry};
use ashlar_proto::control::v1::member_service_server::{MemberService, MemberServiceServer};
use ashlar_proto::control::v1::{
    DeliverRequest, DeliverResponse, ProbeRequest, ProbeResponse, ProposeRequest, ProposeResponse,
};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::cluster_service_server::ClusterServiceServer;
use ashlar_proto::v1::credential_service_server::CredentialServiceServer;
use ashlar_proto::v1::event_service_server::EventServiceServer;
use ashlar_proto::v1::local_cluster_service_server::LocalClusterServiceServer;
use ashlar_proto::v1::node_service_server::NodeServiceServer;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataMap;
use tonic::service::{Routes, RoutesBuilder};
use tonic::transport::Server;
use tonic::transport::server::Connected;
use tonic::{Request, Response, Status, Streaming};

use crate::leader::{commit, raft_error_status};
use crate::plane::ControlPlane;

/// Maximum size of a message between members, which must fit the largest command or snapshot chunk.
const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// HTTP/2 keepalive interval and timeout.
const KEEPALIVE: Duration = Duration::from_secs(5);

/// The error returned to members of another incarnation. It does not stop them, or a mistaken recovery would shut down
/// a healthy control plane.
const OLD_INCARNATION_MESSAGE: &str = "the control plane was recovered without this member; rejoin with \
    `ashlar cluster join TOKEN --leave-current`";

/// The listener on which a request arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestOrigin {
    /// An already authorized caller, such as one with access to the node's local socket.
    Local,
    /// A peer connection, on which the caller must be a member.
    Network,
}

/// Implements the cluster-level gRPC services.
#[derive(Debug, Clone)]
pub struct Api {
    plane: Arc<ControlPlane>,
    origin: RequestOrigin,
}

/// Returns the routes served to other members. The node adds its own services.
pub fn peer_routes(plane: &Arc<ControlPlane>) -> RoutesBuilder {
    let api = Api::new(Arc::clone(plane), RequestOrigin::Network);
    let mut routes = Routes::builder();
    routes.add_service(api.cluster()).add_service(api.nodes()).add_service(api.events());
    routes.add_service(MemberServiceServer::new(api).max_decoding_message_size(MESSAGE_BYTES_MAX));
    routes
}

/// Serves peer connections from `incoming` until the runtime shuts down.
pub async fn serve<C: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static>(
    routes: Routes,
    incoming: mpsc::Receiver<io::Result<C>>,
) {
    let served = Server::builder()
        .http2_keepalive_interval(Some(KEEPALIVE))
        .http2_keepalive_timeout(Some(KEEPALIVE))
        .add_routes(routes)
        .serve_with_incoming(ReceiverStream::new(incoming));
    if let Err(error) = served.await {
        tracing::error!(%error, "peer gRPC server failed");
    }
}

impl Api {
    /// Creates the handlers for requests of the given origin.
    pub fn new(plane: Arc<ControlPlane>, origin: RequestOrigin) -> Self {
        Self { plane, origin }
    }

    /// Returns the cluster service.
    pub fn cluster(&self) -> ClusterServiceServer<Self> {
        ClusterServiceServer::new(self.clone())
    }

    /// Returns the credential service.
    pub fn credentials(&self) -> CredentialServiceServer<Self> {
        CredentialServiceServer::new(self.clone())
    }

    /// Returns the create, join and restore service. Serve it only on the local socket.
    pub fn local(&self) -> LocalClusterServiceServer<Self> {
        LocalClusterServiceServer::new(self.clone())
    }

    /// Returns the node service.
    pub fn nodes(&self) -> NodeServiceServer<Self> {
        NodeServiceServer::new(self.clone())
    }

    /// Returns the event service.
    pub fn events(&self) -> EventServiceServer<Self> {
        EventServiceServer::new(self.clone())
    }

    /// Checks the caller and returns whether the request was forwarded by another member.
    ///
    /// # Errors
    /// Fails if a request on a peer connection does not come from a member.
    pub async fn check_caller(&self, metadata: &MetadataMap) -> Result<bool, Status> {
        match self.origin {
            RequestOrigin::Local => Ok(false),
            RequestOrigin::Network if self.plane.is_from_member(metadata).await => Ok(true),
            RequestOrigin::Network => {
                // Report "not in a cluster" first; the split-brain check relies on the distinction.
                self.plane.member()?;
                Err(Reason::OtherCluster.status("caller is not a member of this cluster"))
            }
        }
    }

    /// Commits a command and converts a rejection to a gRPC status.
    async fn commit(&self, command: Command) -> Result<Outcome, Status> {
        self.plane.propose(command).await?.map_err(|rejection| {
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

#[tonic::async_trait]
impl MemberService for Api {
    async fn deliver(
        &self,
        request: Request<Streaming<DeliverRequest>>,
    ) -> Result<Response<DeliverResponse>, Status> {
        let (metadata, _, mut messages) = request.into_parts();
        let mut is_checked = false;
        while let Some(message) = messages.message().await? {
            let Some(envelope) = crate::wire::decode(message) else {
                return Err(Reason::InvalidField.status("Raft message has a missing or malformed field"));
            };
            let raft = self.plane.member()?;
            if !std::mem::replace(&mut is_checked, true) {
                let (from, cluster, incarnation) = (envelope.from, envelope.cluster, envelope.incarnation);
                let is_removed = raft.read_local(move |member| {
                    let (state, local) = (member.state(), member.identity());
                    // Member IDs from another cluster or incarnation are not comparable.
                    if cluster != local.cluster || incarnation != local.incarnation {
                        return None;
                    }
                    Some(from <= state.last_member && !state.members.contains_key(&from))
                });
                let is_removed = is_removed.await.map_err(raft_error_status)?;
                let is_removed =
                    is_removed.ok_or_else(|| Reason::OtherCluster.status(OLD_INCARNATION_MESSAGE))?;
                if is_removed {
                    return Err(Reason::MemberRemoved.status(format!("member {from} was removed")));
                }
                self.plane.accept_stream(&metadata, &envelope)?;
            }
            raft.receive(envelope);
        }
        Ok(Response::new(DeliverResponse {}))
    }

    async fn probe(&self, request: Request<ProbeRequest>) -> Result<Response<ProbeResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let disk = self.plane.identity().map(|identity| identity.disk.0.as_bytes().to_vec());
        let process = self.plane.process.as_bytes().to_vec();
        Ok(Response::new(ProbeResponse {
            disk: disk.unwrap_or_default(),
            process,
            ..probe::probe_response()
        }))
    }

    async fn propose(&self, request: Request<ProposeRequest>) -> Result<Response<ProposeResponse>, Status> {
        self.check_caller(request.metadata()).await?;
        let entry = Entry::decode(&request.get_ref().entry).map_err(|error| {
            Reason::InvalidField.status(format!("{error}; the members run different versions"))
        })?;
        let result = commit(&*self.plane.member()?, entry).await?;
        let result = serde_json::to_vec(&result).map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(ProposeResponse { result }))
    }
}
