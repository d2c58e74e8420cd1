//! Opens this node's replicas for a primary, and locates a volume's replicas on all nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use ashlar_control::ids::{NodeId, PoolId, VolumeId};
use ashlar_control::state::{State, Volume};
use ashlar_replication::ReplicaId;
use ashlar_replication::remote::Identity;
use ashlar_volume::data_core::{CoreAddress, ReplicaLocation};
use ashlar_volume::{Assignment, ShardCores};
use futures_util::future::join_all;
use uuid::Uuid;

use crate::agent::Agent;
use crate::environment::Environment;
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
    /// The nodes that responded, including this one.
    pub(crate) nodes: BTreeSet<NodeId>,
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
    pub async fn open_replicas(&self, id: VolumeId) -> Result<ShardCores, AgentError> {
        // Lock before reading the assignment, so that garbage collection cannot miss this open.
        let _barrier = self.open_barrier.read().await;
        let mut snapshot = self.env.read_local().await?;
        let appeared = async {
            while !snapshot.state.volumes.contains_key(&id) {
                snapshot = self.env.wait_for_change(Some(snapshot.revision)).await;
            }
        };
        self.timeout(STATE_LAG_MAX, appeared).await;
        let state = snapshot.state;
        let volume = state.volumes.get(&id).ok_or(AgentError::VolumeNotFound)?;
        self.enter_cluster(state.cluster).await?;
        Ok(self.engine.open_replicas(id.0, self.assignment(&state, volume)?).await?)
    }

    fn assignment(&self, state: &State, volume: &Volume) -> Result<Assignment, AgentError> {
        let (pools, local) = (self.pools()?, self.engine.state()?);
        let segments = volume.segments.iter().map(|segment| {
            let replicas = segment.replicas.iter().filter(|(_, replica)| pools.contains(&replica.pool));
            replicas.map(|(id, replica)| (id.0, replica.pool.0)).collect()
        });
        // If the whole pool is draining, a replica that was placed before the drain must still be created.
        let has_alternative = |pool| {
            state
                .devices
                .values()
                .any(|other| other.pool == pool && other.draining.is_none() && !other.is_missing)
        };
        let draining = state
            .devices
            .iter()
            .filter(|(_, device)| device.draining.is_some() && has_alternative(device.pool))
            .map(|(id, _)| id.0);
        // Until a volatile cache is registered, the control plane would trust the device after a power failure.
        let unannounced = local.devices.iter().filter(|(_, device)| {
            device.is_volatile && state.pools.get(&PoolId(device.pool)).is_some_and(|pool| !pool.is_volatile)
        });
        let excluded_devices = draining.chain(unannounced.map(|(id, _)| *id)).collect();
        Ok(Assignment { shards: volume.shards, segments: segments.collect(), excluded_devices })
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
    ) -> Option<(SocketAddr, ShardCores)> {
        let address = state.address(node)?;
        if !state.is_down(node) {
            self.unreachable.borrow_mut().remove(&node);
            return self.timeout(REMOTE_TIMEOUT, self.env.open_replicas(&address, id)).await?;
        }
        // Avoid repeating the timeout for every volume.
        if self.unreachable.borrow().contains(&node) {
            return None;
        }
        let response = self.timeout(DOWN_NODE_TIMEOUT, self.env.open_replicas(&address, id)).await.flatten();
        self.unreachable.borrow_mut().extend(response.is_none().then_some(node));
        response
    }

    /// Opens a volume's replicas on all nodes.
    pub(crate) async fn locate_replicas(
        &self,
        id: VolumeId,
        volume: &Volume,
    ) -> Result<Locations, AgentError> {
        let local =
            self.open_replicas(id).await?.into_iter().map(|(key, core)| (key, ReplicaLocation::Local(core)));
        let mut locations = Locations { shards: local.collect(), nodes: [self.local.node].into() };
        let state = self.env.read_local().await?.state;
        let nodes = self.remote_nodes(&state, volume);
        let responses = join_all(nodes.iter().map(|node| self.open_remote(&state, *node, id))).await;
        for (node, response) in nodes.into_iter().zip(responses) {
            let Some((address, cores)) = response else { continue };
            let remote = |core| ReplicaLocation::Remote(CoreAddress { address, core });
            locations.shards.extend(cores.into_iter().map(|(key, core)| (key, remote(core))));
            locations.nodes.insert(node);
        }
        Ok(locations)
    }
}
