//! The state owned by one data core.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::sync::Notify;
use ashlar_io::{CoreId, Link, ReplicaId, SegmentIndex, VolumeId, World};
use ashlar_replication::remote::{Identity, ReplicaServer, Session};
use ashlar_replication::{CoreResources, Layout, OpenError, PeerError, ResyncError};
use ashlar_store::lane::Lane;
use ashlar_store::qos::NetworkThrottle;
use ashlar_store::{ShardId, ShardIndex};
use futures_util::FutureExt as _;
use futures_util::future::{OptionFuture, join_all};

use super::encryption::Protection;
use super::io_gate::{GateCalls, GateState, IoGate};
use super::open_volume::{OpenVolume, Peer};
use super::platform::{BufferOf, CorePlatform, OperationCounts, ThreadTime};
use super::route::ShardRoute;
use super::server_node::{CoreNode, Server, ServerCalls};
use crate::ids::LaneId;
use crate::state::MetadataStore;
use crate::task::{CancelSignal, until};

/// Number of volumes to inspect before yielding to host I/O.
const VOLUMES_PER_YIELD: usize = 16;

/// How long shutdown waits for the commit watermarks of other cores. Without them, the next open has more to recover.
const SHUTDOWN_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// The reachable replicas of each shard, by segment and shard index.
pub(super) type ShardPeers<C> = BTreeMap<(SegmentIndex, ShardIndex), Vec<(ReplicaId, Rc<Peer<C>>)>>;

type PeerSession<C> = Rc<Session<<C as CorePlatform>::World, <C as CorePlatform>::Dialer>>;

