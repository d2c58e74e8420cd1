//! Per-core state: the lanes and volume shards owned by one data core.
//!
//! Lanes can be attached and detached while volumes are open. A task on the core owns the state, so that it is dropped
//! while the core's reactor is still running.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use ashlar_io::sync::Notify;
use ashlar_reactor::world::{AnyDevice, DiskCounts, ReactorWorld};
use ashlar_replication::peer::{Peer as _, PeerError};
use ashlar_replication::remote::NodePeer;
use ashlar_replication::scrub::Position;
use ashlar_replication::status::Counts;
use ashlar_replication::{InSyncSet, LocalPeer, OpenError as ShardOpenError, OpenSegment, ReplicaId, Volume};
use ashlar_store::lane::{
    Lane, LaneConfig, LaneCounters, LaneLocation, OpenError as LaneOpenError, SlabMap, Space,
};
use ashlar_store::{SegmentId, ShardId};
use futures_util::future::{Either, select};
use uuid::Uuid;

use super::cluster::{ClusterCoreState, CoreDialer};
use super::in_sync_set::{LocalMembership, VolumeMembership};
use super::io_gate::{IoGate, ShardRoute};
use super::resync;

/// This core's handle to one local or remote replica of a shard.
pub(super) type Peer = NodePeer<ReactorWorld, CoreDialer>;

/// The replication layer's view of the volume shards owned by one core.
pub(super) type ReplicatedVolume = Volume<ReactorWorld, Peer, VolumeMembership>;

/// Device ID and lane number.
pub(super) type LaneId = (Uuid, u32);

/// Peers of a segment's shards on this core, by shard and replica.
pub(super) type Peers = BTreeMap<(u32, ReplicaId), Rc<Peer>>;

/// The lanes and volumes of one data core.
#[derive(Default)]
pub(super) struct CoreState {
    lanes: RefCell<BTreeMap<LaneId, Lane<ReactorWorld>>>,
    volumes: RefCell<BTreeMap<Uuid, Rc<IoGate>>>,
    pub(super) cluster: ClusterCoreState,
}

/// A volume that is open on this core.
pub(super) struct CoreVolume {
    pub(super) volume: Rc<ReplicatedVolume>,
    /// Local replicas by segment, including those that are out of sync.
    peers: RefCell<BTreeMap<u32, Peers>>,
    /// Whether this is a cluster volume and not a standalone one.
    pub(super) is_clustered: bool,
    /// Counts device attaches and detaches. A change triggers a retry of failed resyncs.
    pub(super) device_changes: Rc<Cell<u64>>,
    pub(super) close_signal: Rc<CloseSignal>,
}

impl Drop for CoreVolume {
    /// Cancels the volume's background tasks, which could otherwise wait forever on an unresponsive replica.
    fn drop(&mut self) {
        self.close_signal.set();
    }
}

/// Cancellation signal for an open volume's background tasks.
#[derive(Default)]
pub(super) struct CloseSignal {
    is_set: Cell<bool>,
    changed: Notify,
}

impl CloseSignal {
    fn set(&self) {
        self.is_set.set(true);
        self.changed.notify_all();
    }

    async fn wait(&self) {
        while !self.is_set.get() {
            self.changed.notified().await;
        }
    }

    /// Runs `future`, or drops it and returns `None` if the volume closes first.
    pub(super) async fn run_until_closed<F: Future>(&self, future: F) -> Option<F::Output> {
        match select(pin!(future), pin!(self.wait())).await {
            Either::Left((output, _)) => Some(output),
            Either::Right(_) => None,
        }
    }
}

impl CoreVolume {
    /// Adds a shard replica that became available after the volume was opened.
    pub(super) fn add_peer(&self, segment: u32, key: (u32, ReplicaId), peer: Rc<Peer>) {
        self.peers.borrow_mut().entry(segment).or_default().insert(key, peer);
    }

    /// Removes the given shards of a replica.
    pub(super) fn remove_peers(&self, segment: u32, replica: ReplicaId, shards: &[u32]) {
        if let Some(peers) = self.peers.borrow_mut().get_mut(&segment) {
            peers.retain(|(shard, peer_replica), _| *peer_replica != replica || !shards.contains(shard));
        }
    }

