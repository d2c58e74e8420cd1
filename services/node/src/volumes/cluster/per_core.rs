//! The data core side of cluster volumes: the replica server, sessions to other nodes, takeover, lease monitoring and
//! resync.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;
use std::rc::{Rc, Weak};
use std::time::Duration;

use ashlar_control_server::data_links::Link;
use ashlar_io::World;
use ashlar_reactor::CoreId;
use ashlar_reactor::net::{Stream, StreamOptions};
use ashlar_reactor::world::{ReactorWorld, TcpLink};
use ashlar_replication::layout::SHARDS_PER_SEGMENT;
use ashlar_replication::remote::{self, Identity, RemotePeer, ReplicaServer, Session};
use ashlar_replication::{InSyncSet, LocalPeer, OpenSegment, Peer as _, PeerError, ReplicaId, Volume};
use ashlar_store::{SegmentId, ShardId};
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream;
use uuid::Uuid;

use super::epoch_ledger::PersistentLedger;
use super::in_sync_set::ClusterMembership;
use super::peer_links::{CoreAddress, CoreDialer, PeerConnector};
use crate::state::MetadataStore;
use crate::volumes::core_state::{self, CoreError, CoreState, LaneId, Peer, Peers, ReplicatedVolume};
use crate::volumes::in_sync_set::VolumeMembership;
use crate::volumes::io_gate::ShardRoute;

/// Timeout for taking over a replica, after which it counts as unreachable. Longer than any lease (PROTOCOL R13).
const TAKEOVER_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Interval for checking for expired leases. Host writes stall until an unreachable replica is evicted (design D7).
const LEASE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Timeout of a last renewal attempt before eviction. The lease may have expired only because this process stalled.
const RENEW_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum number of concurrent evictions. Each is a separate Raft proposal.
const CONCURRENT_EVICTIONS_MAX: usize = 32;

type CoreReplicaServer = ReplicaServer<ReactorWorld, PersistentLedger>;
type Connection = Session<ReactorWorld, CoreDialer>;

/// Replica ID and shard index.
type ReplicaShard = (ReplicaId, u32);

/// Takeover result of each shard replica: the instance ID of its node and a peer handle.
type TakeoverResults = BTreeMap<ReplicaShard, Result<(Uuid, Peer), PeerError>>;

/// Location of a shard replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ReplicaLocation {
    /// On a core of this node.
    Local(CoreId),
    /// On a core of another node.
    Remote(CoreAddress),
}

/// A shard to take over, and the locations of its replicas.
#[derive(Debug, Clone)]
pub(super) struct ShardPlan {
    pub(super) segment: u32,
    pub(super) shard: u32,
    pub(super) replicas: Vec<(ReplicaId, ReplicaLocation)>,
}

/// The replicas of a shard that were successfully taken over.
struct ShardPeers {
    segment: u32,
    shard: u32,
    peers: Vec<(ReplicaId, Rc<Peer>)>,
}

/// A volume that is open on this core but does not accept I/O yet.
struct PendingVolume {
    route: ShardRoute,
    volume: ReplicatedVolume,
    /// Replicas on this core, by segment.
    local_peers: BTreeMap<u32, Peers>,
}

/// Segment index, replica ID and peer of a remote replica whose lease is monitored.
type WatchedReplica = (u32, ReplicaId, Weak<Peer>);

/// One data core's state for cluster volumes.
#[derive(Default)]
pub(in crate::volumes) struct ClusterCoreState {
    replica_server: RefCell<Option<Rc<CoreReplicaServer>>>,
    identity: RefCell<Option<Identity>>,
    connector: RefCell<Option<PeerConnector>>,
    sessions: RefCell<BTreeMap<CoreAddress, Rc<Connection>>>,
    taken_over: RefCell<BTreeMap<Uuid, Vec<ShardPeers>>>,
    /// Volumes waiting for the other cores to finish opening.
    pending: RefCell<BTreeMap<Uuid, PendingVolume>>,
    /// One representative shard of each remote replica, by volume.
    watched: RefCell<BTreeMap<Uuid, Vec<WatchedReplica>>>,
    /// Replicas with a resync in progress.
    resyncing: RefCell<BTreeSet<(SegmentId, ReplicaId)>>,
    /// Volumes whose expired leases are being probed.
    probing: RefCell<BTreeSet<Uuid>>,
    /// Whether the lease monitor task has been started.
    is_monitoring: Cell<bool>,
}

