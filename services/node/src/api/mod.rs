//! The management API, `ashlar.v1`, on a Unix socket in the folder of the state: whoever may use that folder may manage
//! the node. The same but for what makes the node a member is served to whoever has a credential, where other nodes are
//! listened to.
//!
//! | file | what |
//! |---|---|
//! | `volumes` | `VolumeService` |
//! | `shared` | its volumes of the cluster |
//! | `served` | how those are |
//! | `using` | what hosts do with volumes |
//! | `revoking` | when hosts have gone from them |
//! | `devices` | `DeviceService` |
//! | `operations` | `OperationService` |
//! | `guard` | who may call what over the network |
//! | `calls` | what is called, counted |
//!
//! What is about the cluster comes from `ashlar-control-server`.

mod calls;
mod devices;
mod guard;
mod operations;
mod revoking;
mod served;
mod shared;
mod using;
mod volumes;

pub use calls::{CallCounts, Calls};
pub(crate) use devices::Devices;
pub(crate) use guard::for_members;
pub(crate) use using::used;
use volumes::shown;

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use ashlar_control_server::ControlPlane;
use ashlar_control_server::access::Secured;
use ashlar_control_server::api::{Api as ClusterApi, Door};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::device_service_server::DeviceServiceServer;
use ashlar_proto::v1::operation_service_server::OperationServiceServer;
use ashlar_proto::v1::volume_service_server::VolumeServiceServer;
use ashlar_target::Target;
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
use crate::volumes::{Engine, EngineError, Needed, Serving};

/// Requests of one connection that are worked on at a time.
const REQUESTS_MAX: usize = 16;

/// How long a request may take: freeing the space of a large volume takes longest.
const REQUEST_MAX: Duration = Duration::from_secs(600);

/// Listens in a folder that this process holds: a socket that is there is an earlier one's.
///
/// # Errors
/// If the system does not let it.
pub fn listen(folder: &Path) -> io::Result<UnixListener> {
    let path = folder.join(ashlar_proto::SOCKET);
    match fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(&path)?;
    fs::set_permissions(&path, Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// Serves until the runtime ends: whoever may use the socket, and clients on the network that come as `guests`.
pub async fn serve(
    (listener, calls): (UnixListener, Calls),
    engine: Option<Arc<Engine>>,
    plane: Option<(Arc<ControlPlane>, Option<mpsc::Receiver<Secured>>)>,
    (target, serving): (Target<Storage>, Option<Serving>),
) {
    let (plane, guests) = plane.map_or((None, None), |(plane, guests)| (Some(plane), guests));
    let devices = engine.clone().map(|engine| Devices {
        engine,
        shared: plane.clone().zip(serving.clone()),
        door: Door::Local,
    });
    let api = engine.map(|engine| Api { engine, plane: plane.clone(), target, serving });
    let operations = operations::Operations { plane: plane.clone(), volumes: api.clone() };
    let cluster = plane.clone().map(|plane| ClusterApi::new(plane, Door::Local));
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(ashlar_proto::DESCRIPTORS)
        .build_v1();
    let reflection = match reflection {
        Ok(reflection) => reflection,
        Err(error) => return tracing::error!(%error, "the management API is not served"),
    };
    let mut routes = Routes::builder();
    routes.add_service(reflection).add_service(OperationServiceServer::new(operations));
    if let Some(api) = api {
        routes.add_service(VolumeServiceServer::new(api));
    }
    if let Some(devices) = devices {
        routes.add_service(DeviceServiceServer::new(devices));
    }
    if let Some(cluster) = &cluster {
        routes.add_service(cluster.cluster()).add_service(cluster.credentials());
        routes.add_service(cluster.nodes()).add_service(cluster.events());
    }
    let routes = routes.routes();
    let routes = Routes::from(routes.into_axum_router().layer(from_fn_with_state(calls, calls::note)));
    if let (Some(plane), Some(guests)) = (plane, guests) {
        tokio::spawn(guard::serve(plane, guests, routes.clone()));
    }
    let served = Server::builder()
        .concurrency_limit_per_connection(REQUESTS_MAX)
        .timeout(REQUEST_MAX)
        .add_routes(routes)
        .add_optional_service(cluster.as_ref().map(ClusterApi::local))
        .serve_with_incoming(UnixListenerStream::new(listener));
    if let Err(error) = served.await {
        tracing::error!(%error, "the management API is no longer served");
    }
}

/// What answers.
#[derive(Debug, Clone)]
struct Api {
    engine: Arc<Engine>,
    /// The node may be in a cluster.
    plane: Option<Arc<ControlPlane>>,
    /// What hosts are connected to.
    target: Target<Storage>,
    /// And serve its volumes.
    serving: Option<Serving>,
}

/// [`ashlar_telemetry::grpc::run_to_completion`], and says why it was refused.
async fn to_its_end<T: Send + 'static>(
    work: impl Future<Output = Result<T, EngineError>> + Send + 'static,
) -> Result<T, Status> {
    ashlar_telemetry::grpc::run_to_completion(work).await?.map_err(|error| refusal(&error))
}

/// A refusal that says why.
fn refusal(error: &EngineError) -> Status {
    let reason = match error {
        EngineError::Served(_) => Reason::VolumeInUse,
        EngineError::DeviceUsed(_) => Reason::DeviceInUse,
        EngineError::Unknown(_) | EngineError::UnknownDevice(_) | EngineError::UnknownPool(_) => {
            Reason::NoSuchResource
        }
        EngineError::Device(_) => Reason::DeviceUnusable,
        EngineError::Needed(Needed::LastCopy { .. }) => Reason::LastCopy,
        EngineError::Needed(Needed::Cluster) => Reason::NotReady,
        EngineError::Needed(Needed::NoRoom) => Reason::NoSpace,
        EngineError::Needed(_) => Reason::NoOtherDevice,
        EngineError::Cluster(status) => return Status::clone(status),
        EngineError::Core(_) => Reason::NotReady,
        other => return Status::internal(other.to_string()),
    };
    reason.status(error.to_string())
}

/// What stands behind the collection's name in a resource's name.
fn within<'a>(collection: &str, name: &'a str) -> Result<&'a str, Status> {
    let rest = name.strip_prefix(collection).and_then(|rest| rest.strip_prefix('/'));
    rest.filter(|rest| !rest.is_empty()).ok_or_else(|| {
        Reason::InvalidField.status(format!("name: {name:?} is not allowed; allowed is {collection}/ID"))
    })
}

fn timestamp(seconds: u64) -> Timestamp {
    Timestamp { seconds: i64::try_from(seconds).unwrap_or(i64::MAX), nanos: 0 }
}

fn id(text: &str) -> Option<Uuid> {
    Uuid::parse_str(text).ok()
}
