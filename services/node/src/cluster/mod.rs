//! The node's cluster integration: its control plane member, node registration and volume reconciliation.
//!
//! | module | contents |
//! |---|---|
//! | `reconciler` | drives local volumes to the state in the control plane |
//! | `discovery` | discovery log entries for other nodes' portals |
//! | `exports` | NVMe subsystems and ANA state of cluster volumes |
//! | `replica_service` | gRPC service called by other nodes |

pub(crate) mod discovery;
mod exports;
mod reconciler;
mod replica_service;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use ashlar_control::raft::StorageFailure;
use ashlar_control_server::api::RequestOrigin;
use ashlar_control_server::auth::{TlsConnection, TlsRoutes, accept_tls};
use ashlar_control_server::listener::{Acceptor, accept_loop};
use ashlar_control_server::{ControlPlane, DynStorage, NodeInventory, Settings, api};
use ashlar_control_store::RocksStorage;
use ashlar_proto::control::v1::replica_service_server::ReplicaServiceServer;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::device_service_server::DeviceServiceServer;
use ashlar_target::Target;
use parking_lot::{Mutex, MutexGuard};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tonic::Code;
use uuid::Uuid;

use self::reconciler::{CONCURRENT_OPENS_MAX, PrimaryEpochs, Reconciler};
use self::replica_service::ReplicaApi;
use crate::api::{DeviceApi, with_member_auth};
use crate::config::{ClusterSettings, Name};
use crate::storage::Storage;
use crate::volumes::{ClusterVolumes, Engine};

/// Subdirectory of the state directory that holds control plane data.
pub(crate) const CONTROL_DIRECTORY: &str = "control";

/// Interval for checking whether the node's registration needs updating.
const REGISTER_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum number of replication connections waiting to be handed to a data core.
const LINK_BACKLOG: usize = 64;

/// Maximum number of connections queued for the TLS handshake, and for the management API.
const CLIENT_BACKLOG: usize = 64;

/// How long shutdown waits for volumes to switch over to other nodes.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(3);

/// How long startup waits for cluster volumes to be exported.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval for checking whether the switchover has finished.
const SWITCHOVER_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Opens a member's databases.
pub(crate) fn open_disk(directory: &Path) -> Result<DynStorage, StorageFailure> {
    Ok(Box::new(RocksStorage::open(directory)?))
}

/// The node's cluster services and background tasks.
#[derive(Debug)]
pub struct Cluster {
    plane: Arc<ControlPlane>,
    listen_address: SocketAddr,
    /// Instance ID, unique to this process.
    instance: Uuid,
    cluster_volumes: Option<ClusterVolumes>,
    /// Volumes that are open on this node as primary.
    primaries: Arc<PrimaryEpochs>,
    /// The NVMe-oF target, set when the reconciler starts.
    target: Arc<OnceLock<Target<Storage>>>,
    /// Incoming management API connections, until the API server takes the receiver.
    api_connections: Mutex<Option<mpsc::Receiver<TlsConnection>>>,
    /// Background tasks, aborted at shutdown.
    tasks: Mutex<JoinSet<()>>,
}