/// Error taking over replicas on a core.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum TakeoverError {
    /// A newer primary has taken over the volume.
    #[error("fenced by primary epoch {0}")]
    Demoted(u32),
    /// Any other failure.
    #[error("{0}")]
    Failed(String),
}

impl From<PeerError> for TakeoverError {
    fn from(error: PeerError) -> Self {
        match error {
            PeerError::Fenced { epoch } => Self::Demoted(epoch),
            other => Self::Failed(other.to_string()),
        }
    }
}

impl ClusterCoreState {
    fn replica_server(&self) -> Result<Rc<CoreReplicaServer>, TakeoverError> {
        let replica_server = self.replica_server.borrow().clone();
        replica_server.ok_or_else(|| TakeoverError::Failed("node is not in a cluster".to_owned()))
    }

    fn session(&self, to: CoreAddress) -> Option<Rc<Connection>> {
        // A session created during shutdown would never be closed.
        let identity = (*self.identity.borrow()).filter(|_| !ashlar_reactor::is_stopping())?;
        let (connector, core) = (self.connector.borrow().clone()?, ashlar_reactor::current_core()?);
        let mut sessions = self.sessions.borrow_mut();
        let new = || Session::new(ReactorWorld, CoreDialer::new(to, connector), (identity, core.0));
        Some(Rc::clone(sessions.entry(to).or_insert_with(new)))
    }

    /// Takes over shard replicas for a (volume, epoch) pair, with one request per destination core.
    async fn take_over_all(
        &self,
        volume: (Uuid, u32),
        shards: impl Iterator<Item = (ReplicaShard, ReplicaLocation)>,
    ) -> TakeoverResults {
        let mut by_location: BTreeMap<ReplicaLocation, Vec<ReplicaShard>> = BTreeMap::new();
        shards.for_each(|(shard, location)| by_location.entry(location).or_default().push(shard));
        let calls = by_location.into_iter().map(|(location, shards)| async move {
            let result = self.take_over(volume, location, &shards).await;
            let result = result.unwrap_or_else(|error| shards.iter().map(|_| Err(error.clone())).collect());
            shards.into_iter().zip(result).collect::<Vec<_>>()
        });
        join_all(calls.collect::<Vec<_>>()).await.into_iter().flatten().collect()
    }

    async fn take_over(
        &self,
        (volume, epoch): (Uuid, u32),
        location: ReplicaLocation,
        shards: &[ReplicaShard],
    ) -> Result<Vec<Result<(Uuid, Peer), PeerError>>, PeerError> {
        let gone = || PeerError::Detached;
        match location {
            ReplicaLocation::Local(core) if ashlar_reactor::current_core() != Some(core) => Err(gone()),
            ReplicaLocation::Local(_) => {
                let identity = (*self.identity.borrow()).ok_or_else(gone)?;
                let replica_server = self.replica_server.borrow().clone().ok_or_else(gone)?;
                let open_local = |&(replica, shard): &ReplicaShard| {
                    Ok((identity.instance, Peer::Local(replica_server.peer(replica, shard, epoch)?)))
                };
                Ok(shards.iter().map(open_local).collect())
            }
            ReplicaLocation::Remote(to) => {
                let session = self.session(to).ok_or_else(gone)?;
                let call = RemotePeer::take_over(&session, (volume, epoch), shards);
                let result = ashlar_reactor::timeout(TAKEOVER_TIMEOUT, call)
                    .await
                    .map_err(|_| PeerError::TimedOut)??;
                let peer = |result: Result<RemotePeer<_, _>, _>| {
                    result.map(|result| (result.instance(), Peer::Remote(result)))
                };
                Ok(result.into_iter().map(peer).collect())
            }
        }
    }

    fn watch(&self, volume: Uuid, segment: u32, peers: &[(ReplicaId, Rc<Peer>)]) {
        let remote = peers.iter().filter(|(_, peer)| peer.local().is_none());
        let new = remote.map(|(replica, peer)| (segment, *replica, Rc::downgrade(peer)));
        let mut watched = self.watched.borrow_mut();
        let watched = watched.entry(volume).or_default();
        watched.retain(|(_, _, peer)| peer.strong_count() > 0);
        watched.extend(new);
    }

    /// Closes all sessions and drops all replica handles.
    pub(in crate::volumes) fn shut_down(&self) {
        self.sessions.take().into_values().for_each(|session| session.close());
        self.taken_over.take();
        self.pending.take();
        self.watched.take();
        self.replica_server.take();
    }

