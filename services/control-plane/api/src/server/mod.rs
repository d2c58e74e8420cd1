//! The four gRPC servers of a node, and the services that each one exposes.
//!
//! | listener | callers | authorized by |
//! |---|---|---|
//! | Unix socket | local administrators | file permissions |
//! | cluster port, client ALPN | remote clients | a credential's role and project |
//! | cluster port, member ALPN | other members | a registered key or a certificate from the cluster CA |
//! | cluster port, forwarded ALPN | the handlers of other members, and joining nodes | the same, or a join token |
//!
//! Only the server for members runs on the failover runtime (CONTROL C78).

pub(crate) mod request_metrics;
mod socket;

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use ashlar_control_server::auth::TlsConnection;
use ashlar_control_server::wire;
use ashlar_proto::control::v1::layer_service_server::LayerServiceServer;
use ashlar_proto::control::v1::member_service_server::MemberServiceServer;
use ashlar_proto::control::v1::replica_service_server::ReplicaServiceServer;
use ashlar_proto::v1::attachment_service_server::AttachmentServiceServer;
use ashlar_proto::v1::backup_recovery_service_server::BackupRecoveryServiceServer;
use ashlar_proto::v1::backup_service_server::BackupServiceServer;
use ashlar_proto::v1::cluster_service_server::ClusterServiceServer;
use ashlar_proto::v1::credential_service_server::CredentialServiceServer;
use ashlar_proto::v1::device_service_server::DeviceServiceServer;
use ashlar_proto::v1::event_service_server::EventServiceServer;
use ashlar_proto::v1::host_service_server::HostServiceServer;
use ashlar_proto::v1::image_service_server::ImageServiceServer;
use ashlar_proto::v1::key_service_server::KeyServiceServer;
use ashlar_proto::v1::local_cluster_service_server::LocalClusterServiceServer;
use ashlar_proto::v1::node_service_server::NodeServiceServer;
use ashlar_proto::v1::notification_service_server::NotificationServiceServer;
use ashlar_proto::v1::operation_service_server::OperationServiceServer;
use ashlar_proto::v1::policy_service_server::PolicyServiceServer;
use ashlar_proto::v1::project_service_server::ProjectServiceServer;
use ashlar_proto::v1::snapshot_service_server::SnapshotServiceServer;
use ashlar_proto::v1::statistics_service_server::StatisticsServiceServer;
use ashlar_proto::v1::trash_service_server::TrashServiceServer;
use ashlar_proto::v1::volume_service_server::VolumeServiceServer;
use axum::middleware::from_fn_with_state;
use futures_util::TryStreamExt as _;
use tokio::net::UnixListener;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, UnixListenerStream};
use tonic::service::Routes;
use tonic::transport::Server;

use self::request_metrics::RequestMetrics;
use self::socket::SocketConnection;
use crate::audit::with_audit;
use crate::authorization::{with_client_auth, with_member_auth};
use crate::context::{Api, RequestOrigin};
use crate::scoping::admission::SLOT_BYTES;
use crate::scoping::{Scoped, with_scope};

/// HTTP/2 keepalive interval and timeout, which free the connections of dead members and remote clients.
const KEEPALIVE: Duration = Duration::from_secs(20);

/// Maximum number of concurrent requests per connection.
const CONCURRENT_REQUESTS_MAX: usize = 16;

/// Maximum number of open HTTP/2 streams per network connection. Clients queue further requests.
const STREAMS_MAX: u32 = 1024;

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

/// Sources of incoming connections.
#[derive(Debug)]
pub struct Listeners {
    /// The socket returned by [`listen`].
    pub socket: UnixListener,
    /// TLS connections of remote clients.
    pub clients: mpsc::Receiver<TlsConnection>,
    /// TLS connections of Raft and the agents of other members.
    pub members: mpsc::Receiver<TlsConnection>,
    /// TLS connections of the handlers of other members, and of joining nodes.
    pub forwarded: mpsc::Receiver<TlsConnection>,
}

