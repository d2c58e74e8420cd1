//! Locates a volume's replicas on all nodes.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::ids::{Instance, NodeId, PoolId, ReplicaId, VolumeId};
use ashlar_control::replicas;
use ashlar_control::state::State;
use ashlar_control::volumes::Volume;
use ashlar_io::{Bug, SegmentIndex};
use ashlar_store::ShardIndex;
use ashlar_volume::OpenedReplicas;
use ashlar_volume::data_core::{CoreAddress, ReplicaLocation};
use ashlar_volume::task::until;
use futures_util::future::join_all;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::calls::peer_timeout::peer_timeout;
use crate::environment::{Environment, OpenScope, RemoteReplicas};
use crate::error::AgentError;
use crate::node::local_node::LocalNode;
use crate::replicas::local::LocalReplicas;
use crate::rollback::detector::RollbackDetector;

/// Timeout of a call to open the replicas of another node, if that node is silent.
const REMOTE_TIMEOUT: Duration = Duration::from_secs(1);

/// Shorter timeout for a node that is marked down, because host I/O is stalled meanwhile.
const DOWN_NODE_TIMEOUT: Duration = Duration::from_millis(200);

/// Maximum number of volumes whose resyncs are being started. When a node returns, all its volumes want one at once.
/// Their calls share a thread with the Raft messages, and would delay those and each other beyond their timeouts.
const RESYNC_STARTS_MAX: usize = 16;

/// A node that has opened its replicas.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Responder {
    pub(crate) instance: Instance,
    /// `None` for this node.
    pub(crate) address: Option<SocketAddr>,
}

/// A replica whose shards are to be created.
pub(crate) struct UnwrittenReplica {
    pub(crate) node: NodeId,
    pub(crate) segment: SegmentIndex,
    pub(crate) id: ReplicaId,
}

/// The available shard replicas of a volume.
#[derive(Debug, Default)]
pub(crate) struct Locations {
    /// For each replica, the location of each shard that is available.
    pub(crate) shards: BTreeMap<(SegmentIndex, ReplicaId), Vec<Option<ReplicaLocation>>>,
    /// The node of each unwritten replica (PROTOCOL R21).
    pub(crate) unwritten: BTreeMap<ReplicaId, NodeId>,
    pub(crate) nodes: BTreeMap<NodeId, Responder>,
}

impl Locations {
    /// Returns the number of available shards of a replica.
    pub(crate) fn shard_count(&self, segment: SegmentIndex, replica: ReplicaId) -> u32 {
        self.shards.get(&(segment, replica)).map_or(0, |shards| shards.iter().flatten().count() as u32)
    }

    pub(crate) fn shard(
        &self,
        segment: SegmentIndex,
        replica: ReplicaId,
        shard: ShardIndex,
    ) -> Option<ReplicaLocation> {
        *self.shards.get(&(segment, replica))?.get(shard.position())?
    }
}

pub(crate) struct ReplicaLocator<E: Environment> {
    node: Rc<LocalNode<E>>,
    replicas: Rc<LocalReplicas<E>>,
    rollback: Rc<RollbackDetector<E>>,
    /// Nodes that are marked down and also failed to respond to this node.
    unreachable: RefCell<BTreeSet<NodeId>>,
    resync_starts: Semaphore,
}

impl<E: Environment> ReplicaLocator<E> {
    pub(crate) fn new(
        node: &Rc<LocalNode<E>>,
        replicas: &Rc<LocalReplicas<E>>,
        rollback: &Rc<RollbackDetector<E>>,
    ) -> Self {
        Self {
            node: Rc::clone(node),
            replicas: Rc::clone(replicas),
            rollback: Rc::clone(rollback),
            unreachable: RefCell::default(),
            resync_starts: Semaphore::new(RESYNC_STARTS_MAX),
        }
    }

