//! Lifecycle of cluster volumes on this node: opening replicas, taking over as primary, starting resyncs and closing
//! (PROTOCOL R1, R3).
//!
//! A new primary locates the replicas, fences them with its epoch, updates the in-sync sets, opens the shards on every
//! core, and only then admits host I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ashlar_control::ids::{self, Instance, NodeId, VolumeId};
use ashlar_control::state::{Primary, State, Volume};
use ashlar_control_server::ControlPlane;
use ashlar_control_server::data_links::{Link, LinkSecurity};
use ashlar_proto::control::v1::OpenReplicasRequest;
use ashlar_proto::control::v1::replica_service_client::ReplicaServiceClient;
use ashlar_reactor::CoreId;
use ashlar_replication::remote::Identity;
use ashlar_replication::{Layout, ReplicaId};
use ashlar_store::{SegmentId, ShardId};
use futures_util::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::RwLock;
use uuid::Uuid;

use super::in_sync_set::{ClusterMembership, in_sync_set_of};
use super::peer_links::{CoreAddress, PeerConnector};
use super::per_core::{self, ReplicaLocation, ShardPlan, TakeoverError};
use crate::volumes::engine::{Engine, VolumeHandle};
use crate::volumes::io_gate::ShardRoute;
use crate::volumes::{core_state, lanes, state_updates};

/// Timeout of an `OpenReplicas` call to another node.
const OPEN_REPLICAS_TIMEOUT: Duration = Duration::from_millis(1_000);

/// Shorter timeout for a node that is marked down, because host I/O is stalled meanwhile.
const DOWN_NODE_TIMEOUT: Duration = Duration::from_millis(200);

/// How long to wait for a new volume to appear in the local cluster state, which can lag behind the primary's.
const STATE_LAG_MAX: Duration = Duration::from_millis(500);

/// Poll interval while waiting for a new volume to appear.
const STATE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The owner core of each shard replica on a node, keyed by (segment, replica, shard).
pub type ShardCores = BTreeMap<(u32, ReplicaId, u32), u16>;

/// The replicas of a volume that are assigned to this node.
struct LocalAssignment {
    shards: u32,
    /// (replica ID, pool ID) of the local replicas of each segment.
    segments: Vec<Vec<(Uuid, Uuid)>>,
    /// Draining devices, which must not receive new replicas.
    draining: BTreeSet<Uuid>,
    cluster: Uuid,
}

impl LocalAssignment {
    fn find(state: &State, id: VolumeId, pools: &BTreeSet<Uuid>) -> Option<Self> {
        let volume = state.volumes.get(&id)?;
        let segments = volume.segments.iter().map(|segment| {
            let replicas = segment.replicas.iter().filter(|(_, replica)| pools.contains(&replica.pool.0));
            replicas.map(|(id, replica)| (id.0, replica.pool.0)).collect()
        });
        let draining = state.devices.iter().filter(|(_, device)| device.draining.is_some());
        Some(Self {
            shards: volume.shards,
            segments: segments.collect(),
            draining: draining.map(|(id, _)| id.0).collect(),
            cluster: state.cluster,
        })
    }
}

/// Error in a cluster volume operation. A failed open must be retried in a new epoch (PROTOCOL R1).
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ClusterVolumeError(pub(super) String);

pub(super) fn volume_error(error: impl ToString) -> ClusterVolumeError {
    ClusterVolumeError(error.to_string())
}

/// Control-side interface to this node's cluster volumes, as primary and as replica node.
#[derive(Debug, Clone)]
pub struct ClusterVolumes {
    pub(super) engine: Arc<Engine>,
    pub(super) plane: Arc<ControlPlane>,
    /// Instance ID, unique to this process.
    instance: Uuid,
    connector: PeerConnector,
    /// Nodes that are marked down and also failed to respond to this node.
    unreachable: Arc<Mutex<BTreeSet<NodeId>>>,
    /// Read-locked while replicas are being opened. Garbage collection takes the write lock to wait for those opens.
    pub(super) open_barrier: Arc<RwLock<()>>,
}

/// A volume that is open on this node as primary.
#[derive(Clone)]
pub struct PrimaryVolume {
    id: Uuid,
    epoch: u32,
    bytes: u64,
    membership: ClusterMembership,
    /// Owner core of each shard, indexed by `segment * shards + shard`.
    shard_cores: Arc<[CoreId]>,
}