    /// Counts the extents allocated to this core's shards, using the largest local replica of each.
    fn extents(&self) -> u64 {
        let peers = self.peers.borrow();
        let mut max_extents: BTreeMap<(u32, u32), u64> = BTreeMap::new();
        for (segment, ((shard, _), peer)) in peers
            .iter()
            .flat_map(|(segment, segment_peers)| segment_peers.iter().map(move |entry| (segment, entry)))
        {
            let count = peer.local().map_or(0, LocalPeer::extent_count);
            max_extents
                .entry((*segment, *shard))
                .and_modify(|max_extents| *max_extents = count.max(*max_extents))
                .or_insert(count);
        }
        max_extents.into_values().sum()
    }

    /// Returns the local replicas of this core's shards, by segment.
    pub(super) fn peers(&self) -> BTreeMap<u32, Peers> {
        self.peers.borrow().clone()
    }
}

/// Placement of the shards of a segment that one core owns.
#[derive(Debug, Clone)]
pub(super) struct SegmentPlan {
    pub(super) index: u32,
    pub(super) set: InSyncSet,
    /// Each shard's index, with the lane of each available replica.
    pub(super) shards: Vec<(u32, Vec<(ReplicaId, LaneId)>)>,
}

/// Interval for checking whether in-flight requests have drained.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Error opening a volume's shards on one core.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub(super) enum CoreError {
    /// A shard replica failed to open.
    #[error("replica {replica} of shard {shard}: {cause}")]
    Peer { shard: ShardId, replica: ReplicaId, cause: PeerError },
    /// A shard failed to open.
    #[error(transparent)]
    Shard(#[from] ShardOpenError),
    /// The core is stopping.
    #[error("the data core is stopping")]
    Stopping,
}

thread_local! {
    static CORE_STATE: RefCell<Weak<CoreState>> = const { RefCell::new(Weak::new()) };
}

/// Returns the current core's state, or `None` after shutdown.
pub(super) fn current() -> Option<Rc<CoreState>> {
    CORE_STATE.with_borrow(Weak::upgrade)
}

/// Initializes the current core's state and spawns the task that closes its lanes at shutdown.
pub(super) fn init() {
    let state = Rc::new(CoreState::default());
    CORE_STATE.set(Rc::downgrade(&state));
    ashlar_reactor::spawn(async move {
        ashlar_reactor::stop_requested().await;
        state.volumes.take().into_values().for_each(|gate| gate.close());
        state.cluster.shut_down();
        let lanes = state.lanes.take();
        for (id, lane) in lanes {
            close(id, lane).await;
        }
    });
}

async fn close((device, number): LaneId, lane: Lane<ReactorWorld>) {
    if let Err(error) = lane.close().await {
        tracing::warn!(%device, lane = number, %error, "failed to close lane cleanly");
    }
}

/// Opens a lane on this core. Returns the shards that it holds.
pub(super) async fn open_lane(
    device: AnyDevice,
    site: LaneLocation,
    slabs: Arc<SlabMap>,
    config: LaneConfig,
) -> Result<Vec<ShardId>, LaneOpenError> {
    let disk = device.open().map_err(|error| {
        LaneOpenError::Disk(ashlar_io::DiskError {
            operation: ashlar_io::DiskOperation::Read,
            block: 0,
            cause: error.to_string(),
        })
    })?;
    let lane = Lane::open(ReactorWorld, disk, site, slabs, config).await?;
    let shards = lane.shards().into_values().collect();
    let id = (site.device.0, site.lane);
    if ashlar_reactor::is_stopping() {
        // The shutdown task may already have taken the lanes, so close this one here.
        close(id, lane).await;
    } else if let Some(state) = current() {
        state.lanes.borrow_mut().insert(id, lane);
    }
    Ok(shards)
}

