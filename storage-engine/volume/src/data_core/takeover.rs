//! One core's steps in opening and closing a volume as primary (PROTOCOL R1, R6, R13).
//!
//! Each core handles the shards that it owns. The agent runs every step on all cores before it starts the next,
//! because each step needs the results of the whole volume:
//!
//! 1. [`DataCore::fence`] makes this node and the shards' replicas reject older epochs, and waits for the old primary's
//!    requests and leases. Until then, a replica could still change after it has reported its state. The agent counts
//!    a replica as reached only if all its shards were fenced, and removes the others from the in-sync sets.
//! 2. [`DataCore::open`] recovers the shards with the replicas that remain, which makes them identical.
//! 3. [`DataCore::admit_io`] opens the gate. It applies the in-sync sets again, because the agent may have recorded
//!    restarted replicas since step 2, which changes the membership epochs.
//!
//! For example, if core 1 fences shard 5 of a replica but core 2 times out on shard 6, the replica leaves its segment's
//! set, and core 1 drops it in step 2 although its own fence succeeded.
//!
//! Closing has two steps. [`DataCore::close`] drains host I/O, and [`DataCore::release_leases`] lets the next primary
//! start without waiting. A release applies to the whole node, so a core that was still serving reads could otherwise
//! return data that the next primary has overwritten (R13).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{CoreId, Instance, PrimaryEpoch, ReplicaId, SegmentIndex, VolumeId, World};
use ashlar_replication::remote::{self, Identity, NodePeer, RemotePeer, Session, ShardLocation};
use ashlar_replication::{OpenParameters, OpenSegment, PeerError, Volume};
use ashlar_store::ShardIndex;
use futures_util::future::join_all;
use tokio::sync::mpsc;

use super::first_writes::FirstWrites;
use super::io_gate::GateState;
use super::membership::{CoreMembership, InSyncSets, MembershipRequest};
use super::open_volume::{OpenVolume, Peer, TrackedPeers};
use super::platform::CoreAddress;
use super::route::ShardRoute;
use super::state::{CoreCalls, CoreError, DataCore, ShardPeers, Takeover};
use crate::core_allocator::ConnectionKey;
use crate::task::until;

/// Timeout for fencing a replica, after which it counts as unreachable. Longer than any lease (PROTOCOL R13).
const FENCE_TIMEOUT: Duration = Duration::from_millis(1_500);

/// How much longer a takeover waits for a node that still answers pings. Each step syncs that node's state directory,
/// perhaps after another sync. All steps together stay within a host's I/O timeout of 30 s.
pub const SLOW_PEER_GRACE: Duration = Duration::from_secs(4);

/// Replica ID and shard index.
pub(super) type ReplicaShard = (ReplicaId, ShardIndex);

/// A fenced shard replica and the instance ID of the process that serves it.
pub(super) type FenceResult<C> = Result<(Instance, Peer<C>), PeerError>;

/// Location of a shard replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReplicaLocation {
    /// On a core of this node.
    Local(CoreId),
    /// On a core of another node.
    Remote(CoreAddress),
}

/// A shard to take over.
#[derive(Debug, Clone)]
pub struct ShardPlan {
    pub segment: SegmentIndex,
    pub shard: ShardIndex,
    /// The in-sync replicas that were located.
    pub replicas: Vec<(ReplicaId, ReplicaLocation)>,
}

impl<C: CoreCalls> DataCore<C> {
    /// Fences shard replicas, with one concurrent request per node so that a dead node costs only one timeout.
    pub(super) async fn fence_replicas(
        &self,
        volume: VolumeId,
        epoch: PrimaryEpoch,
        shards: impl Iterator<Item = (ReplicaShard, ReplicaLocation)>,
    ) -> BTreeMap<ReplicaShard, FenceResult<C>> {
        let mut by_node = BTreeMap::<_, Vec<_>>::new();
        for ((replica, shard), location) in shards {
            let (node, core) = match location {
                ReplicaLocation::Local(core) => (None, core),
                ReplicaLocation::Remote(CoreAddress { address, core }) => (Some(address), core),
            };
            by_node.entry(node).or_default().push(ShardLocation { replica, shard, core });
        }
        let calls = by_node.into_iter().map(|(node, shards)| async move {
            let results = self.fence_at(volume, epoch, node, &shards).await;
            let results = results.unwrap_or_else(|error| shards.iter().map(|_| Err(error.clone())).collect());
            shards.into_iter().map(|location| (location.replica, location.shard)).zip(results)
        });
        join_all(calls).await.into_iter().flatten().collect()
    }