impl std::fmt::Debug for PrimaryVolume {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PrimaryVolume")
            .field("id", &self.id)
            .field("epoch", &self.epoch)
            .finish_non_exhaustive()
    }
}

impl Drop for PrimaryVolume {
    fn drop(&mut self) {
        self.membership.close();
    }
}

impl PrimaryVolume {
    pub(super) fn id(&self) -> Uuid {
        self.id
    }

    /// Returns the primary epoch.
    pub fn epoch(&self) -> u32 {
        self.epoch
    }

    /// Returns the size in bytes at which the volume was opened.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}

impl ClusterVolumes {
    /// Creates the interface for the process identified by `instance`.
    pub fn new(
        engine: Arc<Engine>,
        plane: Arc<ControlPlane>,
        (instance, data): (Uuid, LinkSecurity),
    ) -> Self {
        let connector = PeerConnector::new(&plane, data);
        Self { engine, plane, instance, connector, unreachable: Arc::default(), open_barrier: Arc::default() }
    }

    fn identity(&self) -> Result<Identity, ClusterVolumeError> {
        let cluster = self.plane.identity().ok_or_else(|| volume_error("node is not in a cluster"))?.cluster;
        let node = self.engine.metadata.state().map_err(volume_error)?.node;
        Ok(Identity { cluster, node, instance: self.instance })
    }

    /// Returns the node and instance IDs that identify this process as a primary.
    ///
    /// # Errors
    /// Fails if the node is not in a cluster.
    pub fn as_primary(&self) -> Result<Primary, ClusterVolumeError> {
        let identity = self.identity()?;
        Ok(Primary { node: NodeId(identity.node), instance: Instance(identity.instance) })
    }

    /// Passes an incoming replication connection to its destination core.
    pub async fn accept_link(&self, link: Link) {
        let core = CoreId(link.core);
        if self.join().await.is_ok() && self.engine.cores.ids().any(|id| id == core) {
            // Fails only if the core is shutting down.
            let _ = self.engine.cores.run_on(core, move || async move { per_core::serve(link) }).await;
        }
    }

    /// Passes the node's cluster identity to every core.
    async fn join(&self) -> Result<(), ClusterVolumeError> {
        let identity = self.identity()?;
        for core in self.engine.cores.ids() {
            let (metadata, connector) = (self.engine.metadata.clone(), self.connector.clone());
            let joined = self
                .engine
                .cores
                .run_on(core, move || async move { per_core::join(identity, metadata, connector) });
            joined.await.map_err(volume_error)?;
        }
        Ok(())
    }

    /// Creates a volume's I/O gate on every core, so that the volume can be exported before it is open.
    ///
    /// # Errors
    /// Fails if the volume geometry is invalid or a core is unreachable.
    pub async fn create_gate(&self, id: Uuid, volume: &Volume) -> Result<VolumeHandle, ClusterVolumeError> {
        let layout = Layout::new(volume.bytes, volume.segment_bytes, volume.shards).map_err(volume_error)?;
        for core in self.engine.cores.ids() {
            let route = ShardRoute { layout, shard_cores: Arc::from([]) };
            let created =
                self.engine.cores.run_on(core, move || async move { per_core::create_gate(id, route) });
            created.await.map_err(volume_error)?;
        }
        // Remote devices may have a volatile write cache, so always have hosts flush.
        Ok(VolumeHandle { id, bytes: volume.bytes, volatile: true })
    }

    /// Removes a closed volume's I/O gate from every core.
    pub async fn remove_gate(&self, id: Uuid) {
        for core in self.engine.cores.ids() {
            // Fails only if the core is shutting down.
            let _ = self.engine.cores.run_on(core, move || async move { core_state::close_volume(id) }).await;
        }
    }

    /// Redirects hosts to other paths, drains in-flight I/O and releases the volume's leases.
    pub async fn close(&self, primary: &PrimaryVolume) {
        primary.membership.close();
        let id = primary.id;
        let tasks = self.engine.cores.ids().map(|core| {
            self.engine.cores.run_on(core, move || async move {
                if let Some(gate) = core_state::gate(id) {
                    gate.redirect();
                }
                core_state::suspend(id).await;
            })
        });
        // Fails only if a core is shutting down.
        join_all(tasks.collect::<Vec<_>>()).await;
        // A release from one core applies to the whole node, so all cores must have stopped I/O first (PROTOCOL R13).
        self.release_leases(id, primary.epoch).await;
    }