/// Opens this core's shards of a standalone volume in a new primary epoch. I/O from earlier epochs must have drained.
pub(super) async fn open_volume(
    id: Uuid,
    route: ShardRoute,
    epoch: u32,
    membership: LocalMembership,
    plan: Vec<SegmentPlan>,
) -> Result<(), CoreError> {
    let state = current().ok_or(CoreError::Stopping)?;
    state.gate(id, route.clone());
    let mut open = Vec::new();
    let mut peers: BTreeMap<u32, Peers> = BTreeMap::new();
    for SegmentPlan { index, set, shards } in plan {
        let mut shard_peers = Vec::new();
        for (shard, replicas) in shards {
            let id = ShardId { segment: SegmentId { volume: id, index }, index: shard };
            let mut replica_peers = Vec::new();
            for (replica, lane) in replicas {
                let Some(peer) = state.open_peer(id, replica, lane).await? else { continue };
                peers.entry(index).or_default().insert((shard, replica), Rc::clone(&peer));
                replica_peers.push((replica, peer));
            }
            shard_peers.push((shard, replica_peers));
        }
        open.push(OpenSegment { index, set, shards: shard_peers });
    }
    let limits = ashlar_replication::Limits::default();
    let membership = Rc::new(VolumeMembership::Node(membership));
    let volume = Volume::open(ReactorWorld, (id, route.layout), (epoch, limits), &membership, open).await?;
    state.open_gate((id, route), volume, peers, false);
    Ok(())
}

impl CoreState {
    /// Returns this core's lanes on a device.
    fn lanes_of(&self, device: Uuid) -> Vec<Lane<ReactorWorld>> {
        let lanes = self.lanes.borrow();
        lanes.range((device, 0)..=(device, u32::MAX)).map(|(_, lane)| lane.clone()).collect()
    }

    /// Returns a lane if it is open on this core.
    pub(super) fn lane(&self, lane: LaneId) -> Option<Lane<ReactorWorld>> {
        self.lanes.borrow().get(&lane).cloned()
    }

    /// Starts a newly opened volume's background task and admits I/O.
    pub(super) fn open_gate(
        &self,
        (id, route): (Uuid, ShardRoute),
        volume: ReplicatedVolume,
        peers: BTreeMap<u32, Peers>,
        is_clustered: bool,
    ) {
        let (volume, peers) = (Rc::new(volume), RefCell::new(peers));
        let (device_changes, close_signal) = Default::default();
        let opened = Rc::new(CoreVolume { volume, peers, is_clustered, device_changes, close_signal });
        ashlar_reactor::spawn(resync::run(Rc::downgrade(&opened), Rc::clone(&opened.close_signal)));
        self.gate(id, route).open(opened);
    }

    /// Returns a volume's gate, creating it or updating its route.
    pub(super) fn gate(&self, id: Uuid, route: ShardRoute) -> Rc<IoGate> {
        let mut volumes = self.volumes.borrow_mut();
        match volumes.get(&id) {
            Some(gate) => {
                gate.set_route(route);
                Rc::clone(gate)
            }
            None => Rc::clone(volumes.entry(id).or_insert_with(|| Rc::new(IoGate::new(route)))),
        }
    }

    /// Opens a shard replica on one of this core's lanes. Returns `None` if the lane is missing or stopped.
    async fn open_peer(
        &self,
        shard: ShardId,
        replica: ReplicaId,
        lane: LaneId,
    ) -> Result<Option<Rc<Peer>>, CoreError> {
        let Some(lane) = self.lane(lane).filter(|lane| lane.stopped().is_none()) else { return Ok(None) };
        let peer = LocalPeer::open(ReactorWorld, lane, shard).await;
        peer.map(|peer| Some(Rc::new(Peer::Standalone(peer)))).map_err(|cause| CoreError::Peer {
            shard,
            replica,
            cause,
        })
    }
}

/// Opens the shard replicas in `plan` that are not open yet.
pub(super) async fn add_peers(id: Uuid, plan: Vec<SegmentPlan>) -> Result<(), CoreError> {
    let state = current().ok_or(CoreError::Stopping)?;
    let Some(opened) = volume(id) else { return Ok(()) };
    for SegmentPlan { index, shards, .. } in plan {
        for (shard, replicas) in shards {
            let id = ShardId { segment: SegmentId { volume: id, index }, index: shard };
            for (replica, lane) in replicas {
                let has = |peers: &Peers| peers.contains_key(&(shard, replica));
                if opened.peers.borrow().get(&index).is_some_and(has) {
                    continue;
                }
                if let Some(peer) = state.open_peer(id, replica, lane).await? {
                    opened.peers.borrow_mut().entry(index).or_default().insert((shard, replica), peer);
                }
            }
        }
    }
    opened.device_changes.set(opened.device_changes.get() + 1);
    Ok(())
}