    /// Closes the replicas stored on a device.
    pub(in crate::volumes) fn detach_device(&self, device: Uuid) {
        if let Some(replica_server) = self.replica_server.borrow().clone() {
            replica_server.unregister_if(|_, _, peer| peer.lane().device().0 == device);
        }
    }
}

/// Sets this core's cluster identity and starts lease monitoring. Idempotent.
pub(super) fn join(identity: Identity, metadata: MetadataStore, connector: PeerConnector) {
    let Some(state) = core_state::current() else { return };
    state.cluster.connector.borrow_mut().get_or_insert(connector);
    let is_new = state.cluster.identity.borrow_mut().replace(identity) != Some(identity);
    if is_new {
        // Existing sessions carry the identity from the previous cluster.
        state.cluster.sessions.take().into_values().for_each(|session| session.close());
        *state.cluster.replica_server.borrow_mut() =
            Some(ReplicaServer::new(ReactorWorld, PersistentLedger(metadata), identity));
    }
    if !state.cluster.is_monitoring.replace(true) {
        ashlar_reactor::spawn(async {
            // Run until the core stops.
            let _ = ashlar_reactor::first(monitor_leases(), ashlar_reactor::stop_requested()).await;
        });
    }
}

/// Periodically checks leases and evicts the replicas of unreachable nodes.
async fn monitor_leases() {
    loop {
        ashlar_reactor::sleep(LEASE_CHECK_INTERVAL).await;
        let Some(state) = core_state::current() else { return };
        let now = ReactorWorld.now();
        let is_expired = state.cluster.sessions.borrow().values().any(|session| session.is_unreachable(now));
        if is_expired {
            probe_expired(&state);
        }
    }
}

/// Serves replication requests on an incoming connection.
pub(super) fn serve(link: Link) {
    let Some(replica_server) = core_state::current().and_then(|state| state.cluster.replica_server().ok())
    else {
        return;
    };
    let Link { stream, keys, slot: permit, .. } = link;
    ashlar_reactor::spawn(async move {
        let stream = Stream::from_fd(OwnedFd::from(stream));
        let is_set = stream.set_options(StreamOptions::default()).is_ok();
        let link = match keys {
            Some(keys) => TcpLink::encrypted(stream, &keys).ok(),
            None => Some(TcpLink::new(stream)),
        };
        if let Some(link) = link.filter(|_| is_set) {
            let served = replica_server.serve(link);
            // Run until the connection closes or the core stops.
            let _ = ashlar_reactor::first(served, ashlar_reactor::stop_requested()).await;
        }
        drop(permit);
    });
}

/// Opens shard replicas on this core's lanes and registers them with the replica server.
pub(super) async fn open_replicas(shards: Vec<(ReplicaId, ShardId, LaneId)>) -> Result<(), CoreError> {
    let state = core_state::current().ok_or(CoreError::Stopping)?;
    let Ok(replica_server) = state.cluster.replica_server() else { return Err(CoreError::Stopping) };
    for (replica, shard, lane) in shards {
        if replica_server.contains(replica, shard.index) {
            continue;
        }
        let Some(lane) = state.lane(lane) else { continue };
        let opened = LocalPeer::open(ReactorWorld, lane, shard).await;
        let peer = opened.map_err(|cause| CoreError::Peer { shard, replica, cause })?;
        // A concurrent call may have registered the shard during the await.
        if !replica_server.contains(replica, shard.index) {
            replica_server.register(replica, shard, Rc::new(peer));
        }
    }
    Ok(())
}

/// Removes one replica from this core's replica server.
pub(super) fn close_replica(volume: Uuid, replica: Uuid) {
    if let Some(replica_server) = core_state::current().and_then(|state| state.cluster.replica_server().ok())
    {
        replica_server
            .unregister_if(|id, shard, _| (shard.segment.volume, id) == (volume, ReplicaId(replica)));
    }
}

/// Removes deleted volumes from this core's replica server.
pub(super) fn remove_volumes(volumes: &BTreeSet<Uuid>) {
    if let Some(replica_server) = core_state::current().and_then(|state| state.cluster.replica_server().ok())
    {
        volumes.iter().for_each(|volume| replica_server.remove_volume(*volume));
    }
}