    /// Opens this node's replicas of a volume and returns the owner core of each shard.
    ///
    /// # Errors
    /// Fails if the volume does not exist, or if the metadata store or a core fails.
    pub async fn open_replicas(&self, id: Uuid) -> Result<ShardCores, ClusterVolumeError> {
        self.join().await?;
        // Lock before reading the assignment, so that garbage collection cannot miss this open.
        let _barrier = self.open_barrier.read().await;
        let LocalAssignment { shards, segments, draining, cluster } = self.assignment(id).await?;
        self.set_cluster(cluster).await?;
        let mut map = self.engine.placement.lock().await;
        let mut usable = map.usable_devices();
        usable.values_mut().for_each(|devices| devices.retain(|device| !draining.contains(device)));
        let stored = self
            .engine
            .metadata
            .update(move |state| state_updates::record_cluster_replicas(state, id, &segments, &usable))
            .await;
        let stored = stored.map_err(volume_error)?;
        let (mut cores, mut by_core) = (ShardCores::new(), BTreeMap::<CoreId, Vec<_>>::new());
        for (index, segment) in (0..).zip(&stored) {
            for shard in 0..shards {
                let shard = ShardId { segment: SegmentId { volume: id, index }, index: shard };
                for (replica, lane) in map.place(shard, segment) {
                    let core = lanes::owner_core(lane.1, self.engine.cores.count());
                    cores.insert((index, replica, shard.index), core.0);
                    by_core.entry(core).or_default().push((replica, shard, lane));
                }
            }
        }
        for (core, shards) in by_core {
            let opened = self.engine.cores.run_on(core, move || async move {
                per_core::open_replicas(shards).await.map_err(|error| error.to_string())
            });
            opened.await.map_err(volume_error)?.map_err(ClusterVolumeError)?;
        }
        Ok(cores)
    }

    /// Returns this node's assignment for a volume, waiting briefly if the volume is not yet in the local state.
    async fn assignment(&self, id: Uuid) -> Result<LocalAssignment, ClusterVolumeError> {
        let pools: BTreeSet<Uuid> = self.engine.pools().values().copied().collect();
        let deadline = tokio::time::Instant::now() + STATE_LAG_MAX;
        loop {
            let pools = pools.clone();
            let assignment = self
                .plane
                .read_local(move |state: &State| LocalAssignment::find(state, VolumeId(id), &pools));
            match assignment.await.map_err(|status| volume_error(status.message()))? {
                Some(assignment) => return Ok(assignment),
                None if tokio::time::Instant::now() >= deadline => {
                    return Err(volume_error("volume not found"));
                }
                None => tokio::time::sleep(STATE_POLL_INTERVAL).await,
            }
        }
    }

    /// Opens a volume's replicas on all nodes and returns their shard locations. Unreachable nodes are omitted.
    async fn locate_replicas(
        &self,
        id: Uuid,
        volume: &Volume,
    ) -> Result<BTreeMap<(u32, ReplicaId, u32), ReplicaLocation>, ClusterVolumeError> {
        let local = self.identity()?.node;
        let pools: BTreeSet<_> = volume
            .segments
            .iter()
            .flat_map(|entry| entry.replicas.values())
            .map(|entry| entry.pool)
            .collect();
        let nodes = self.plane.read_local(move |state: &State| {
            let mut nodes = BTreeMap::new();
            for node in pools.iter().filter_map(|pool| state.node_of(*pool)).filter(|node| node.0 != local) {
                nodes.extend(state.address(node).map(|address| (node, (address, state.is_down(node)))));
            }
            nodes
        });
        let nodes = nodes.await.map_err(|status| volume_error(status.message()))?;
        let local_shards = self.open_replicas(id).await?;
        let mut locations: BTreeMap<_, _> =
            local_shards.into_iter().map(|(key, core)| (key, ReplicaLocation::Local(CoreId(core)))).collect();
        let call = nodes.into_iter().map(|(node, (address, is_down))| async move {
            if !is_down {
                self.unreachable().remove(&node);
                return self.open_remote_replicas(id, address).await;
            }
            if self.unreachable().contains(&node) {
                // Avoid repeating the timeout for every volume.
                return None;
            }
            let response = tokio::time::timeout(DOWN_NODE_TIMEOUT, self.open_remote_replicas(id, address))
                .await
                .ok()
                .flatten();
            if response.is_none() {
                self.unreachable().insert(node);
            }
            response
        });
        for (address, cores) in join_all(call).await.into_iter().flatten() {
            locations.extend(
                cores
                    .into_iter()
                    .map(|(key, core)| (key, ReplicaLocation::Remote(CoreAddress { address, core }))),
            );
        }
        Ok(locations)
    }

