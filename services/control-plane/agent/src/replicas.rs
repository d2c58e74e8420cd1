//! Opens this node's replicas for a primary, and locates a volume's replicas on all nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use ashlar_control::ids::{Instance, NodeId, SegmentId, VolumeId};
use ashlar_control::state::{State, Volume};
use ashlar_io::Bug;
use ashlar_replication::ReplicaId;
use ashlar_replication::remote::Identity;
use ashlar_volume::data_core::{CoreAddress, ReplicaLocation};
use ashlar_volume::{Assignment, Clones, OpenedReplicas};
use futures_util::future::join_all;
use uuid::Uuid;

use crate::agent::{Agent, layout};
use crate::environment::{Environment, OpenScope, RemoteReplicas};
use crate::error::AgentError;

/// Timeout of a call to open another node's replicas.
const REMOTE_TIMEOUT: Duration = Duration::from_secs(1);

/// Shorter timeout for a node that is marked down, because host I/O is stalled meanwhile.
const DOWN_NODE_TIMEOUT: Duration = Duration::from_millis(200);

/// How long to wait for a new volume to appear in the local cluster state, which can lag behind the primary's.
const STATE_LAG_MAX: Duration = Duration::from_millis(500);

/// The available shard replicas of a volume.
#[derive(Debug, Default)]
pub(crate) struct Locations {
    /// Keyed by (segment, replica, shard).
    pub(crate) shards: BTreeMap<(u32, ReplicaId, u32), ReplicaLocation>,
    /// The node of each unwritten replica (PROTOCOL R21).
    pub(crate) unwritten: BTreeMap<ReplicaId, NodeId>,
    /// The nodes that responded, with their instances and, except for this node, their addresses.
    pub(crate) nodes: BTreeMap<NodeId, (Instance, Option<SocketAddr>)>,
}

impl Locations {
    /// Returns the number of available shards of a replica.
    pub(crate) fn shard_count(&self, segment: u32, replica: ReplicaId) -> u32 {
        self.shards.range((segment, replica, 0)..=(segment, replica, u32::MAX)).count() as u32
    }
}

/// Returns the clones of each replica of a volume that has any, including clones that await adoption.
pub(crate) fn clones_by_replica(state: &State, id: VolumeId) -> BTreeMap<Uuid, Clones> {
    let mut by_replica = BTreeMap::<_, Clones>::new();
    let Some(source) = state.volumes.get(&id).filter(|source| !source.history.snapshots.is_empty()) else {
        return by_replica;
    };
    for (clone, volume) in state.clones() {
        let pairs = volume.segments.iter().zip(&source.segments);
        for (own, source) in
            pairs.filter(|(own, _)| own.history.ancestors.iter().any(|item| item.volume == id))
        {
            for replica in own.replicas.values() {
                let Some((inherited, _)) = source.replica_in(replica.pool) else { continue };
                let clones = by_replica.entry(inherited.0).or_default();
                clones.volumes.push(clone.0);
                clones.in_sync = clones.in_sync.or(replica.in_sync.map(|_| clone.0));
            }
        }
    }
    by_replica
}

impl<E: Environment> Agent<E> {
    /// Gives the data cores their identity in `cluster`, and sets aside the volumes of other clusters. Must be called
    /// before any volume of `cluster` is recorded.
    pub(crate) async fn enter_cluster(&self, cluster: Uuid) -> Result<(), AgentError> {
        let identity = Identity { cluster, node: self.local.node.0, instance: self.local.instance.0 };
        let metadata = self.engine.metadata().clone();
        self.engine.on_all_cores(move |core| async move { core.set_identity(identity, metadata) }).await?;
        if self.engine.state()?.cluster != Some(cluster) {
            self.engine.metadata().update(move |state| state.set_cluster(cluster)).await?;
            let volumes = self.engine.state()?.foreign_volumes.len();
            if volumes > 0 {
                tracing::warn!(
                    volumes,
                    "node has replicas from another cluster; they keep using space until the node rejoins that cluster"
                );
            }
        }
        Ok(())
    }

    /// Opens this node's replicas of a volume and returns the core that runs the lane of each available shard.
    ///
    /// # Errors
    /// Fails if the volume does not exist or the storage engine fails.
    pub async fn open_replicas(&self, id: VolumeId, scope: OpenScope) -> Result<OpenedReplicas, AgentError> {
        let OpenScope::Listed(replicas) = scope else { return self.open_assigned(id).await };
        // During a control plane recovery, only the volume's task has its description.
        let current = self
            .env
            .read_local()
            .await
            .ok()
            .and_then(|versioned| versioned.state.volumes.get(&id).map(layout));
        let known =
            current.or_else(|| self.volumes.borrow().get(&id)?.desired.borrow().as_deref().map(layout));
        let shards =
            self.engine.create_shards((id.0, known.ok_or(AgentError::VolumeNotFound)??), &replicas).await?;
        Ok(OpenedReplicas { shards, unwritten: BTreeSet::new() })
    }