/// Timeout of a device health probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

/// The probe timeout is split into this many waits. A process stall or system suspend then uses up only one of them and
/// does not fail a healthy device.
const PROBE_STEPS: u32 = 4;

/// Probes a device through this core's lanes. Returns the reason if it has failed.
pub(super) async fn probe(device: Uuid) -> Option<String> {
    let state = current()?;
    let lanes = state.lanes_of(device);
    if let Some(stopped) = lanes.iter().find_map(Lane::stopped) {
        return Some(stopped.to_string());
    }
    let mut probe = std::pin::pin!(lanes.first()?.probe());
    for _ in 0..PROBE_STEPS {
        if let Ok(result) = ashlar_reactor::timeout(PROBE_TIMEOUT / PROBE_STEPS, &mut probe).await {
            return result.err().map(|error| error.to_string());
        }
    }
    Some(format!("device did not respond within {} s", PROBE_TIMEOUT.as_secs()))
}

/// Stops this core's lanes on a failed device, failing their pending operations.
pub(super) async fn stop_lanes(device: Uuid, reason: String) {
    if let Some(state) = current() {
        state.lanes_of(device).iter().for_each(|lane| lane.stop(&reason));
    }
}

/// Returns whether the replica is stored on `device`.
fn is_on_device(peer: &Peer, device: Uuid) -> bool {
    peer.local().is_some_and(|peer| peer.lane().device().0 == device)
}

/// Returns whether the replica is local and its lane is running.
pub(super) fn is_healthy(peer: &Peer) -> bool {
    peer.local().is_some_and(|peer| peer.lane().stopped().is_none())
}

/// Waits until a local replica's lane fails. Returns immediately for a remote replica, whose in-flight I/O is drained
/// by the next takeover (PROTOCOL R6).
async fn wait_for_failure(peer: &Peer) {
    if let Some(local) = peer.local() {
        local.lane().failure().await;
    }
}

/// Shard indexes on a device, by volume, segment and replica.
type DeviceReplicas = BTreeMap<(Uuid, u32, ReplicaId), Vec<u32>>;

fn replicas_on_device(state: &CoreState, device: Uuid) -> DeviceReplicas {
    let mut replicas = DeviceReplicas::new();
    for (id, gate) in state.volumes.borrow().iter() {
        let Some(opened) = gate.current() else { continue };
        for (segment, peers) in opened.peers.borrow().iter() {
            let on_device = peers.iter().filter(|(_, peer)| is_on_device(peer, device));
            for ((shard, replica), _) in on_device {
                replicas.entry((*id, *segment, *replica)).or_default().push(*shard);
            }
        }
    }
    replicas
}

/// Drops this core's references to a device and removes its replicas from their in-sync sets. Returns the volumes that
/// must be suspended because it held their last in-sync replica.
pub(super) async fn detach_device(device: Uuid, reason: String) -> BTreeSet<Uuid> {
    let Some(state) = current() else { return BTreeSet::new() };
    let lanes: Vec<_> = {
        let mut lanes = state.lanes.borrow_mut();
        lanes.extract_if(.., |(lane_device, _), _| *lane_device == device).map(|(_, lane)| lane).collect()
    };
    // Fail all further operations, even if the device is hung.
    lanes.iter().for_each(|lane| lane.stop(&reason));
    state.cluster.detach_device(device);
    let mut to_suspend = BTreeSet::new();
    for ((id, segment, replica), shards) in replicas_on_device(&state, device) {
        let Some(opened) = volume(id) else { continue };
        if opened.volume.detach(segment, replica, &shards, &reason).await.is_err() {
            to_suspend.insert(id);
            continue;
        }
        opened.remove_peers(segment, replica, &shards);
        opened.device_changes.set(opened.device_changes.get() + 1);
    }
    to_suspend
}

/// Frees a volume's shards, or those of one segment, in this core's lanes on a device.
pub(super) async fn free(device: Uuid, volume: Uuid, segment: Option<u32>) -> Result<(), PeerError> {
    let Some(state) = current() else { return Ok(()) };
    let should_free = |shard: &ShardId| {
        shard.segment.volume == volume && segment.is_none_or(|index| shard.segment.index == index)
    };
    for lane in state.lanes_of(device) {
        for shard in lane.shards().into_values().filter(should_free) {
            LocalPeer::open(ReactorWorld, lane.clone(), shard).await?.delete().await?;
        }
    }
    Ok(())
}