/// Takes over this core's shards of a volume in a new epoch. Returns the instance that serves each replica, or `None`
/// unless the same instance serves all of its shards (PROTOCOL R4).
pub(super) async fn take_over(
    volume: Uuid,
    epoch: u32,
    shards: Vec<ShardPlan>,
) -> Result<BTreeMap<(u32, ReplicaId), Option<Uuid>>, TakeoverError> {
    let state =
        core_state::current().ok_or_else(|| TakeoverError::Failed("the core is stopping".to_owned()))?;
    state.cluster.replica_server()?.take_over(volume, epoch).await?;
    let mut found: BTreeMap<(u32, ReplicaId), Option<Uuid>> = BTreeMap::new();
    let mut taken_over = Vec::new();
    // Contact all replicas concurrently, so that a dead node costs only one timeout.
    let requests = shards.iter().flat_map(|ShardPlan { shard, replicas, .. }| {
        replicas.iter().map(move |(replica, location)| ((*replica, *shard), *location))
    });
    let mut result = state.cluster.take_over_all((volume, epoch), requests).await;
    for ShardPlan { segment, shard, replicas } in shards {
        let mut peers = Vec::new();
        for (replica, _) in replicas {
            let instance = match result.remove(&(replica, shard)).unwrap_or(Err(PeerError::Detached)) {
                Ok((instance, peer)) => {
                    peers.push((replica, Rc::new(peer)));
                    Some(instance)
                }
                Err(PeerError::Fenced { epoch }) => return Err(TakeoverError::Demoted(epoch)),
                Err(error) => {
                    tracing::debug!(%volume, segment, shard, %replica, %error, "failed to take over replica");
                    None
                }
            };
            let known = found.entry((segment, replica)).or_insert(instance);
            if *known != instance {
                *known = None;
            }
        }
        taken_over.push(ShardPeers { segment, shard, peers });
    }
    state.cluster.taken_over.borrow_mut().insert(volume, taken_over);
    Ok(found)
}

/// Opens this core's shards with the in-sync replicas that were taken over. I/O is not admitted yet.
pub(super) async fn open(
    id: Uuid,
    route: ShardRoute,
    epoch: u32,
    membership: ClusterMembership,
    sets: BTreeMap<u32, InSyncSet>,
) -> Result<(), CoreError> {
    let state = core_state::current().ok_or(CoreError::Stopping)?;
    let taken_over = state.cluster.taken_over.borrow_mut().remove(&id).unwrap_or_default();
    let mut shards: BTreeMap<u32, Vec<_>> = BTreeMap::new();
    let mut local_peers: BTreeMap<u32, Peers> = BTreeMap::new();
    for ShardPeers { segment, shard, mut peers } in taken_over {
        peers.retain(|(replica, _)| sets.get(&segment).is_some_and(|set| set.contains(*replica)));
        for (replica, peer) in peers.iter().filter(|(_, peer)| peer.local().is_some()) {
            local_peers.entry(segment).or_default().insert((shard, *replica), Rc::clone(peer));
        }
        if !shards.contains_key(&segment) {
            state.cluster.watch(id, segment, &peers);
        }
        shards.entry(segment).or_default().push((shard, peers));
    }
    let open = shards
        .into_iter()
        .filter_map(|(index, shards)| Some(OpenSegment { index, set: sets.get(&index)?.clone(), shards }));
    let options = (epoch, ashlar_replication::Limits::default());
    let membership = Rc::new(VolumeMembership::Cluster(membership));
    let volume = Volume::open(ReactorWorld, (id, route.layout), options, &membership, open.collect()).await?;
    state.cluster.pending.borrow_mut().insert(id, PendingVolume { route, volume, local_peers });
    Ok(())
}

/// Applies the final in-sync sets and admits host I/O. Called once all cores have opened the volume.
pub(super) fn admit_io(id: Uuid, sets: BTreeMap<u32, InSyncSet>) {
    let Some(state) = core_state::current() else { return };
    let pending = state.cluster.pending.borrow_mut().remove(&id);
    // Device detach does not see pending volumes. If a device failed meanwhile, drop the volume so that it is reopened
    // without that device.
    let is_healthy = |pending: &PendingVolume| {
        pending.local_peers.values().flat_map(BTreeMap::values).all(|peer| core_state::is_healthy(peer))
    };
    if let Some(PendingVolume { route, volume, local_peers }) = pending.filter(is_healthy) {
        sets.into_iter().for_each(|(segment, set)| volume.apply_set(segment, set));
        state.open_gate((id, route), volume, local_peers, true);
    }
}