/// Spawns the servers, which run until their runtimes shut down. That for members runs on the current one.
pub fn serve(api: Api, listeners: Listeners, metrics: RequestMetrics, management: &Handle) {
    let Listeners { socket, clients, members, forwarded } = listeners;
    let server = for_network(Server::builder()).add_routes(with_audit(member_routes(&api)));
    spawn("members", server.clone().serve_with_incoming(ReceiverStream::new(members)));

    let _management = management.enter();
    spawn("forwarded", server.serve_with_incoming(ReceiverStream::new(forwarded)));
    tokio::spawn(crate::sampler::copies::update_periodically(api.clone()));

    let limited = || {
        Server::builder().concurrency_limit_per_connection(CONCURRENT_REQUESTS_MAX).timeout(REQUEST_TIMEOUT)
    };
    let routes = management_routes(&api, metrics);
    let authorized = with_client_auth(routes.clone(), Arc::clone(&api.plane));
    let server = for_network(limited()).add_routes(with_audit(authorized));
    spawn("clients", server.serve_with_incoming(ReceiverStream::new(clients)));

    let server = limited().add_routes(with_audit(routes.add_service(LocalClusterServiceServer::new(api))));
    let connections = UnixListenerStream::new(socket).map_ok(SocketConnection::new).or_else(back_off);
    spawn("socket", server.serve_with_incoming(connections));
}

/// Limits the streams of a network connection, and detects peers that have disappeared.
fn for_network(server: Server) -> Server {
    server
        .max_concurrent_streams(STREAMS_MAX)
        .http2_keepalive_interval(Some(KEEPALIVE))
        .http2_keepalive_timeout(Some(KEEPALIVE))
}

/// Delays the error of an accept. tonic retries at once, and would spin while the process has no file descriptors.
async fn back_off(error: io::Error) -> io::Result<SocketConnection> {
    const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
    tokio::time::sleep(ACCEPT_BACKOFF).await;
    Err(error)
}

fn spawn(
    listener: &'static str,
    server: impl Future<Output = Result<(), tonic::transport::Error>> + Send + 'static,
) {
    tokio::spawn(async move {
        if let Err(error) = server.await {
            tracing::error!(listener, %error, "gRPC server failed");
        }
    });
}

/// Returns the management services whose requests members forward to each other.
fn forwardable_routes(api: &Api) -> Routes {
    Routes::new(Scoped::new(api, ClusterServiceServer::new))
        .add_service(Scoped::new(api, DeviceServiceServer::new))
        .add_service(Scoped::new(api, EventServiceServer::new))
        .add_service(Scoped::new(api, NodeServiceServer::new))
}

fn member_routes(api: &Api) -> Routes {
    let plane = Arc::clone(&api.plane);
    let api = Api { origin: RequestOrigin::Network, ..api.clone() };
    let routes = forwardable_routes(&api)
        .add_service(LayerServiceServer::new(api.clone()))
        .add_service(ReplicaServiceServer::new(api.clone()))
        .add_service(MemberServiceServer::new(api).max_decoding_message_size(wire::MESSAGE_BYTES_MAX));
    with_member_auth(with_scope(routes, Arc::clone(&plane)), plane)
}

fn management_routes(api: &Api, metrics: RequestMetrics) -> Routes {
    let mut routes = forwardable_routes(api)
        .add_service(Scoped::new(api, AttachmentServiceServer::new))
        .add_service(Scoped::new(api, BackupRecoveryServiceServer::new))
        .add_service(Scoped::new(api, BackupServiceServer::new))
        .add_service(Scoped::new(api, CredentialServiceServer::new))
        .add_service(Scoped::new(api, HostServiceServer::new))
        .add_service(Scoped::new(api, ImageServiceServer::new))
        .add_service(Scoped::new(api, KeyServiceServer::new))
        .add_service(Scoped::new(api, NotificationServiceServer::new))
        .add_service(Scoped::new(api, OperationServiceServer::new))
        .add_service(Scoped::new(api, PolicyServiceServer::new))
        .add_service(Scoped::new(api, ProjectServiceServer::new))
        .add_service(Scoped::new(api, SnapshotServiceServer::new))
        .add_service(Scoped::new(api, StatisticsServiceServer::new))
        .add_service(Scoped::new(api, TrashServiceServer::new))
        .add_service(Scoped::new(api, VolumeServiceServer::new));
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(ashlar_proto::DESCRIPTORS)
    };
    // Python's client knows only the older version.
    match reflection().build_v1().and_then(|v1| Ok((v1, reflection().build_v1alpha()?))) {
        Ok((v1, v1alpha)) => {
            routes = routes
                .add_service(v1.max_decoding_message_size(SLOT_BYTES))
                .add_service(v1alpha.max_decoding_message_size(SLOT_BYTES));
        }
        Err(error) => tracing::error!(%error, "failed to enable gRPC reflection"),
    }
    let routes = with_scope(routes, Arc::clone(&api.plane));
    Routes::from(routes.into_axum_router().layer(from_fn_with_state(metrics, request_metrics::record)))
}