/// Holds new requests for a volume and waits until no I/O is in flight on healthy lanes.
pub(super) async fn suspend(id: Uuid) {
    let Some(opened) = gate(id).and_then(|gate| gate.suspend()) else { return };
    // Background tasks are canceled immediately. In-flight requests either complete or fail with their device.
    opened.close_signal.set();
    while Rc::strong_count(&opened) > 1 || Rc::strong_count(&opened.volume) > 1 {
        ashlar_reactor::sleep(DRAIN_POLL_INTERVAL).await;
    }
    opened.volume.drained(async |peer| wait_for_failure(peer).await).await;
}

/// Removes the gate of a volume that is suspended and no longer exported.
pub(super) fn close_volume(id: Uuid) {
    let gate = current().and_then(|state| state.volumes.borrow_mut().remove(&id));
    if let Some(gate) = gate {
        gate.close();
    }
}

/// Returns a volume's gate on this core.
pub(super) fn gate(id: Uuid) -> Option<Rc<IoGate>> {
    current()?.volumes.borrow().get(&id).cloned()
}

/// Returns a volume if it is currently open on this core.
pub(super) fn volume(id: Uuid) -> Option<Rc<CoreVolume>> {
    gate(id)?.current()
}

/// Applies a committed in-sync set to an open volume.
pub(super) fn apply_in_sync_set(segment: SegmentId, set: InSyncSet) {
    if let Some(opened) = volume(segment.volume) {
        opened.volume.apply_set(segment.index, set);
    }
}

/// Scrubs this core's shards of a volume, starting at `from`. Returns false if the volume closes before the pass
/// completes.
pub(super) async fn scrub(id: Uuid, from: Position, bytes_per_s: u64) -> bool {
    let handles = volume(id).map(|opened| (Rc::clone(&opened.volume), Rc::clone(&opened.close_signal)));
    let Some((volume, close_signal)) = handles else { return false };
    close_signal.run_until_closed(volume.scrub(from, bytes_per_s)).await.is_some()
}

/// Returns the position of this core's running scrub of a volume, if any.
pub(super) fn scrub_position(id: Uuid) -> Option<Position> {
    volume(id)?.volume.status().scrub.position
}

/// Returns the volumes that are open on this core.
pub(super) fn open_volumes() -> Vec<Uuid> {
    let Some(state) = current() else { return Vec::new() };
    let volumes = state.volumes.borrow();
    volumes.iter().filter(|(_, gate)| gate.current().is_some()).map(|(id, _)| *id).collect()
}

/// Returns the volumes on this core that are suspended or have been fenced by a newer primary.
pub(super) fn suspended_volumes() -> Vec<Uuid> {
    let Some(state) = current() else { return Vec::new() };
    let volumes = state.volumes.borrow();
    let is_inactive = |gate: &IoGate| {
        gate.is_suspended() || gate.current().is_some_and(|opened| opened.volume.is_demoted())
    };
    volumes.iter().filter(|(_, gate)| is_inactive(gate)).map(|(id, _)| *id).collect()
}

/// Status of a volume's shards on one core.
#[derive(Debug, Clone)]
pub(super) struct CoreVolumeStatus {
    pub(super) status: ashlar_replication::status::VolumeStatus,
    /// Extents allocated per replica, counting only shards stored on this node.
    pub(super) extents: u64,
}

/// Number of volumes to inspect before yielding to host I/O.
const VOLUMES_PER_YIELD: usize = 16;

/// Applies `inspect` to every volume that is open on this core.
async fn map_volumes<T>(inspect: impl Fn(&CoreVolume) -> T) -> BTreeMap<Uuid, T> {
    let gates = current().map(|state| state.volumes.borrow().clone()).unwrap_or_default();
    let mut results = BTreeMap::new();
    for (index, (id, gate)) in gates.into_iter().enumerate() {
        if index % VOLUMES_PER_YIELD == VOLUMES_PER_YIELD - 1 {
            ashlar_reactor::next_iteration().await;
        }
        results.extend(gate.current().map(|opened| (id, inspect(&opened))));
    }
    results
}