    fn unreachable(&self) -> MutexGuard<'_, BTreeSet<NodeId>> {
        self.unreachable.lock()
    }

    /// Returns the reachable nodes that have replicas of this node's primary volumes.
    ///
    /// # Errors
    /// Fails if the node is not in a cluster.
    pub async fn reachable_replica_nodes(&self) -> Result<BTreeSet<NodeId>, ClusterVolumeError> {
        let primary = self.as_primary()?;
        let nodes = self.plane.read_local(move |state: &State| {
            let mut nodes = BTreeMap::new();
            for (id, volume) in state.volumes.iter().filter(|(_, volume)| volume.primary == Some(primary)) {
                let pools =
                    volume.segments.iter().flat_map(|entry| entry.replicas.values()).map(|entry| entry.pool);
                for node in pools.filter_map(|pool| state.node_of(pool)).filter(|node| *node != primary.node)
                {
                    nodes.extend(state.address(node).map(|address| (node, (id.0, address))));
                }
            }
            nodes
        });
        let nodes = nodes.await.map_err(|status| volume_error(status.message()))?;
        let call = nodes.into_iter().map(|(node, (volume, address))| async move {
            self.open_remote_replicas(volume, address).await.map(|_| node)
        });
        Ok(join_all(call).await.into_iter().flatten().collect())
    }

    /// Calls `OpenReplicas` on another node. Returns `None` on error or timeout.
    pub(super) async fn open_remote_replicas(
        &self,
        id: Uuid,
        node: String,
    ) -> Option<(SocketAddr, ShardCores)> {
        let call = async {
            let address = tokio::net::lookup_host(&node).await.ok()?.next()?;
            let channel = self.plane.channel(&node)?;
            let request = self.plane.peer_request(OpenReplicasRequest { volume: id.to_string() });
            let response = ReplicaServiceClient::new(channel).open_replicas(request).await.ok()?.into_inner();
            let shard = |location: ashlar_proto::control::v1::ShardLocation| {
                let replica = ReplicaId(Uuid::parse_str(&location.replica).ok()?);
                Some(((location.segment, replica, location.shard), u16::try_from(location.core).ok()?))
            };
            Some((address, response.shards.into_iter().filter_map(shard).collect()))
        };
        tokio::time::timeout(OPEN_REPLICAS_TIMEOUT, call).await.ok().flatten()
    }

    /// Takes over a volume and opens it as primary in its current epoch.
    ///
    /// # Errors
    /// Fails if a segment has no reachable in-sync replica, or a newer primary exists.
    pub async fn open(&self, id: Uuid, volume: &Volume) -> Result<PrimaryVolume, ClusterVolumeError> {
        let opened = self.try_open(id, volume).await;
        if opened.is_err() {
            // Release the leases and device references acquired so far.
            self.release_leases(id, volume.primary_epoch).await;
        }
        opened
    }

    async fn release_leases(&self, id: Uuid, epoch: u32) {
        let per_core = self.engine.cores.ids().map(|core| {
            self.engine.cores.run_on(core, move || async move { per_core::release_leases(id, epoch).await })
        });
        // Fails only if a core is shutting down.
        join_all(per_core.collect::<Vec<_>>()).await;
    }