impl Cluster {
    /// Binds the cluster port and starts the control plane member, if the node has joined a cluster.
    ///
    /// # Errors
    /// Fails if the address cannot be bound.
    pub async fn start(
        settings: &ClusterSettings,
        (state, rebuild_after): (&Path, Option<Duration>),
        engine: Option<&Arc<Engine>>,
    ) -> std::io::Result<Self> {
        let listener = TcpListener::bind(settings.listen).await?;
        let listen_address = listener.local_addr()?;
        let address = settings.advertise.clone().unwrap_or_else(|| listen_address.to_string());
        let directory = state.join(CONTROL_DIRECTORY);
        let (name, node) = (node_name(Some(settings)), engine.and_then(|engine| engine.node()));
        let data = settings.data;
        let settings = Settings { directory, address, name, node, rebuild_after, open: open_disk };
        let plane = ControlPlane::start(settings).await;
        let instance = Uuid::new_v4();
        let cluster_volumes = engine
            .map(|engine| ClusterVolumes::new(Arc::clone(engine), Arc::clone(&plane), (instance, data)));
        let (primaries, target) = (Arc::<PrimaryEpochs>::default(), Arc::default());
        let replica_service = cluster_volumes.clone().map(|cluster_volumes| ReplicaApi {
            plane: Arc::clone(&plane),
            cluster_volumes,
            primaries: Arc::clone(&primaries),
            target: Arc::clone(&target),
        });
        let (links, mut incoming_links) = mpsc::channel(LINK_BACKLOG);
        let devices =
            engine.cloned().zip(cluster_volumes.clone()).map(|(engine, cluster_volumes)| DeviceApi {
                engine,
                cluster: Some((Arc::clone(&plane), cluster_volumes)),
                origin: RequestOrigin::Network,
            });
        let mut routes = api::peer_routes(&plane);
        if let (Some(devices), Some(replica_service)) = (devices, replica_service) {
            routes.add_service(DeviceServiceServer::new(devices));
            routes.add_service(ReplicaServiceServer::new(replica_service));
        }
        let routes = routes.routes();
        let (secured, incoming_tls) = mpsc::channel(CLIENT_BACKLOG);
        let ((member, members), (client, api_connections)) =
            (mpsc::channel(1), mpsc::channel(CLIENT_BACKLOG));
        let handlers = TlsRoutes { members: member, clients: client, links: links.clone() };
        tokio::spawn(accept_loop(listener, Acceptor { links, link_security: data, tls: secured }));
        tokio::spawn(accept_tls(Arc::clone(&plane), incoming_tls, handlers));
        tokio::spawn(api::serve(with_member_auth(routes), members));
        let mut tasks = JoinSet::new();
        if let Some(cluster_volumes) = cluster_volumes.clone() {
            tasks.spawn(async move {
                while let Some(link) = incoming_links.recv().await {
                    cluster_volumes.accept_link(link).await;
                }
            });
        }
        let (api_connections, tasks) = (Mutex::new(Some(api_connections)), Mutex::new(tasks));
        Ok(Self {
            plane,
            listen_address,
            instance,
            cluster_volumes,
            primaries,
            target,
            api_connections,
            tasks,
        })
    }

    /// Starts reconciliation and waits until the known volumes are exported. A host that connected earlier would be
    /// rejected with an unknown subsystem and would not retry (NVME N12).
    pub async fn start_reconciler(&self, target: &Target<Storage>) {
        // A process has only one target, so this is set once.
        let _ = self.target.set(target.clone());
        self.tasks().spawn(discovery::run(Arc::clone(&self.plane), target.clone()));
        let Some(cluster_volumes) = self.cluster_volumes.clone() else { return };
        if !self.plane.is_unjoined() || cluster_volumes.has_replicas() {
            // Local replicas imply pending exports, even if the member failed to start or lost its directory.
            set_exports_incomplete(target, true).await;
        }
        let (ready, mut is_ready) = watch::channel(false);
        let (plane, primaries) = (Arc::clone(&self.plane), Arc::clone(&self.primaries));
        let reconciler = Reconciler {
            plane,
            cluster_volumes,
            target: target.clone(),
            primaries,
            in_use: Arc::default(),
            missing: Arc::default(),
            connected_subsystems: Arc::default(),
            open_permits: Arc::new(Semaphore::new(CONCURRENT_OPENS_MAX)),
            exported: Arc::default(),
        };
        self.tasks().spawn(reconciler::run(reconciler, ready));
        let (mut all_exported, exports) = (is_ready.clone(), target.clone());
        self.tasks().spawn(async move {
            if all_exported.wait_for(|is_ready| *is_ready).await.is_ok() {
                set_exports_incomplete(&exports, false).await;
            }
        });
        if self.plane.identity().is_some()
            && tokio::time::timeout(EXPORT_TIMEOUT, is_ready.wait_for(|is_ready| *is_ready)).await.is_err()
        {
            tracing::warn!("accepting host connections before all cluster volumes are exported");
        }
    }