/// Returns the status of every volume that is open on this core.
pub(super) async fn statuses() -> BTreeMap<Uuid, CoreVolumeStatus> {
    map_volumes(|opened| CoreVolumeStatus { status: opened.volume.status(), extents: opened.extents() }).await
}

/// Returns each volume's block counters on this core since it was opened.
pub(super) async fn counts() -> BTreeMap<Uuid, Counts> {
    map_volumes(|opened| opened.volume.counts()).await
}

/// Space usage and counters of a lane.
#[derive(Debug, Clone)]
pub(super) struct LaneStatus {
    pub(super) lane: LaneId,
    pub(super) space: Space,
    pub(super) counters: LaneCounters,
    pub(super) operations: Vec<DiskCounts>,
    pub(super) stopped: Option<String>,
}

/// Returns the status of this core's lanes.
pub(super) fn lanes() -> Vec<LaneStatus> {
    let Some(state) = current() else { return Vec::new() };
    let lanes = state.lanes.borrow();
    let status = |(&id, lane): (&LaneId, &Lane<ReactorWorld>)| LaneStatus {
        lane: id,
        space: lane.space(),
        counters: lane.counters(),
        operations: lane.disk().counts(),
        stopped: lane.stopped().map(|error| error.to_string()),
    };
    lanes.iter().map(status).collect()
}

#[cfg(test)]
mod tests {
    use ashlar_reactor::{CoreId, Cores, CoresConfig};
    use ashlar_replication::{Layout, Limits};

    use super::*;
    use crate::config::Name;
    use crate::state::{MetadataStore, State, StateDirectory};
    use crate::volumes::device_discovery::{DiscoveryContext, create_in_memory};

    #[test]
    fn core_shutdown_cancels_volume_tasks() {
        let directory = tempfile::tempdir().expect("create temp directory");
        let locked = StateDirectory::lock(directory.path()).expect("lock directory");
        let metadata =
            MetadataStore::start(locked, || State::new(Uuid::nil())).expect("start metadata store");
        let cores = Cores::start(&CoresConfig::unpinned(1)).expect("start cores");
        let membership = LocalMembership::new(metadata, cores.handle());
        let open = move || async move {
            init();
            let layout = Layout::new(1 << 30, 1 << 30, 1).expect("one segment");
            let (id, options) = (Uuid::nil(), (1, Limits::default()));
            let membership = Rc::new(VolumeMembership::Node(membership));
            let opened = Volume::open(ReactorWorld, (id, layout), options, &membership, Vec::new()).await;
            let route = ShardRoute { layout, shard_cores: Arc::from([]) };
            let state = current().expect("core state is initialized");
            state.open_gate((id, route), opened.expect("open volume"), BTreeMap::new(), true);
            let close_signal = Rc::clone(&volume(id).expect("volume is open").close_signal);
            ashlar_reactor::spawn(async move {
                close_signal.run_until_closed(std::future::pending::<()>()).await;
            });
        };
        cores.handle().run_on(CoreId(0), open).wait().expect("run on core");
        cores.stop(Duration::from_secs(5)).expect("stop cores");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn lane_opened_during_shutdown_is_closed() {
        let cores = Cores::start(&CoresConfig::unpinned(1)).expect("start cores");
        let pool = Name::parse("main").expect("parse name");
        let device = create_in_memory(&cores.handle(), 1 << 30, &pool, &DiscoveryContext::default())
            .await
            .expect("create memory device");
        let open = move || async move {
            init();
            let (id, layout) = (device.superblock.device, device.superblock.layout);
            let disk = device.device.open().expect("open device");
            let slabs = SlabMap::read(&ReactorWorld, &disk, id, &layout).await.expect("read slab map");
            ashlar_reactor::spawn(async move {
                ashlar_reactor::stop_requested().await;
                let site = LaneLocation { device: id, layout, lane: 0 };
                let opened = open_lane(device.device, site, Arc::new(slabs), LaneConfig::default()).await;
                assert!(opened.is_ok_and(|shards| shards.is_empty()));
            });
        };
        cores.handle().run_on(CoreId(0), open).await.expect("run on core");
        cores.stop(Duration::from_secs(5)).expect("stop cores");
    }
}