    async fn try_open(&self, id: Uuid, volume: &Volume) -> Result<PrimaryVolume, ClusterVolumeError> {
        let layout = Layout::new(volume.bytes, volume.segment_bytes, volume.shards).map_err(volume_error)?;
        let locations = self.locate_replicas(id, volume).await?;
        let (mut plans, mut shard_cores) = (BTreeMap::<CoreId, Vec<ShardPlan>>::new(), Vec::new());
        let mut voters: BTreeMap<u32, BTreeSet<CoreId>> = BTreeMap::new();
        for (index, segment) in (0..).zip(&volume.segments) {
            for shard in 0..volume.shards {
                let key = |replica: &ids::ReplicaId| (index, ReplicaId(replica.0), shard);
                // Prefer the core that owns the local replica.
                let local = segment.replicas.keys().find_map(|replica| match locations.get(&key(replica)) {
                    Some(ReplicaLocation::Local(core)) => Some(*core),
                    _ => None,
                });
                let core = local.unwrap_or_else(|| lanes::owner_core(shard, self.engine.cores.count()));
                let in_sync = segment
                    .in_sync()
                    .filter_map(|replica| Some((ReplicaId(replica.0), *locations.get(&key(&replica))?)));
                let shard = ShardPlan { segment: index, shard, replicas: in_sync.collect() };
                plans.entry(core).or_default().push(shard);
                voters.entry(index).or_default().insert(core);
                shard_cores.push(core);
            }
        }
        let epoch = volume.primary_epoch;
        let reached = plans.into_iter().map(|(core, shards)| {
            self.engine.cores.run_on(core, move || per_core::take_over(id, epoch, shards))
        });
        let mut found: BTreeMap<(u32, ReplicaId), Option<Uuid>> = BTreeMap::new();
        for core_result in join_all(reached.collect::<Vec<_>>()).await {
            for (replica, instance) in core_result.map_err(volume_error)?.map_err(volume_error)? {
                let known = found.entry(replica).or_insert(instance);
                if *known != instance {
                    *known = None;
                }
            }
        }
        let reached = found
            .into_iter()
            .filter_map(|((segment, replica), instance)| {
                Some(((segment, ids::ReplicaId(replica.0)), Instance(instance?)))
            })
            .collect();
        let initial = self.begin_takeover(id, epoch, &reached).await?;
        let membership = ClusterMembership::new(
            (Arc::clone(&self.plane), self.engine.cores.clone(), self.engine.metadata.clone()),
            (id, self.as_primary()?, epoch),
            voters,
        );
        // If this future is canceled from here on, dropping the handle fails pending in-sync set proposals.
        let primary =
            PrimaryVolume { id, epoch, bytes: volume.bytes, membership, shard_cores: shard_cores.into() };
        let opening = self.engine.cores.ids().map(|core| {
            let (membership, sets) = (primary.membership.clone(), initial.sets.clone());
            let route = ShardRoute { layout, shard_cores: Arc::clone(&primary.shard_cores) };
            self.engine.cores.run_on(core, move || async move {
                per_core::open(id, route, epoch, membership, sets).await.map_err(|error| error.to_string())
            })
        });
        let opened = join_all(opening.collect::<Vec<_>>()).await;
        let failure = opened.into_iter().find_map(|opened| match opened {
            Ok(opened) => opened.err(),
            Err(error) => Some(error.to_string()),
        });
        let finished = match failure {
            Some(reason) => Err(ClusterVolumeError(reason)),
            None => self.finish_takeover(id, epoch, &reached, initial).await,
        };
        if let Err(reason) = finished {
            self.close(&primary).await;
            return Err(reason);
        }
        tracing::info!(volume = %volume.name, %id, epoch, "opened volume as primary");
        Ok(primary)
    }

    /// Returns whether the volume is still open on all cores. It is not if it has lost its last in-sync device or has
    /// been fenced, which can happen before the local cluster state shows a new primary.
    pub async fn is_open(&self, primary: &PrimaryVolume) -> bool {
        let id = primary.id;
        let per_core = self.engine.cores.ids().map(|core| {
            self.engine.cores.run_on(core, move || async move {
                core_state::volume(id).is_some_and(|opened| !opened.volume.is_demoted())
            })
        });
        // An unreachable core is shutting down and is ignored.
        join_all(per_core.collect::<Vec<_>>()).await.into_iter().all(|open| open.unwrap_or(true))
    }

    /// Stops using the replicas that the control plane removed between `before` and `after`.
    pub async fn evict_removed(&self, primary: &PrimaryVolume, before: &Volume, after: &Volume) {
        let mut removed = Vec::new();
        for (index, (before, after)) in (0..).zip(before.segments.iter().zip(&after.segments)) {
            let dropped = before.replicas.keys().filter(|replica| !after.replicas.contains_key(replica));
            removed.extend(dropped.map(|replica| (index, ReplicaId(replica.0), in_sync_set_of(after))));
        }
        if removed.is_empty() {
            return;
        }
        let id = primary.id;
        let per_core = self.engine.cores.ids().map(|core| {
            let removed = removed.clone();
            self.engine.cores.run_on(core, move || async move { per_core::evict_removed(id, removed).await })
        });
        // A core that misses this evicts the replica when a request to it fails.
        join_all(per_core.collect::<Vec<_>>()).await;
    }