    async fn open_assigned(&self, id: VolumeId) -> Result<OpenedReplicas, AgentError> {
        // Lock before reading the assignment, so that garbage collection cannot miss this open.
        let _barrier = self.open_barrier.read().await;
        let mut versioned = self.env.read_local().await?;
        let appeared = async {
            while !versioned.state.volumes.contains_key(&id) {
                versioned = self.env.wait_for_change(Some(versioned.revision)).await;
            }
        };
        self.timeout(STATE_LAG_MAX, appeared).await;
        let state = versioned.state;
        let volume = state.volumes.get(&id).ok_or(AgentError::VolumeNotFound)?;
        self.enter_cluster(state.cluster).await?;
        if !volume.history.is_plain() {
            self.engine.enable_layers().await?;
        }
        Ok(self.engine.open_replicas(id.0, self.assignment(&state, id, volume)?).await?)
    }

    fn assignment(&self, state: &State, id: VolumeId, volume: &Volume) -> Result<Assignment, AgentError> {
        let mut pools = self.pools()?;
        pools.retain(|pool| state.node_of(*pool) == Some(self.local.node));
        let segments = (0..).zip(&volume.segments).map(|(index, segment)| {
            // Until its parent is in sync, a clone might get the lanes of an obsolete replica (SNAPSHOTS F3).
            let replicas = segment.replicas.iter().filter(|(_, replica)| {
                pools.contains(&replica.pool)
                    && (replica.in_sync.is_some()
                        || state.may_join(SegmentId { volume: id, index }, replica.pool))
            });
            replicas.map(|(id, replica)| (id.0, replica.pool.0)).collect()
        });
        let parents =
            (0..).zip(&volume.segments).filter_map(|(index, segment)| Some((index, segment.parent()?.0)));
        Ok(Assignment {
            layout: layout(volume)?,
            segments: segments.collect(),
            parents: parents.collect(),
            clones: clones_by_replica(state, id),
            excluded_devices: self.excluded_devices(state)?,
        })
    }

    /// Returns the other nodes that have replicas of a volume.
    pub(crate) fn remote_nodes(&self, state: &State, volume: &Volume) -> BTreeSet<NodeId> {
        let nodes = volume.pools().into_iter().filter_map(|pool| state.node_of(pool));
        nodes.filter(|node| *node != self.local.node).collect()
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
        let is_expected = |response: &RemoteReplicas| {
            response.node.is_none_or(|responder| responder == node) || self.bug(Bug::TrustRegisteredAddress)
        };
        let call = async { self.env.open_replicas(&address, id, scope).await.filter(is_expected) };
        if !state.is_down(node) {
            self.unreachable.borrow_mut().remove(&node);
            return self.timeout(REMOTE_TIMEOUT, call).await?;
        }
        // Avoid repeating the timeout for every volume.
        if self.unreachable.borrow().contains(&node) {
            return None;
        }
        let response = self.timeout(DOWN_NODE_TIMEOUT, call).await.flatten();
        self.unreachable.borrow_mut().extend(response.is_none().then_some(node));
        response
    }

    /// Opens a volume's replicas on all nodes.
    pub(crate) async fn locate_replicas(
        &self,
        id: VolumeId,
        volume: &Volume,
    ) -> Result<Locations, AgentError> {
        let state = self.env.read_local().await?.state;
        let nodes = self.remote_nodes(&state, volume).into_iter().chain([self.local.node]);
        self.open_on(&state, id, nodes.map(|node| (node, OpenScope::Assigned)).collect()).await
    }

    /// Opens replicas, given by node, segment index and ID, and creates their shards if they are unwritten.
    pub(crate) async fn create_shards(
        &self,
        state: &State,
        id: VolumeId,
        replicas: Vec<(NodeId, u32, ReplicaId)>,
    ) -> Result<Locations, AgentError> {
        let mut by_node = BTreeMap::<_, BTreeMap<_, _>>::new();
        for (node, segment, replica) in replicas {
            by_node.entry(node).or_default().insert(replica, segment);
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
            if node == self.local.node {
                return Some(
                    self.open_replicas(id, scope)
                        .await
                        .map(|opened| (node, self.local.instance, None, opened)),
                );
            }
            let RemoteReplicas { address, instance, opened, .. } =
                self.open_remote(state, node, id, scope).await?;
            Some(Ok((node, instance, Some(address), opened)))
        });
        let mut locations = Locations::default();
        for response in join_all(calls).await.into_iter().flatten() {
            let (node, instance, address, OpenedReplicas { shards, unwritten }) = response?;
            let location = |core| match address {
                Some(address) => ReplicaLocation::Remote(CoreAddress { address, core }),
                None => ReplicaLocation::Local(core),
            };
            locations.shards.extend(shards.into_iter().map(|(key, core)| (key, location(core))));
            locations.unwritten.extend(unwritten.into_iter().map(|replica| (replica, node)));
            locations.nodes.insert(node, (instance, address));
        }
        Ok(locations)
    }
}