    async fn fence_at(
        &self,
        volume: VolumeId,
        epoch: PrimaryEpoch,
        remote: Option<SocketAddr>,
        shards: &[ShardLocation],
    ) -> Result<Vec<FenceResult<C>>, PeerError> {
        // There is no server after shutdown, so no session is created that would never be closed.
        let identity = self.identity().map_err(|_| PeerError::Detached)?;
        let server = self.server().map_err(|_| PeerError::Detached)?;
        let Some(to) = remote else {
            let peers = server.open_routes(volume, epoch, shards).await;
            return Ok(peers
                .into_iter()
                .map(|peer| Ok((identity.instance, NodePeer::Local(peer?))))
                .collect());
        };
        let core = shards.first().map_or(self.id, |shard| shard.core);
        let session = self.session(identity, CoreAddress { address: to, core });
        let call = RemotePeer::take_over(&session, volume, epoch, shards);
        let peers = until(self.fence_timeout(&session, volume), call).await.ok_or(PeerError::TimedOut)??;
        Ok(peers.into_iter().map(|peer| peer.map(|peer| (peer.instance(), NodePeer::Remote(peer)))).collect())
    }

    async fn fence_timeout(&self, session: &Session<C::World, C::Dialer>, volume: VolumeId) {
        session.takeover_timeout(volume, FENCE_TIMEOUT).await;
        until(self.world().sleep(SLOW_PEER_GRACE), session.until_silent()).await;
    }

    /// Fences the replicas of this core's shards. Returns the segment, replica and serving instance once for each shard
    /// replica that accepted the epoch.
    ///
    /// # Errors
    /// Fails if a newer primary exists or the epoch cannot be persisted.
    pub async fn fence(
        &self,
        volume: VolumeId,
        epoch: PrimaryEpoch,
        plans: Vec<ShardPlan>,
    ) -> Result<Vec<(SegmentIndex, ReplicaId, Instance)>, CoreError> {
        self.server()?.take_over(volume, epoch).await?;
        let requests = plans.iter().flat_map(|ShardPlan { shard, replicas, .. }| {
            replicas.iter().map(move |(replica, location)| ((*replica, *shard), *location))
        });
        let mut results = self.fence_replicas(volume, epoch, requests).await;
        let mut fenced = Vec::new();
        let mut shards = ShardPeers::<C>::new();
        for ShardPlan { segment, shard, replicas } in plans {
            let peers = shards.entry((segment, shard)).or_default();
            for (replica, _) in replicas {
                match results.remove(&(replica, shard)).unwrap_or(Err(PeerError::Detached)) {
                    Ok((instance, peer)) => {
                        peers.push((replica, Rc::new(peer)));
                        fenced.push((segment, replica, instance));
                    }
                    Err(error @ PeerError::Fenced { .. }) => return Err(error.into()),
                    Err(error) => {
                        tracing::debug!(%volume, %segment, %shard, %replica, %error, "failed to fence replica")
                    }
                }
            }
        }
        self.advance_takeover(volume, Takeover::Fenced(shards))?;
        Ok(fenced)
    }

    fn advance_takeover(&self, volume: VolumeId, next: Takeover<C>) -> Result<(), CoreError> {
        self.server()?;
        self.takeovers.borrow_mut().insert(volume, next);
        Ok(())
    }

    /// Fences a volume on another node, or on this one, without looking up any shard. Returns the instance that
    /// accepted the epoch.
    ///
    /// # Errors
    /// Fails if a newer primary exists or the node does not respond in time.
    pub async fn fence_node(
        &self,
        volume: VolumeId,
        epoch: PrimaryEpoch,
        remote: Option<SocketAddr>,
    ) -> Result<Instance, PeerError> {
        let identity = self.identity().map_err(|_| PeerError::Detached)?;
        let server = self.server().map_err(|_| PeerError::Detached)?;
        let Some(to) = remote else {
            return server.take_over(volume, epoch).await.map(|()| identity.instance);
        };
        let session = self.session(identity, CoreAddress { address: to, core: self.id });
        until(self.fence_timeout(&session, volume), remote::fence(&session, volume, epoch))
            .await
            .ok_or(PeerError::TimedOut)?
    }

    /// Returns this core's session with a node. A new one asks to be served by the core of `to` (PROTOCOL M4).
    pub(crate) fn session(&self, identity: Identity, to: CoreAddress) -> Rc<Session<C::World, C::Dialer>> {
        let key = ConnectionKey::new(identity.node, self.id, to.core);
        let new = || {
            self.session_added.notify_one();
            let session =
                self.platform.start_session(self.platform.dialer(to.address, key), identity, self.id);
            session.set_throttle(&self.network);
            session
        };
        Rc::clone(self.sessions.borrow_mut().entry(to.address).or_insert_with(new))
    }