    /// Applies the volume's resync rate limit, divided equally among the cores.
    pub async fn apply_resync_limit(&self, primary: &PrimaryVolume, volume: &Volume) {
        let (id, cores) = (primary.id, self.engine.cores.ids().count().max(1) as u64);
        let limit = volume.resync_limit.map(|limit| (limit.get() / cores).max(1));
        let per_core = self.engine.cores.ids().map(|core| {
            self.engine.cores.run_on(core, move || async move {
                if let Some(opened) = core_state::volume(id) {
                    opened.volume.throttle().set_limit(limit);
                }
            })
        });
        // Fails only if a core is shutting down.
        join_all(per_core.collect::<Vec<_>>()).await;
    }

    /// Returns whether a replica has reported a newer primary epoch.
    pub async fn is_demoted(&self, primary: &PrimaryVolume) -> bool {
        let id = primary.id;
        let per_core = self.engine.cores.ids().map(|core| {
            self.engine.cores.run_on(core, move || async move {
                core_state::volume(id).is_some_and(|opened| opened.volume.is_demoted())
            })
        });
        // An unreachable core is shutting down and is ignored.
        join_all(per_core.collect::<Vec<_>>()).await.into_iter().any(|demoted| demoted.unwrap_or(false))
    }

    /// Returns the volumes that are suspended or fenced on any core.
    ///
    /// # Errors
    /// Fails if a core is shutting down.
    pub async fn suspended(&self) -> Result<BTreeSet<Uuid>, ClusterVolumeError> {
        let per_core = self.engine.cores.ids().map(|core| {
            self.engine.cores.run_on(core, move || async move { core_state::suspended_volumes() })
        });
        let per_core: Result<Vec<_>, _> = join_all(per_core.collect::<Vec<_>>()).await.into_iter().collect();
        Ok(per_core.map_err(volume_error)?.into_iter().flatten().collect())
    }

    /// Starts resyncing all reachable out-of-sync replicas. Returns false if the volume must be reopened first, because
    /// a local replica is on a different core than its shard.
    ///
    /// # Errors
    /// Fails if a newer primary exists or a core is unreachable.
    pub async fn start_resyncs(
        &self,
        primary: &PrimaryVolume,
        volume: &Volume,
    ) -> Result<bool, ClusterVolumeError> {
        let (id, epoch) = (primary.id, primary.epoch);
        let locations = self.locate_replicas(id, volume).await?;
        for (index, segment) in (0..).zip(&volume.segments) {
            for (replica, _) in segment.replicas.iter().filter(|(_, replica)| replica.in_sync.is_none()) {
                let replica = ReplicaId(replica.0);
                let mut by_core: BTreeMap<CoreId, Vec<(u32, ReplicaLocation)>> = BTreeMap::new();
                for shard in 0..volume.shards {
                    let owner_core = primary.shard_cores.get((index * volume.shards + shard) as usize);
                    let location = locations.get(&(index, replica, shard));
                    if let (Some(owner_core), Some(ReplicaLocation::Local(core))) = (owner_core, location)
                        && owner_core != core
                    {
                        return Ok(false);
                    }
                    if let (Some(owner_core), Some(location)) = (owner_core, location) {
                        by_core.entry(*owner_core).or_default().push((shard, *location));
                    }
                }
                // Resync a replica only if all its shards are available (PROTOCOL R4).
                if by_core.values().map(Vec::len).sum::<usize>() != volume.shards as usize {
                    continue;
                }
                for (core, locations) in by_core {
                    let (membership, set) = (primary.membership.clone(), in_sync_set_of(segment));
                    let started = self.engine.cores.run_on(core, move || {
                        per_core::start_resync((id, epoch), ((index, set), replica), locations, membership)
                    });
                    match started.await.map_err(volume_error)? {
                        Ok(()) => {}
                        Err(TakeoverError::Demoted(epoch)) => {
                            return Err(volume_error(TakeoverError::Demoted(epoch)));
                        }
                        Err(error) => {
                            tracing::debug!(volume = %id, %replica, %error, "failed to take over replica");
                        }
                    }
                }
            }
        }
        Ok(true)
    }
}