    fn tasks(&self) -> MutexGuard<'_, JoinSet<()>> {
        self.tasks.lock()
    }

    /// Returns the control plane handle.
    pub fn plane(&self) -> Arc<ControlPlane> {
        Arc::clone(&self.plane)
    }

    /// Takes the receiver of network management API connections. Later calls return `None`.
    pub fn take_api_connections(&self) -> Option<mpsc::Receiver<TlsConnection>> {
        self.api_connections.lock().take()
    }

    /// Returns the cluster volume interface, if this node has pools.
    pub fn cluster_volumes(&self) -> Option<ClusterVolumes> {
        self.cluster_volumes.clone()
    }

    /// Returns the bound cluster address.
    pub fn listen_address(&self) -> SocketAddr {
        self.listen_address
    }

    /// Spawns a task that keeps this node's addresses, pools and devices registered with the control plane.
    pub fn start_registration(
        &self,
        settings: &ClusterSettings,
        engine: Option<&Arc<Engine>>,
        portals: &[SocketAddr],
    ) {
        let info = StaticNodeInfo {
            instance: self.instance,
            name: node_name(Some(settings)),
            addresses: portals.iter().map(SocketAddr::to_string).collect(),
            topology: settings.topology.clone(),
        };
        tokio::spawn(register_periodically(Arc::downgrade(&self.plane), engine.map(Arc::downgrade), info));
    }

    async fn switch_over(&self) {
        let Some(cluster_volumes) = &self.cluster_volumes else { return };
        let (Ok(primary), Ok(reachable)) =
            (cluster_volumes.as_primary(), cluster_volumes.reachable_replica_nodes().await)
        else {
            return;
        };
        let primary_count = self.primaries.count();
        let Ok(moved) = self.plane.switch_over_all(primary, reachable).await else { return };
        while self.primaries.count() > primary_count.saturating_sub(moved) {
            tokio::time::sleep(SWITCHOVER_POLL_INTERVAL).await;
        }
    }

    /// Switches this node's volumes over to other primaries, then stops the control plane member.
    pub async fn stop(&self) {
        if self.primaries.count() > 0
            && tokio::time::timeout(SWITCHOVER_TIMEOUT, self.switch_over()).await.is_err()
        {
            tracing::warn!("switchover timed out; remaining volumes will fail over");
        }
        let tasks = std::mem::take(&mut *self.tasks());
        drop(tasks);
        self.plane.stop().await;
    }
}

async fn set_exports_incomplete(target: &Target<Storage>, is_incomplete: bool) {
    if let Err(error) = target.set_incomplete(is_incomplete).await {
        // The target is shutting down.
        tracing::debug!(%error, "failed to update the target's pending-exports flag");
    }
}

/// Registration fields that are constant for the life of the process.
struct StaticNodeInfo {
    instance: Uuid,
    name: String,
    addresses: Vec<String>,
    topology: std::collections::BTreeMap<String, String>,
}

async fn register_periodically(
    plane: Weak<ControlPlane>,
    engine: Option<Weak<Engine>>,
    info: StaticNodeInfo,
) {
    let mut last_rejection = None;
    loop {
        tokio::time::sleep(REGISTER_INTERVAL).await;
        let Some(plane) = plane.upgrade() else { return };
        let (id, pools, devices) = match &engine {
            None => (None, Vec::new(), Vec::new()),
            Some(engine) => {
                let Some(engine) = engine.upgrade() else { return };
                let Ok((id, pools, devices)) = engine.inventory().await else { continue };
                (Some(id), pools, devices)
            }
        };
        let StaticNodeInfo { instance, ref name, ref addresses, ref topology } = info;
        let (name, addresses, topology) = (name.clone(), addresses.clone(), topology.clone());
        let registration = NodeInventory { id, instance, name, addresses, topology, pools, devices };
        let rejection = plane.register(&registration).await.err();
        // Failures are expected outside a cluster or without a quorum, so log only rejections.
        let rejection = rejection.filter(|status| {
            status.code() == Code::FailedPrecondition
                && Reason::from_status(status) != Some(Reason::NotInCluster)
        });
        let rejection = rejection.map(|status| status.message().to_owned());
        if rejection != last_rejection {
            if let Some(reason) = &rejection {
                tracing::warn!(reason, "control plane rejected node registration");
            }
            last_rejection = rejection;
        }
    }
}

/// Returns the configured node name, else the hostname if it is a valid name, else `node`.
pub fn node_name(settings: Option<&ClusterSettings>) -> String {
    if let Some(name) = settings.and_then(|settings| settings.name.as_ref()) {
        return name.to_string();
    }
    let name = rustix::system::uname().nodename().to_string_lossy().to_lowercase();
    Name::parse(&name).map_or_else(|_| "node".to_owned(), |name| name.to_string())
}