    /// Returns the fenced replicas that are in `sets`, and drops the others.
    pub(super) fn take_fenced(
        &self,
        id: VolumeId,
        sets: &InSyncSets,
    ) -> (Vec<OpenSegment<Peer<C>>>, TrackedPeers<C>) {
        let fenced = match self.takeovers.borrow_mut().remove(&id) {
            Some(Takeover::Fenced(shards)) => shards,
            _ => ShardPeers::<C>::new(),
        };
        let mut segments = BTreeMap::new();
        let mut peers = TrackedPeers::<C>::new();
        for ((index, shard), mut replicas) in fenced {
            let Some(set) = sets.get(&index) else { continue };
            replicas.retain(|(replica, _)| set.contains(*replica));
            for (replica, peer) in &replicas {
                peers.entry((index, *replica)).or_default().push((shard, Rc::downgrade(peer)));
            }
            let new = || OpenSegment { index, set: set.clone(), shards: Vec::new() };
            segments.entry(index).or_insert_with(new).shards.push((shard, replicas));
        }
        (segments.into_values().collect(), peers)
    }

    /// Opens this core's shards with the fenced replicas that are in `sets`, which makes those replicas identical.
    /// Segments that are not in `sets` are unwritten, and the first write to one sends its index to `first_writes`.
    ///
    /// # Errors
    /// Fails if a shard has no usable replica.
    pub async fn open(
        &self,
        spec: OpenParameters,
        sets: &InSyncSets,
        requests: mpsc::Sender<MembershipRequest>,
        first_writes: mpsc::UnboundedSender<SegmentIndex>,
    ) -> Result<(), CoreError> {
        let OpenParameters { id, epoch, .. } = spec;
        let (segments, peers) = self.take_fenced(id, sets);
        let membership =
            Rc::new(CoreMembership { core: self.id, epoch, requests, instances: RefCell::default() });
        let world = self.world().clone();
        let first_writes = FirstWrites::new(sets, first_writes);
        let shards =
            Volume::open(world.clone(), Rc::clone(&self.resources), spec, &membership, segments).await?;
        let peers = RefCell::new(peers);
        let volume = OpenVolume {
            world,
            shards,
            membership,
            peers,
            resyncs: Default::default(),
            first_writes,
            is_probing: Default::default(),
            has_failed: Default::default(),
            last_error: RefCell::default(),
            closed: Default::default(),
        };
        self.advance_takeover(id, Takeover::Opened(Rc::new(volume)))
    }

    /// Applies the final in-sync sets and admits host I/O. `absent` are the members that the takeover has removed
    /// because it did not reach them, or they had restarted.
    ///
    /// # Errors
    /// Fails if a local device has failed since the fence, because detaching it did not see this volume.
    pub fn admit_io(
        &self,
        id: VolumeId,
        route: ShardRoute,
        sets: &InSyncSets,
        absent: Vec<ReplicaId>,
    ) -> Result<(), CoreError> {
        let takeover = self.takeovers.borrow_mut().remove(&id);
        let (Some(Takeover::Opened(volume)), Some(gate)) = (takeover, self.gate(id)) else {
            return Err(CoreError::NotRunning);
        };
        let mut has_failed = false;
        volume.for_each_local(|_, peer| has_failed |= peer.is_stopped());
        if has_failed {
            return Err(CoreError::DeviceFailed);
        }
        for (segment, set) in sets {
            volume.apply_set(*segment, set.clone());
        }
        volume.shards.set_absent_at_open(absent);
        volume.spawn(async |volume| volume.shards.keep_repairing_damage().await);
        if let Some(flag) = route.dirty_flag(self.id) {
            volume.shards.publish_dirty(flag.clone());
        }
        volume.shards.publish_allocation(route.allocation.clone());
        debug_assert!(route.flushes_all_owners(), "each owner of a shard has a dirty flag (R20)");
        gate.route.replace(route);
        let previous = gate.set_state(GateState::Open(volume));
        debug_assert!(previous.is_none(), "volume {id} is closed and drained before its next takeover (R6)");
        Ok(())
    }

    /// Abandons any takeover, redirects hosts to other paths and drains in-flight I/O.
    pub async fn close(&self, volume: VolumeId) {
        self.takeovers.borrow_mut().remove(&volume);
        let was_open = self.gate(volume).and_then(|gate| gate.set_state(GateState::Standby));
        if let Some(open) = was_open {
            open.drain().await;
        }
        if let Ok(server) = self.server() {
            server.drain(volume..=volume).await;
        }
    }

    /// Releases a volume's leases for the whole node, so that the next primary need not wait for them to expire.
    pub async fn release_leases(&self, volume: VolumeId, epoch: PrimaryEpoch) {
        let sessions: Vec<_> = self.sessions.borrow().values().cloned().collect();
        let releases = join_all(sessions.iter().map(|session| session.release(volume, epoch)));
        // Best effort: an unreleased lease expires on its own.
        until(self.world().sleep(FENCE_TIMEOUT), releases).await;
    }
}
