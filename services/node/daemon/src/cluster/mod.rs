//! Starts and connects the storage engine, the control plane member, the agent and the API servers.
//!
//! | module | contents |
//! |---|---|
//! | `assigned_addresses` | the stored addresses from `cluster init`, `join` and `listen` |
//! | `environment` | the agent's access to the control plane, peers and the target |
//! | `status` | cluster-wide summary for metrics |
//! | `discovery` | discovery log entries for other nodes' portals |
//! | `exports` | NVMe subsystems and ANA state of volumes |
//! | `identity` | serial numbers and NGUIDs of volumes |
//! | `keyring` | reading the master keys |
//! | `listeners` | the cluster sockets and portals, and changes of their addresses |
//! | `local_addresses` | which of the configured addresses exist |
//! | `path_probes` | probes of the addresses of other nodes |
//! | `portal_plan` | which portals are registered, and their PORTIDs |
//! | `security` | the target's security policies, from the keys of hosts |
//! | `transfers` | the supervisor of the transfer processes |

pub(crate) mod assigned_addresses;
mod discovery;
mod environment;
mod exports;
mod identity;
mod keyring;
mod listeners;
mod local_addresses;
mod path_probes;
mod portal_plan;
mod security;
pub mod status;
mod transfers;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_agent::{Agent, AgentHandle, LatencyLimits, NodeInfo, ReservationClient};
use ashlar_api::{AddressRequest, Api, RequestMetrics, Sampler};
use ashlar_control::raft::StorageFailure;
use ashlar_control::report::AddressReport;
use ashlar_control_server::auth::{TlsRoutes, accept_tls};
use ashlar_control_server::data_links::{Link, PROBE_KEY};
use ashlar_control_server::listener::{Acceptor, accept_loop};
use ashlar_control_server::{ControlPlane, DynStorage, Settings};
use ashlar_control_store::RocksStorage;
use ashlar_data_path::peer_links::PeerConnector;
use ashlar_data_path::volume_opener::VolumeOpener;
use ashlar_reactor::CoresHandle;
use ashlar_reactor::numa::Topology;
use ashlar_reactor::world::{AnyDevice, MemoryDisk};
use ashlar_store::qos::NetworkThrottle;
use ashlar_target::Target;
use ashlar_target::target::ChangeError;
use ashlar_transfer::TransferStatus;
use ashlar_volume::{
    ConnectionKey, CoreAllocator, Engine, EngineError, EngineSettings, Platform as _, PoolSettings,
    RestoreSettings,
};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use self::environment::NodeEnvironment;
use self::exports::Exports;
use self::listeners::Listeners;
use self::local_addresses::AdvertisedAddresses;
use self::security::DiscoveryKeys;
use crate::config::{ClusterSettings, Config, DeviceSource, Name};
use crate::platform::{NodePlatform, devices};
use crate::state_directory::{CONTROL_DIRECTORY, DirectoryError, StateDirectory};

pub use self::local_addresses::check_addresses;
pub use self::transfers::TRANSFER_COMMAND;

/// Maximum number of replication connections waiting to be handed to a data core.
const LINK_BACKLOG: usize = 64;

/// Maximum number of connections queued for the TLS handshake, and for the management API.
const CLIENT_BACKLOG: usize = 64;

/// How long startup waits for volumes to be exported.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Opens a member's databases.
pub(crate) fn open_disk(directory: &Path) -> Result<DynStorage, StorageFailure> {
    Ok(Box::new(RocksStorage::open(directory)?))
}