/// Marks a replica as resyncing until dropped.
struct ResyncGuard(Rc<CoreState>, (SegmentId, ReplicaId));

impl ResyncGuard {
    fn acquire(state: &Rc<CoreState>, key: (SegmentId, ReplicaId)) -> Option<Self> {
        let is_first = state.cluster.resyncing.borrow_mut().insert(key);
        is_first.then(|| Self(Rc::clone(state), key))
    }
}

impl Drop for ResyncGuard {
    fn drop(&mut self) {
        self.0.cluster.resyncing.borrow_mut().remove(&self.1);
    }
}

/// Starts resyncing a replica, unless a resync is already running. `locations` must cover all of this core's shards of
/// the segment.
pub(super) async fn start_resync(
    (id, epoch): (Uuid, u32),
    ((segment, set), replica): ((u32, InSyncSet), ReplicaId),
    locations: Vec<(u32, ReplicaLocation)>,
    membership: ClusterMembership,
) -> Result<(), TakeoverError> {
    let (Some(state), Some(opened)) = (core_state::current(), core_state::volume(id)) else { return Ok(()) };
    // All cores must vote on the same in-sync set for the replica to be added.
    opened.volume.apply_set(segment, set);
    let key = (SegmentId { volume: id, index: segment }, replica);
    let Some(guard) = ResyncGuard::acquire(&state, key) else { return Ok(()) };
    let mut peers = Vec::new();
    let mut instances = BTreeSet::new();
    let requests = locations.into_iter().map(|(shard, location)| ((replica, shard), location));
    for ((_, shard), result) in state.cluster.take_over_all((id, epoch), requests).await {
        let (instance, peer) = result?;
        instances.insert(instance);
        peers.push((shard, Rc::new(peer)));
    }
    // More than one instance means that the node restarted midway. The next attempt will see only one.
    let (Some(instance), 1) = (instances.pop_first(), instances.len() + 1) else { return Ok(()) };
    membership.record_resync_instance(ashlar_reactor::current_core(), (segment, replica), instance);
    if let Some((_, peer)) = peers.first() {
        state.cluster.watch(id, segment, &[(replica, Rc::clone(peer))]);
    }
    for (shard, peer) in peers.iter().filter(|(_, peer)| peer.local().is_some()) {
        opened.add_peer(segment, (*shard, replica), Rc::clone(peer));
    }
    let (volume, close_signal) = (Rc::clone(&opened.volume), Rc::clone(&opened.close_signal));
    ashlar_reactor::spawn(async move {
        let outcome = close_signal.run_until_closed(volume.resync(segment, replica, peers)).await;
        drop((volume, guard));
        if let Some(Err(error)) = outcome {
            tracing::warn!(volume = %id, segment, %replica, %error, "failed to resync replica");
        }
    });
    Ok(())
}

/// Stops using replicas that the control plane has removed, and applies the new in-sync sets.
pub(super) async fn evict_removed(id: Uuid, removed: Vec<(u32, ReplicaId, InSyncSet)>) {
    let Some(opened) = core_state::volume(id) else { return };
    let shards: Vec<u32> = (0..SHARDS_PER_SEGMENT).collect();
    for (segment, replica, set) in removed {
        opened.volume.apply_set(segment, set);
        if let Err(error) =
            opened.volume.detach(segment, replica, &shards, "replica was removed by the control plane").await
        {
            tracing::debug!(volume = %id, segment, %replica, %error, "failed to evict removed replica");
        }
        opened.remove_peers(segment, replica, &shards);
    }
}

/// Spawns a task for each volume with expired leases, which probes those replicas and evicts the unreachable ones.
fn probe_expired(state: &Rc<CoreState>) {
    let now = ReactorWorld.now();
    for (&id, watched) in state.cluster.watched.borrow().iter() {
        let is_expired =
            |(_, _, peer): &&WatchedReplica| peer.upgrade().is_some_and(|peer| !peer.has_lease(now));
        let expired: Vec<WatchedReplica> = watched.iter().filter(is_expired).cloned().collect();
        let Some(opened) = core_state::volume(id).filter(|_| !expired.is_empty()) else { continue };
        if !state.cluster.probing.borrow_mut().insert(id) {
            continue;
        }
        let (state, close_signal) = (Rc::clone(state), Rc::clone(&opened.close_signal));
        ashlar_reactor::spawn(async move {
            // Canceled if the volume is closed.
            let _ = close_signal.run_until_closed(evict_if_unreachable(id, expired)).await;
            state.cluster.probing.borrow_mut().remove(&id);
        });
    }
}