    /// Waits until a volume may locate replicas in order to resync them. Gives up after as long as one call may take,
    /// because the volume's task has other work.
    pub(crate) async fn admit_resync(&self) -> Option<SemaphorePermit<'_>> {
        self.node.timeout(REMOTE_TIMEOUT, self.resync_starts.acquire()).await?.ok()
    }

    /// Returns the other nodes that have replicas of a volume.
    fn remote_nodes(&self, state: &State, volume: &Volume) -> BTreeSet<NodeId> {
        let nodes = replicas::replica_nodes(state, volume).into_iter();
        nodes.filter(|node| *node != self.node.id()).collect()
    }

    /// Opens a volume's replicas on another node. Returns `None` if the node does not respond in time.
    pub(crate) async fn open_remote(
        &self,
        state: &State,
        node: NodeId,
        id: VolumeId,
        scope: OpenScope,
    ) -> Option<RemoteReplicas> {
        let address = state.address(node)?;
        // Another node may have taken over the registered address (CONTROL C7).
        let is_expected =
            |response: &RemoteReplicas| response.node == node || self.node.bug(Bug::TrustRegisteredAddress);
        let call = async { self.node.env().open_replicas(&address, id, scope).await.filter(is_expected) };
        if !state.is_down(node) {
            self.unreachable.borrow_mut().remove(&node);
            return until(peer_timeout(&self.node, node, &address, REMOTE_TIMEOUT), call).await?;
        }
        // Avoid repeating the timeout for every volume.
        if self.unreachable.borrow().contains(&node) {
            return None;
        }
        let response = self.node.timeout(DOWN_NODE_TIMEOUT, call).await.flatten();
        if response.is_none() {
            self.unreachable.borrow_mut().insert(node);
        }
        response
    }

    /// Fails if a node in `locations` can prove that one of the `sources` was restored from an image (PROTOCOL R40).
    pub(crate) async fn check_sources(
        &self,
        sources: impl IntoIterator<Item = (NodeId, Instance)>,
        locations: &Locations,
    ) -> Result<(), AgentError> {
        let state = self.node.env().read_local().await?.state;
        self.rollback.cross_check(&state, sources, &locations.nodes.keys().copied().collect()).await
    }

    /// Opens a volume's replicas on all nodes.
    pub(crate) async fn locate_replicas(
        &self,
        id: VolumeId,
        volume: &Volume,
        scope: &OpenScope,
    ) -> Result<Locations, AgentError> {
        let state = self.node.env().read_local().await?.state;
        let nodes = self.remote_nodes(&state, volume).into_iter().chain([self.node.id()]);
        self.open_on(&state, id, nodes.map(|node| (node, scope.clone())).collect()).await
    }

    /// Opens a volume's replicas on the nodes that have `pools`.
    pub(crate) async fn locate_in_pools(
        &self,
        id: VolumeId,
        pools: &BTreeSet<PoolId>,
        scope: &OpenScope,
    ) -> Result<Locations, AgentError> {
        let state = self.node.env().read_local().await?.state;
        let nodes = BTreeSet::from_iter(pools.iter().filter_map(|pool| state.node_of(*pool)));
        self.open_on(&state, id, nodes.into_iter().map(|node| (node, scope.clone())).collect()).await
    }

    /// Opens replicas, and creates their shards if they are unwritten.
    pub(crate) async fn create_shards(
        &self,
        state: &State,
        id: VolumeId,
        replicas: Vec<UnwrittenReplica>,
    ) -> Result<Locations, AgentError> {
        let mut by_node = BTreeMap::<_, BTreeMap<_, _>>::new();
        for replica in replicas {
            by_node.entry(replica.node).or_default().insert(replica.id, replica.segment);
        }
        let scopes = by_node.into_iter().map(|(node, replicas)| (node, OpenScope::Listed(replicas)));
        self.open_on(state, id, scopes.collect()).await
    }

    /// Opens replicas on several nodes concurrently. Other nodes that fail are omitted from the result.
    pub(crate) async fn open_on(
        &self,
        state: &State,
        id: VolumeId,
        scopes: Vec<(NodeId, OpenScope)>,
    ) -> Result<Locations, AgentError> {
        let calls = scopes.into_iter().map(|(node, scope)| async move {
            if node == self.node.id() {
                let responder = Responder { instance: self.node.instance(), address: None };
                return Some((node, responder, self.replicas.open(id, scope).await));
            }
            let RemoteReplicas { address, instance, opened, .. } =
                self.open_remote(state, node, id, scope).await?;
            Some((node, Responder { instance, address: Some(address) }, Ok(opened)))
        });
        let mut locations = Locations::default();
        for (node, responder, opened) in join_all(calls).await.into_iter().flatten() {
            let OpenedReplicas { shards, unwritten } = opened?;
            let location = |core| match responder.address {
                Some(address) => ReplicaLocation::Remote(CoreAddress { address, core }),
                None => ReplicaLocation::Local(core),
            };
            for (key, cores) in shards {
                locations.shards.insert(key, cores.into_iter().map(|core| core.map(location)).collect());
            }
            locations.unwritten.extend(unwritten.into_iter().map(|replica| (replica, node)));
            locations.nodes.insert(node, responder);
        }
        Ok(locations)
    }
}