/// Error in an operation on a data core.
#[derive(Debug, thiserror::Error)]
pub enum CoreError {
    /// A local shard replica failed to open.
    #[error("failed to open replica {0} of shard {1}: {2}")]
    Replica(ReplicaId, ShardId, #[source] PeerError),
    /// A replica rejected the takeover or could not record it.
    #[error("takeover failed: {0}")]
    Takeover(#[from] PeerError),
    /// A shard failed to open.
    #[error(transparent)]
    Shard(#[from] OpenError),
    /// A local device failed while the volume was being opened.
    #[error("a device failed during the takeover")]
    DeviceFailed,
    /// The previous resync of a replica failed.
    #[error("failed to resync replica {0}: {1}")]
    Resync(ReplicaId, #[source] ResyncError),
    /// The core is shutting down or has no cluster identity.
    #[error("the data core is not running")]
    NotRunning,
}

/// Progress of a takeover.
pub(super) enum Takeover<C: CoreCalls> {
    /// The replicas have accepted the new epoch.
    Fenced(ShardPeers<C>),
    /// The shards are open, and I/O waits for the other cores.
    Opened(Rc<OpenVolume<C>>),
}

/// A [`CorePlatform`] on which cores can call each other. The parts of a [`DataCore`] call only their counterparts,
/// through the narrower traits that this one implies.
pub trait CoreCalls: CorePlatform {
    /// Runs a task on a data core, which may be this one. Resolves to `None` if that core has stopped.
    ///
    /// The task is queued by this call, not by polling, and runs to completion even if the future is dropped. Tasks
    /// from one core to another are first polled in the order of the calls (PROTOCOL M4).
    fn call<T, F, Fut>(
        &self,
        core: CoreId,
        task: F,
    ) -> impl Future<Output = Option<T>> + Unpin + use<Self, T, F, Fut> + 'static
    where
        T: Send + 'static,
        F: FnOnce(Rc<DataCore<Self>>) -> Fut + Send + 'static,
        Fut: Future<Output = T> + 'static;
}

impl<C: CoreCalls> ServerCalls for C {
    fn call_server<T, F, Fut>(
        &self,
        core: CoreId,
        task: F,
    ) -> impl Future<Output = Option<T>> + Unpin + use<C, T, F, Fut> + 'static
    where
        T: Send + 'static,
        F: FnOnce(Server<Self>) -> Fut + Send + 'static,
        Fut: Future<Output = T> + 'static,
    {
        self.call(core, |core| OptionFuture::from(core.server().ok().map(task))).map(Option::flatten)
    }
}

impl<C: CoreCalls> GateCalls for C {
    #[inline]
    fn call_gate<T, F, Fut>(
        &self,
        core: CoreId,
        volume: VolumeId,
        task: F,
    ) -> impl Future<Output = Option<T>> + Unpin + use<C, T, F, Fut> + 'static
    where
        T: Send + 'static,
        F: FnOnce(Option<Rc<IoGate<Self>>>) -> Fut + Send + 'static,
        Fut: Future<Output = T> + 'static,
    {
        self.call(core, move |core| task(core.gate(volume)))
    }
}

/// The lanes, volumes and peer connections of one data core.
pub struct DataCore<C: CoreCalls> {
    pub(super) id: CoreId,
    pub(crate) platform: Rc<C>,
    pub(super) lanes: RefCell<BTreeMap<LaneId, Lane<C::World>>>,
    pub(super) gates: RefCell<BTreeMap<VolumeId, Rc<IoGate<C>>>>,
    pub(super) resources: Rc<CoreResources<C::World, Peer<C>>>,
    pub(super) takeovers: RefCell<BTreeMap<VolumeId, Takeover<C>>>,
    pub(super) sessions: RefCell<BTreeMap<SocketAddr, PeerSession<C>>>,
    /// Wakes the lease monitor, which runs less often while there are no sessions.
    pub(super) session_added: Notify,
    pub(super) network: NetworkThrottle,
    pub(super) baseline: RefCell<Baseline>,
    server: RefCell<Option<(Identity, Server<C>)>>,
    pub(super) stopped: CancelSignal,
}

impl<C: CoreCalls> DataCore<C> {
    /// Creates the state of core `id`. Must be called on that core. All cores of a node must get the same `network`.
    pub fn new(id: CoreId, platform: C, network: &NetworkThrottle) -> Rc<Self> {
        let platform = Rc::new(platform);
        let core = Rc::new(Self {
            id,
            platform,
            lanes: Default::default(),
            gates: Default::default(),
            resources: Default::default(),
            takeovers: Default::default(),
            sessions: Default::default(),
            session_added: Notify::new(),
            network: network.for_core(id),
            baseline: Default::default(),
            server: Default::default(),
            stopped: Default::default(),
        });
        let monitor = Rc::clone(&core);
        core.world().spawn(async move {
            monitor.stopped.run(monitor.monitor_leases()).await;
        });
        core
    }

    pub fn world(&self) -> &C::World {
        self.platform.world()
    }

    pub fn id(&self) -> CoreId {
        self.id
    }

    /// Runs a task on a data core. See [`CoreCalls::call`].
    pub fn call<T, F, Fut>(
        &self,
        core: CoreId,
        task: F,
    ) -> impl Future<Output = Option<T>> + Unpin + use<C, T, F, Fut> + 'static
    where
        T: Send + 'static,
        F: FnOnce(Rc<Self>) -> Fut + Send + 'static,
        Fut: Future<Output = T> + 'static,
    {
        self.platform.call(core, task)
    }

    /// Cancels all tasks and closes all lanes cleanly.
    pub async fn shut_down(&self) {
        self.stop_serving().await;
        self.close_lanes().await;
    }

    /// Cancels all tasks. Once every core has done so, the node acknowledges no write that is not durable.
    pub(crate) async fn stop_serving(&self) {
        let drain = |core: Rc<Self>| async move {
            if let Ok(server) = core.server() {
                server.drain(..).await;
            }
        };
        let drains = join_all(CoreId::all(self.platform.core_count()).map(|core| self.call(core, drain)));
        until(self.world().sleep(SHUTDOWN_DRAIN_TIMEOUT), drains).await;
        self.stopped.cancel();
        for gate in self.gates.take().into_values() {
            gate.enable_write_through();
            gate.set_state(GateState::Standby);
        }
        self.close_sessions();
        self.takeovers.take();
        self.server.take();
    }

    fn close_sessions(&self) {
        for session in self.sessions.take().into_values() {
            session.close();
        }
    }

    /// Sets the identity that this core presents to other nodes. Idempotent.
    pub fn set_identity(&self, identity: Identity, metadata: MetadataStore) {
        if self.stopped.is_canceled() || self.identity().is_ok_and(|current| current == identity) {
            return;
        }
        // Existing sessions carry the identity from the previous cluster.
        self.close_sessions();
        let node = CoreNode {
            id: self.id,
            platform: Rc::clone(&self.platform),
            metadata: Rc::new(metadata),
            network: self.network.clone(),
        };
        let server = ReplicaServer::new(self.world().clone(), node, identity);
        self.server.replace(Some((identity, server)));
    }

    /// Fails before [`Self::set_identity`], and after shutdown.
    pub(crate) fn server(&self) -> Result<Server<C>, CoreError> {
        self.server.borrow().as_ref().map(|(_, server)| Rc::clone(server)).ok_or(CoreError::NotRunning)
    }

    /// Fails like [`Self::server`].
    pub(crate) fn identity(&self) -> Result<Identity, CoreError> {
        self.server.borrow().as_ref().map(|(identity, _)| *identity).ok_or(CoreError::NotRunning)
    }

    /// Serves replication requests until the connection closes or the core shuts down.
    pub async fn serve(&self, link: impl Link<Buffer = BufferOf<C>>) {
        if let Ok(server) = self.server() {
            self.stopped.run(server.serve(link)).await;
        }
    }

    /// Returns the number of a volume's shards that each core owns. Empty unless the volume is open on this node.
    pub fn shard_counts(&self, volume: VolumeId) -> BTreeMap<CoreId, usize> {
        match self.gate(volume) {
            Some(gate) if gate.volume().is_some() => gate.route().shard_counts(),
            _ => BTreeMap::new(),
        }
    }

    /// Creates the gate of a volume that is not open, or updates its size.
    pub fn create_gate(&self, volume: VolumeId, layout: Layout, protection: Protection) {
        let route = ShardRoute::new(layout, Vec::new());
        let new = || {
            let platform = Rc::clone(&self.platform);
            Rc::new(IoGate::new(platform, self.id, self.network.clone(), volume, route.clone(), protection))
        };
        let mut gates = self.gates.borrow_mut();
        let gate = gates.entry(volume).or_insert_with(new);
        gate.route.replace(route);
    }

    /// Removes the gate of a volume that is closed and no longer exported.
    pub fn remove_gate(&self, volume: VolumeId) {
        debug_assert!(self.volume(volume).is_none(), "volume {volume} is closed before its gate is removed");
        self.gates.borrow_mut().remove(&volume);
    }

    /// Returns the gate of an exported volume.
    pub fn gate(&self, volume: VolumeId) -> Option<Rc<IoGate<C>>> {
        self.gates.borrow().get(&volume).cloned()
    }

    /// Returns a volume if it is open. Closing it waits until the reference is dropped.
    pub fn volume(&self, volume: VolumeId) -> Option<Rc<OpenVolume<C>>> {
        self.gate(volume)?.volume()
    }

    /// Applies `inspect` to every open volume.
    pub async fn map_volumes<T>(&self, inspect: impl Fn(&OpenVolume<C>) -> T) -> BTreeMap<VolumeId, T> {
        self.map_open_gates(|_, volume| inspect(volume)).await
    }

    /// Applies `inspect` to each of `volumes`, lets other tasks run in between, and returns the results in order.
    pub(crate) async fn map_ids<T>(&self, volumes: &[VolumeId], inspect: impl Fn(VolumeId) -> T) -> Vec<T> {
        let mut results = Vec::with_capacity(volumes.len());
        for (index, id) in (1..).zip(volumes) {
            results.push(inspect(*id));
            if index % VOLUMES_PER_YIELD == 0 {
                self.world().yield_now().await;
            }
        }
        results
    }

    pub(super) async fn map_open_gates<T>(
        &self,
        inspect: impl Fn(&IoGate<C>, &OpenVolume<C>) -> T,
    ) -> BTreeMap<VolumeId, T> {
        let ids = Vec::from_iter(self.gates.borrow().keys().copied());
        let results = self.map_ids(&ids, |id| {
            let gate = self.gate(id)?;
            let volume = gate.volume()?;
            Some((id, inspect(&gate, &volume)))
        });
        results.await.into_iter().flatten().collect()
    }
}

/// The counters at the previous sample, and the timers measured since.
#[derive(Debug, Default)]
pub(super) struct Baseline {
    pub(super) thread_time: ThreadTime,
    pub(super) lanes: BTreeMap<LaneId, Vec<OperationCounts>>,
    pub(super) timers: u32,
    pub(super) lateness: Duration,
}