async fn evict_if_unreachable(id: Uuid, expired: Vec<WatchedReplica>) {
    let calls = expired.into_iter().map(|(segment, replica, peer)| async move {
        let reason = match ashlar_reactor::timeout(RENEW_TIMEOUT, peer.upgrade()?.renew_lease()).await {
            // Fencing is not a replica failure. Demotion is handled separately.
            Ok(Ok(()) | Err(PeerError::Fenced { .. })) => return None,
            Ok(Err(error)) => error.to_string(),
            Err(_) => PeerError::TimedOut.to_string(),
        };
        Some(Eviction { segment, replica, shards: (0..SHARDS_PER_SEGMENT).collect(), reason })
    });
    evict(id, join_all(calls).await.into_iter().flatten().collect()).await;
}

/// A replica to remove from the in-sync set, with its unavailable shards and the reason.
#[derive(Debug, Clone)]
pub(super) struct Eviction {
    pub(super) segment: u32,
    pub(super) replica: ReplicaId,
    pub(super) shards: Vec<u32>,
    pub(super) reason: String,
}

/// Removes replicas from their in-sync sets.
pub(super) async fn evict(id: Uuid, evictions: Vec<Eviction>) {
    let Some(opened) = core_state::volume(id) else { return };
    let volume = &opened.volume;
    // Evict concurrently, because each is a separate proposal and host writes wait for all of them.
    let tasks = stream::iter(evictions).for_each_concurrent(CONCURRENT_EVICTIONS_MAX, async |eviction| {
        let Eviction { segment, replica, shards, reason } = eviction;
        if let Err(error) = volume.detach(segment, replica, &shards, &reason).await {
            tracing::debug!(volume = %id, segment, %replica, %error, "failed to evict unavailable replica");
        }
    });
    tasks.await;
}

/// Creates or updates a volume's gate, in the redirected state.
pub(super) fn create_gate(volume: Uuid, route: ShardRoute) {
    if let Some(state) = core_state::current() {
        state.gate(volume, route).redirect();
    }
}

/// Drops a volume's takeover state and releases its leases, so that the next primary need not wait for them to expire
/// (PROTOCOL R13).
pub(super) async fn release_leases(volume: Uuid, epoch: u32) {
    let Some(state) = core_state::current() else { return };
    state.cluster.taken_over.borrow_mut().remove(&volume);
    state.cluster.pending.borrow_mut().remove(&volume);
    state.cluster.watched.borrow_mut().remove(&volume);
    let sessions: Vec<_> = state.cluster.sessions.borrow().values().cloned().collect();
    // Skip disconnected nodes, which would use the full timeout and delay a reopen.
    let released = sessions.iter().filter(|session| session.is_connected()).map(|session| async {
        // Best effort: an unreleased lease expires on its own.
        let _ = ashlar_reactor::timeout(TAKEOVER_TIMEOUT, remote::release(session, volume, epoch)).await;
    });
    join_all(released).await;
}

#[cfg(test)]
mod tests {
    use ashlar_reactor::{Cores, CoresConfig};

    use super::*;

    #[test]
    fn takeover_during_shutdown_leaks_no_tasks() {
        let cores = Cores::start(&CoresConfig::unpinned(1)).expect("start cores");
        let begin = || async {
            let state = ClusterCoreState::default();
            *state.identity.borrow_mut() =
                Some(Identity { cluster: Uuid::nil(), node: Uuid::nil(), instance: Uuid::nil() });
            ashlar_reactor::spawn(async move {
                ashlar_reactor::stop_requested().await;
                state.shut_down();
                let to = CoreAddress { address: ([127, 0, 0, 1], 1).into(), core: 0 };
                let shard = (ReplicaId(Uuid::nil()), 0);
                let requests = std::iter::once((shard, ReplicaLocation::Remote(to)));
                let result = state.take_over_all((Uuid::nil(), 1), requests).await;
                assert!(matches!(result.get(&shard), Some(Err(PeerError::Detached))));
            });
        };
        cores.handle().run_on(CoreId(0), begin).wait().expect("run on core");
        cores.stop(Duration::from_secs(5)).expect("stop cores");
    }
}
