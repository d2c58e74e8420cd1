//! The management API, `ashlar.v1`.
//!
//! The API is served on a Unix socket in the state directory, protected by file permissions. Everything except
//! `LocalClusterService` is also served on the cluster port to clients with a credential.
//!
//! | module | contents |
//! |---|---|
//! | `volumes` | `VolumeService` |
//! | `cluster_volumes` | volume requests that go to the control plane |
//! | `volume_status` | live volume status, fetched from primaries |
//! | `volume_usage` | connected hosts and I/O counters |
//! | `revocation` | waiting for a revoked host's I/O to drain |
//! | `devices` | `DeviceService` |
//! | `operations` | `OperationService` |
//! | `authorization` | access control for network clients |
//! | `request_metrics` | request counts and latency |
//!
//! The cluster, node, credential and event services are implemented in `ashlar-control-server`.

mod authorization;
mod cluster_volumes;
mod devices;
mod operations;
mod request_metrics;
mod revocation;
mod volume_status;
mod volume_usage;
mod volumes;

pub(crate) use authorization::with_member_auth;
pub(crate) use devices::DeviceApi;
pub use request_metrics::{RequestCounts, RequestMetrics};
pub(crate) use volume_usage::with_usage;
use volumes::status_to_proto;

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use ashlar_agent::{AgentError, AgentHandle, ControlError, RebuildBlocker};
use ashlar_control_server::ControlPlane;
use ashlar_control_server::api::{Api as ClusterApi, RequestOrigin};
use ashlar_control_server::auth::TlsConnection;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::device_service_server::DeviceServiceServer;
use ashlar_proto::v1::operation_service_server::OperationServiceServer;
use ashlar_proto::v1::volume_service_server::VolumeServiceServer;
use ashlar_target::Target;
use ashlar_volume::EngineError;
use axum::middleware::from_fn_with_state;
use prost_types::Timestamp;
use tokio::net::UnixListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::Status;
use tonic::service::Routes;
use tonic::transport::Server;
use uuid::Uuid;

use crate::storage::Storage;

/// Maximum number of concurrent requests per connection.
const CONCURRENT_REQUESTS_MAX: usize = 16;

/// Request timeout, sized for the slowest request: freeing a large volume.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);

/// Binds the API socket, replacing any stale socket file. The caller must hold the directory lock.
///
/// # Errors
/// Fails if the socket cannot be created.
pub fn listen(directory: &Path) -> io::Result<UnixListener> {
    let path = directory.join(ashlar_proto::SOCKET);
    match fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(&path)?;
    fs::set_permissions(&path, Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// Serves the API on the Unix socket and to network clients until the runtime shuts down.
pub async fn serve(
    (listener, connections): (UnixListener, mpsc::Receiver<TlsConnection>),
    request_metrics: RequestMetrics,
    plane: Arc<ControlPlane>,
    agent: AgentHandle,
    target: Target<Storage>,
) {
    let devices = DeviceApi { plane: Arc::clone(&plane), agent: agent.clone(), origin: RequestOrigin::Local };
    let api = Api { plane: Arc::clone(&plane), agent, target };
    let operations = operations::OperationApi(api.clone());
    let cluster = ClusterApi::new(Arc::clone(&plane), RequestOrigin::Local);
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(ashlar_proto::DESCRIPTORS)
        .build_v1();
    let reflection = match reflection {
        Ok(reflection) => reflection,
        Err(error) => return tracing::error!(%error, "failed to start management API"),
    };
    let mut routes = Routes::builder();
    routes.add_service(reflection).add_service(OperationServiceServer::new(operations));
    routes.add_service(VolumeServiceServer::new(api));
    routes.add_service(DeviceServiceServer::new(devices));
    routes.add_service(cluster.cluster()).add_service(cluster.credentials());
    routes.add_service(cluster.nodes()).add_service(cluster.events());
    let routes = routes.routes();
    let routes = Routes::from(
        routes.into_axum_router().layer(from_fn_with_state(request_metrics, request_metrics::record)),
    );
    tokio::spawn(authorization::serve(plane, connections, routes.clone()));
    let server = Server::builder()
        .concurrency_limit_per_connection(CONCURRENT_REQUESTS_MAX)
        .timeout(REQUEST_TIMEOUT)
        .add_routes(routes)
        .add_service(cluster.local())
        .serve_with_incoming(UnixListenerStream::new(listener));
    if let Err(error) = server.await {
        tracing::error!(%error, "management API server failed");
    }
}

/// Implementation of `VolumeService`.
#[derive(Debug, Clone)]
struct Api {
    plane: Arc<ControlPlane>,
    agent: AgentHandle,
    target: Target<Storage>,
}

/// Converts an agent error to a gRPC status with an error reason.
fn to_status(error: &AgentError) -> Status {
    let reason = match error {
        AgentError::Engine(EngineError::DeviceInUse(_)) => Reason::DeviceInUse,
        AgentError::Engine(EngineError::UnknownDevice(_)) | AgentError::Rejected(_) => Reason::NoSuchResource,
        AgentError::Engine(EngineError::Device(_)) => Reason::DeviceUnusable,
        AgentError::Rebuild(RebuildBlocker::LastReplica(_)) => Reason::LastCopy,
        AgentError::Rebuild(RebuildBlocker::NoCapacity) | AgentError::Plan(_) => Reason::NoSpace,
        AgentError::Control(ControlError::NotInCluster) => Reason::NotInCluster,
        AgentError::Control(ControlError::Unavailable(_)) => Reason::NoLeader,
        AgentError::Rebuild(RebuildBlocker::NotReported)
        | AgentError::Engine(EngineError::Stopped(_) | EngineError::Busy)
        | AgentError::Stopped => Reason::NotReady,
        other => return Status::internal(other.to_string()),
    };
    reason.status(error.to_string())
}

/// Extracts the ID from a resource name of the form `collection/ID`.
fn resource_id<'a>(collection: &str, name: &'a str) -> Result<&'a str, Status> {
    let rest = name.strip_prefix(collection).and_then(|rest| rest.strip_prefix('/'));
    rest.filter(|rest| !rest.is_empty()).ok_or_else(|| {
        Reason::InvalidField.status(format!("invalid name {name:?}: expected {collection}/ID"))
    })
}

fn timestamp(seconds: u64) -> Timestamp {
    Timestamp { seconds: i64::try_from(seconds).unwrap_or(i64::MAX), nanos: 0 }
}

fn parse_uuid(text: &str) -> Option<Uuid> {
    Uuid::parse_str(text).ok()
}