/// Error starting the node's cluster services.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// The state directory is unusable.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// The data cores have stopped.
    #[error("data core error: {0}")]
    Cores(#[from] ashlar_reactor::Error),
    /// An in-memory device could not be formatted.
    #[error("failed to create in-memory device: {0}")]
    MemoryDevice(#[source] io::Error),
    /// The in-memory devices would exhaust the memory.
    #[error(
        "failed to preallocate {} MiB for in-memory devices: the memory limit is {} MiB; reduce their sizes",
        bytes >> 20,
        limit_bytes >> 20
    )]
    Preallocation {
        /// Total size of the preallocated devices.
        bytes: u64,
        /// The memory of the machine or cgroup.
        limit_bytes: u64,
    },
    /// The storage engine failed to start.
    #[error("failed to start storage engine: {0}")]
    Engine(#[from] EngineError),
    /// The cluster address could not be bound.
    #[error("failed to listen on {0} for cluster traffic: {1}; free the port, or change [cluster] listen")]
    Listen(SocketAddr, #[source] io::Error),
    /// A portal could not be opened.
    #[error(transparent)]
    Portal(#[from] ChangeError),
    /// The thread for imports, exports and backups failed to start.
    #[error("failed to start the transfer thread: {0}")]
    TransferThread(#[source] io::Error),
    /// The management API socket could not be created in this directory.
    #[error("failed to create the management API socket in {}: {}", .0.display(), .1)]
    Socket(PathBuf, #[source] io::Error),
}

/// The node's cluster services. Must be used inside a tokio `LocalSet`.
pub(crate) struct Cluster {
    pub(crate) plane: Arc<ControlPlane>,
    pub(crate) handle: AgentHandle,
    pub(crate) transfers: TransferStatus,
    pub(crate) sampler: Arc<Sampler>,
    agent: Rc<Agent<NodeEnvironment>>,
}

/// What remains to be started after [`Cluster::start`], when hosts may connect.
pub(crate) struct PendingListeners {
    pub(crate) listeners: Listeners,
    requests: mpsc::Receiver<AddressRequest>,
}

async fn start_engine(
    config: &Config,
    cores: &CoresHandle,
    connector: &PeerConnector,
    network: &NetworkThrottle,
    restore: RestoreSettings,
) -> Result<Rc<Engine<NodePlatform>>, ClusterError> {
    let directory = StateDirectory::lock(&config.state_directory)?;
    // Opening a database needs space. The agent reports a shortage.
    let _ = crate::ballast::maintain(&config.state_directory);
    let database = directory.open_database().map_err(EngineError::from)?;
    check_preallocation(config)?;
    let mut pools = BTreeMap::new();
    let mut memory_devices = BTreeMap::new();
    for (name, sources) in &config.pools {
        let mut pool =
            PoolSettings { class: config.classes.get(name).map(Name::to_string), devices: Vec::new() };
        for (index, source) in sources.iter().enumerate() {
            pool.devices.push(match source {
                DeviceSource::Path(path) => path.clone(),
                // After a restart, this looks like a replaced device and is rebuilt.
                DeviceSource::Memory { bytes, preallocate } => {
                    let create = if *preallocate { MemoryDisk::preallocated } else { MemoryDisk::new };
                    let device = AnyDevice::Memory(create(bytes / ashlar_io::BLOCK_BYTES as u64));
                    devices::format_unowned(cores, device.clone())
                        .await
                        .map_err(ClusterError::MemoryDevice)?;
                    let path = PathBuf::from(format!("memory:{name}/{index}"));
                    memory_devices.insert(path.clone(), device);
                    path
                }
            });
        }
        pools.insert(name.to_string(), pool);
    }
    let buffers = config.cores.buffers;
    let directory = &config.state_directory;
    let platform =
        NodePlatform::start(cores.clone(), buffers, connector, network, directory, memory_devices).await?;
    let settings = EngineSettings {
        pools,
        scrub: config.scrub,
        rebuild_after: config.rebuild_after,
        replica_wait: config.cluster.replica_wait,
        index_bytes: config.index_bytes,
        restore,
    };
    let on_rollback =
        || ashlar_control_server::mark_rolled_back(&config.state_directory.join(CONTROL_DIRECTORY));
    Ok(Engine::start(platform, database, settings, on_rollback, ashlar_agent::amend_outdated_record).await?)
}

fn check_preallocation(config: &Config) -> Result<(), ClusterError> {
    let size = |source: &DeviceSource| match source {
        DeviceSource::Memory { bytes, preallocate: true } => *bytes,
        _ => 0,
    };
    let bytes = config.pools.values().flatten().map(size).sum();
    match crate::platform::memory::limit_bytes() {
        Some(limit_bytes) if bytes > limit_bytes => Err(ClusterError::Preallocation { bytes, limit_bytes }),
        _ => Ok(()),
    }
}

/// Passes incoming replication connections to their destination cores.
async fn route_links(cores: CoresHandle, allocator: CoreAllocator, mut links: mpsc::Receiver<Link>) {
    let numa_nodes =
        tokio::task::spawn_blocking(|| Topology::system().address_nodes()).await.unwrap_or_default();
    while let Some(Link { connection_key, stream, session, slot }) = links.recv().await {
        if connection_key == PROBE_KEY {
            tokio::spawn(path_probes::discard_probes(stream, slot));
            continue;
        }
        let numa_node = stream.local_addr().ok().and_then(|local| numa_nodes.get(&local.ip().to_canonical()));
        let core = allocator.connection_core(ConnectionKey(connection_key), numa_node.map(|node| node.0));
        // If the core cannot take the connection, it is closed and the peer dials again.
        drop(cores.run_on(core, move || async move {
            ashlar_data_path::serve_peer(stream.into(), session).await;
            drop(slot);
        }));
    }
}

impl Cluster {
    /// Starts all services. The control plane member runs only if the node has joined a cluster.
    pub(crate) async fn start(
        config: &Config,
        cores: CoresHandle,
        target: &Target<VolumeOpener>,
        restore: RestoreSettings,
        request_metrics: RequestMetrics,
        management: &Handle,
    ) -> Result<(Self, PendingListeners), ClusterError> {
        let settings = &config.cluster;
        let connector = PeerConnector::new(settings.data);
        let network = NetworkThrottle::new(cores.count() as u16);
        let engine = start_engine(config, &cores, &connector, &network, restore).await?;
        let addresses = Arc::<Mutex<AddressReport>>::default();
        let listeners = Listeners::bind(config, target.clone(), Arc::clone(&addresses))?;
        let advertised = AdvertisedAddresses::new(settings, &listeners.cluster_addresses());
        let plane = ControlPlane::start(Settings {
            directory: config.state_directory.join(CONTROL_DIRECTORY),
            address: advertised.first(),
            fallback_addresses: advertised.fallbacks(),
            seeds: settings.seeds.clone(),
            name: node_name(settings),
            node: Some(engine.node().0),
            rebuild_after: config.rebuild_after,
            open: open_disk,
        })
        .await;
        tokio::spawn(advertised.watch_seeds(Arc::clone(&plane)));
        connector.set_plane(&plane);
        tokio::spawn(path_probes::run(Arc::clone(&plane), Arc::clone(&addresses)));
        let discovery_keys = Rc::new(DiscoveryKeys::new(target.clone(), settings));
        engine.spawn(discovery::run(Arc::clone(&plane), target.clone(), Rc::clone(&discovery_keys)));
        let (reservations, reservation_server) = ReservationClient::new();
        let exports = Exports::new(target.clone(), reservations);
        let transfers = TransferStatus::default();
        let environment = NodeEnvironment {
            plane: Arc::clone(&plane),
            exports,
            discovery_keys,
            state_directory: config.state_directory.clone(),
            transfers: transfers.clone(),
            addresses,
        };
        let agent = Agent::start(engine, environment);
        reservation_server.start(&agent);
        keyring::start_reloading(&agent, config).await;
        let handle = AgentHandle::new(&agent);
        let supervisor = transfers::supervisor(config, handle.clone(), transfers.clone());
        let sampler = Sampler::start(cores.clone(), Box::new(target.clone()), network, handle.clone());
        let cluster = Self { plane, handle, transfers, sampler, agent };
        let (links, incoming_links) = mpsc::channel(LINK_BACKLOG);
        let (tls, incoming_tls) = mpsc::channel(CLIENT_BACKLOG);
        let (members, incoming_members) = mpsc::channel(1);
        let (forwarded, incoming_forwarded) = mpsc::channel(CLIENT_BACKLOG);
        let (clients, incoming_clients) = mpsc::channel(CLIENT_BACKLOG);
        tokio::spawn(accept_tls(
            Arc::clone(&cluster.plane),
            incoming_tls,
            TlsRoutes { members, forwarded, clients, links: links.clone() },
        ));
        tokio::spawn(accept_loop(
            listeners.subscribe(),
            Acceptor { links, link_security: settings.data, tls },
        ));
        let allocator = cluster.agent.engine().platform().core_allocator().clone();
        tokio::spawn(route_links(cores.clone(), allocator, incoming_links));
        let (address_requests, requests) = mpsc::channel(1);
        let in_management = management.enter();
        let socket = ashlar_api::listen(&config.state_directory)
            .map_err(|error| ClusterError::Socket(config.state_directory.clone(), error))?;
        let api = Api::new(
            Arc::clone(&cluster.plane),
            cluster.handle.clone(),
            target.clone(),
            cores,
            Arc::clone(&cluster.sampler),
            supervisor,
            address_requests,
        )
        .map_err(ClusterError::TransferThread)?;
        drop(in_management);
        let sources = ashlar_api::Listeners {
            socket,
            clients: incoming_clients,
            members: incoming_members,
            forwarded: incoming_forwarded,
        };
        ashlar_api::serve(api, sources, request_metrics, management);
        Ok((cluster, PendingListeners { listeners, requests }))
    }

    /// Waits until the known volumes are exported. If that takes too long, the target has hosts retry connections to
    /// unknown subsystems until it is done (NVME N12).
    pub(crate) async fn wait_until_exported(&self, target: &Target<VolumeOpener>) {
        let agent = Rc::clone(&self.agent);
        let target = target.clone();
        // Local replicas imply pending exports, even if the member failed to start or lost its directory.
        if self.plane.is_unjoined() && agent.engine().state().is_ok_and(|state| state.replicas.is_empty()) {
            return;
        }
        // These calls fail only if the target is shutting down.
        let _ = target.set_incomplete(true).await;
        self.agent.engine().spawn(async move {
            agent.wait_until_exported().await;
            let _ = target.set_incomplete(false).await;
        });
        if self.plane.identity().is_some()
            && tokio::time::timeout(EXPORT_TIMEOUT, self.agent.wait_until_exported()).await.is_err()
        {
            tracing::warn!("accepting host connections before all volumes are exported");
        }
    }

    /// Starts registering this node and its portals with the control plane, and accepting changes of its addresses.
    pub(crate) fn start_registration(&self, settings: &ClusterSettings, pending: PendingListeners) {
        let PendingListeners { listeners, requests } = pending;
        let name = node_name(settings);
        let addresses = listeners.registered_portals().iter().map(SocketAddr::to_string).collect();
        self.agent.start_registration(NodeInfo {
            name,
            addresses,
            topology: settings.topology.clone(),
            latency_limits: LatencyLimits {
                slow: settings.slow_threshold,
                single_copy: settings.single_copy_latency,
            },
        });
        self.agent.engine().spawn(listeners.serve(requests, Arc::clone(&self.plane), Rc::clone(&self.agent)));
    }

    /// Switches this node's volumes over to other primaries, then stops the control plane member.
    pub(crate) async fn stop(&self) {
        // A leader change during the takeovers would prolong the pause in host I/O.
        self.plane.step_down().await;
        self.agent.stop().await;
        self.plane.stop().await;
    }

    /// See [`Agent::flush_devices`].
    pub(crate) async fn flush_devices(&self) {
        self.agent.flush_devices().await;
    }
}

/// Returns the configured node name, else the hostname if it is a valid name, else `node`.
pub fn node_name(settings: &ClusterSettings) -> String {
    if let Some(name) = &settings.name {
        return name.to_string();
    }
    let name = rustix::system::uname().nodename().to_string_lossy().to_lowercase();
    Name::parse(&name).map_or_else(|_| "node".to_owned(), |name| name.to_string())
}
