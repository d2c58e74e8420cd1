//! Tests of forwarding and fencing on a node with several cores (PROTOCOL M4, M6).

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use ashlar_io::{CoreId, PrimaryEpoch, SegmentIndex, VolumeId, World};
use ashlar_sim::SimWorld;
use ashlar_sim::cores::CoreQueues;
use ashlar_sim::disk::{Device, DeviceSettings};
use ashlar_sim::fault_matrix::Zone;
use ashlar_store::format::{DeviceId, Layout};
use ashlar_store::lane::{Lane, LaneConfig, LaneLocation, SlabMap};
use ashlar_store::{Blocks, ExtentIndex, SegmentId, ShardId, ShardIndex, Version};
use futures_util::future::{Either, FutureExt as _, join_all, select};
use uuid::Uuid;

use super::message::Address;
use super::tests::{MemoryLedger, VOLUME, assert_holds, identity, simulate};
use super::{
    FencedPeer, Identity, LEASE, ReplicaServer, ServerNode, ShardLocation, TakeoverLedger, TakeoverRecord,
};
use crate::peer::Scope;
use crate::{LocalPeer, Peer, PeerError, ReplicaId};

const DEVICE: DeviceId = DeviceId(Uuid::from_u128(8));
const SHARD: ShardId =
    ShardId { segment: SegmentId { volume: VOLUME, index: SegmentIndex::FIRST }, index: ShardIndex(0) };
const LOCATION: ShardLocation =
    ShardLocation { replica: ReplicaId(Uuid::from_u128(9)), shard: ShardIndex(0), core: CoreId(2) };
const VERSION: Version = Version { epoch: PrimaryEpoch(1), sequence: 5 };

type Server = ReplicaServer<SimWorld, TestNode>;

#[derive(Clone)]
pub(super) struct TestNode {
    core: CoreId,
    ledger: MemoryLedger,
    records: Rc<Cell<u32>>,
    queues: Rc<CoreQueues>,
    servers: Rc<RefCell<Vec<Weak<Server>>>>,
}

impl TestNode {
    /// Starts one server per core.
    pub(super) fn start(
        world: &SimWorld,
        ledger: MemoryLedger,
        identity: Identity,
        cores: u16,
    ) -> (Self, Vec<Rc<Server>>) {
        let queues = CoreQueues::new(world.clone());
        let node = Self { core: CoreId(0), ledger, records: Rc::default(), queues, servers: Rc::default() };
        let servers = Vec::from_iter(
            CoreId::all(cores)
                .map(|core| Server::new(world.clone(), Self { core, ..node.clone() }, identity)),
        );
        node.servers.replace(servers.iter().map(Rc::downgrade).collect());
        (node, servers)
    }
}

impl TakeoverLedger for TestNode {
    fn last(&self, volume: VolumeId) -> Option<TakeoverRecord> {
        self.ledger.last(volume)
    }

    async fn record(&self, volume: VolumeId, takeover: TakeoverRecord) -> Result<(), PeerError> {
        self.records.update(|count| count + 1);
        self.ledger.record(volume, takeover).await
    }
}

impl ServerNode<SimWorld> for TestNode {
    fn core(&self) -> CoreId {
        self.core
    }

    fn core_count(&self) -> u16 {
        self.servers.borrow().len() as u16
    }

    fn call<T, F, Fut>(
        &self,
        core: CoreId,
        task: F,
    ) -> impl Future<Output = Option<T>> + Unpin + use<T, F, Fut> + 'static
    where
        T: Send + 'static,
        F: FnOnce(Rc<Server>) -> Fut + Send + 'static,
        Fut: Future<Output = T> + 'static,
    {
        let server = Weak::clone(&self.servers.borrow()[core.index()]);
        self.queues.call((self.core.0, core.0), async move { Some(task(server.upgrade()?).await) })
    }
}

/// A shard whose owner in epoch 1 is core 0 and whose lane is on core 2. Core 1 coordinates takeovers.
struct Fixture {
    node: TestNode,
    servers: Vec<Rc<Server>>,
    lane: Rc<LocalPeer<SimWorld>>,
    peer: FencedPeer<SimWorld, TestNode>,
}

async fn fixture(world: &SimWorld) -> Fixture {
    let layout = Layout::plan(1 << 18, 1).expect("plan layout");
    let device =
        Device::new(world.simulation(), "disk", DeviceSettings::volatile(1 << 18), Rc::new(|_| Zone::Data));
    ashlar_sim::tiny_layout::write_roots(&device, &layout, DEVICE);
    let disk = device.open(world).expect("open device");
    let slabs = Arc::new(SlabMap::read(world, &disk, DEVICE, &layout).await.expect("read slab headers"));
    let location = LaneLocation { device: DEVICE, layout, lane: 0 };
    let lane =
        Lane::open(world.clone(), disk, location, slabs, LaneConfig::default()).await.expect("open lane");
    let lane = Rc::new(LocalPeer::open(world.clone(), lane, SHARD).await.expect("open shard"));
    let (node, servers) = TestNode::start(world, MemoryLedger::default(), identity(1), 3);
    servers[2].register(LOCATION.replica, SHARD, Rc::clone(&lane));
    servers[0].take_over(VOLUME, PrimaryEpoch(1)).await.expect("take over");
    let peer =
        servers[0].open_routes(VOLUME, PrimaryEpoch(1), &[LOCATION]).await.remove(0).expect("open route");
    Fixture { node, servers, lane, peer }
}

async fn is_blocked(world: &SimWorld, future: impl Future) -> bool {
    matches!(select(pin!(future), pin!(world.sleep(Duration::from_secs(5)))).await, Either::Right(_))
}

#[test]
fn watermark_is_applied_before_the_next_call() {
    assert_holds(async |world: SimWorld| {
        let Fixture { node, lane, peer, servers: _servers } = fixture(&world).await;
        let calls = node.queues.calls();
        peer.set_committed(VERSION);
        peer.set_base(None).await.expect("set base");
        assert_eq!(node.queues.calls() - calls, 1);
        lane.report().await.expect("report").committed == VERSION
    });
}

#[test]
fn removed_replica_rejects_requests_on_every_core() {
    simulate(async |world: SimWorld| {
        let Fixture { lane, peer: cross_core, servers, .. } = fixture(&world).await;
        let same_core =
            servers[2].open_routes(VOLUME, PrimaryEpoch(1), &[LOCATION]).await.remove(0).expect("open route");
        for server in &servers {
            server.remove_replica(VOLUME, LOCATION.replica);
        }
        for peer in [cross_core, same_core] {
            peer.set_committed(VERSION);
            assert!(matches!(peer.set_base(Some(VERSION)).await, Err(PeerError::Stopped { .. })));
        }
        let report = lane.report().await.expect("report");
        assert_eq!(report.committed, Version::ZERO);
        assert_eq!(report.base, None);
    });
}

#[test]
fn cached_route_is_evicted_when_it_is_removed_or_replaced() {
    simulate(async |world: SimWorld| {
        let Fixture { lane, servers, .. } = fixture(&world).await;
        let epoch = PrimaryEpoch(1);
        let address = Address { volume: VOLUME, replica: LOCATION.replica, shard: LOCATION.shard, epoch };
        servers[2].open_routes(VOLUME, epoch, &[LOCATION]).await.remove(0).expect("open route");
        for core in [0, 2] {
            servers[core].peer(address).expect("find route");
        }
        let other_volume = Address { volume: VolumeId(Uuid::max()), ..address };
        assert!(servers[0].peer(other_volume).is_err());

        servers[2].remove_replica(VOLUME, LOCATION.replica);
        assert!(servers[2].peer(address).is_err());
        assert_eq!(Rc::strong_count(&lane), 1, "the server no longer keeps the lane open");

        servers[2].register(LOCATION.replica, SHARD, lane);
        servers[0].open_routes(VOLUME, epoch, &[LOCATION]).await.remove(0).expect("replace route");
        let peer = servers[0].peer(address).expect("find new route");
        peer.report().await.expect("report through the new route");
    });
}

#[test]
fn read_fails_if_its_replica_is_removed_before_it_completes() {
    simulate(async |world: SimWorld| {
        let Fixture { node, peer, servers, .. } = fixture(&world).await;
        node.queues.pause((0, 2));
        let mut read =
            pin!(peer.read_internal(Scope::Plain, ExtentIndex(0), Blocks::new(0, 1).expect("valid range")));
        assert!(is_blocked(&world, &mut read).await);
        // The lane's core still serves the request.
        servers[0].remove_replica(VOLUME, LOCATION.replica);
        node.queues.resume();
        assert!(matches!(read.await, Err(PeerError::Stopped { .. })));
    });
}

#[test]
fn watermark_of_an_idle_shard_reaches_the_lane() {
    simulate(async |world: SimWorld| {
        let Fixture { lane, peer, servers, .. } = fixture(&world).await;
        peer.set_committed(VERSION);
        world.sleep(Duration::from_secs(1)).await;
        assert_eq!(lane.report().await.expect("report").committed, VERSION);
        peer.set_committed(Version { sequence: 6, ..VERSION });
        servers[1].take_over(VOLUME, PrimaryEpoch(2)).await.expect("take over");
        assert_eq!(lane.report().await.expect("report").committed.sequence, 6);
    });
}

#[test]
fn report_through_a_new_peer_waits_for_abandoned_calls() {
    assert_holds(async |world: SimWorld| {
        let Fixture { servers, peer, .. } = fixture(&world).await;
        let new =
            servers[0].open_routes(VOLUME, PrimaryEpoch(1), &[LOCATION]).await.remove(0).expect("open route");
        assert_eq!(peer.set_base(Some(VERSION)).now_or_never(), None);
        new.report().await.expect("report").base.is_some()
    });
}

#[test]
fn takeover_waits_for_a_call_that_entered_on_another_core() {
    assert_holds(async |world: SimWorld| {
        let Fixture { node, servers, peer, lane } = fixture(&world).await;
        node.queues.pause((0, 2));
        assert_eq!(peer.set_base(Some(VERSION)).now_or_never(), None);
        if !is_blocked(&world, servers[1].take_over(VOLUME, PrimaryEpoch(2))).await {
            return false;
        }
        assert_eq!(peer.flush().await, Err(PeerError::Fenced { epoch: PrimaryEpoch(2) }));
        node.queues.resume();
        servers[1].take_over(VOLUME, PrimaryEpoch(2)).await.expect("take over");
        lane.report().await.expect("report").base.is_some()
    });
}

#[test]
fn takeover_waits_for_a_lease_that_another_core_granted() {
    assert_holds(async |world: SimWorld| {
        let (_, servers) = TestNode::start(&world, MemoryLedger::default(), identity(1), 3);
        // Outlast the lease that every core assumes after a start.
        world.sleep(2 * LEASE).await;
        let previous = identity(2).process();
        let granted = world.now();
        servers[0].take_over_for(previous, VOLUME, PrimaryEpoch(1)).await.expect("take over");
        servers[0].lease_holder(previous).grant_lease(granted);
        servers[2].take_over(VOLUME, PrimaryEpoch(2)).await.expect("take over");
        world.now().since(granted) >= LEASE
    });
}

#[test]
fn restart_during_a_takeover_does_not_cut_the_previous_lease_short() {
    simulate(async |world: SimWorld| {
        let ledger = MemoryLedger::default();
        let previous = identity(2).process();
        let (_, servers) = TestNode::start(&world, ledger.clone(), identity(1), 1);
        servers[0].take_over_for(previous, VOLUME, PrimaryEpoch(1)).await.expect("take over");
        let granted = world.now();
        servers[0].lease_holder(previous).grant_lease(granted);
        select(pin!(servers[0].take_over(VOLUME, PrimaryEpoch(2))), pin!(world.sleep(LEASE / 4))).await;
        let (_, restarted) = TestNode::start(&world, ledger, identity(1), 1);
        restarted[0].take_over(VOLUME, PrimaryEpoch(3)).await.expect("take over");
        assert!(world.now().since(granted) >= LEASE);
    });
}

#[test]
fn takeover_from_all_cores_is_performed_once() {
    simulate(async |world: SimWorld| {
        let (node, servers) = TestNode::start(&world, MemoryLedger::default(), identity(1), 32);
        let takeovers = servers.iter().map(|server| server.take_over(VOLUME, PrimaryEpoch(1)));
        let results = join_all(takeovers).await;
        assert!(results.iter().all(Result::is_ok));
        assert_eq!(node.records.get(), 1);
        assert_eq!(node.queues.calls(), 2 * 31);
    });
}

#[test]
fn delayed_call_neither_holds_a_failed_device_nor_reaches_it_after_reopening() {
    simulate(async |world: SimWorld| {
        let Fixture { node, servers, peer, lane } = fixture(&world).await;
        node.queues.pause((0, 2));
        let mut call = pin!(peer.set_base(Some(VERSION)));
        assert!(is_blocked(&world, &mut call).await && !peer.is_stopped());
        for server in &servers {
            server.remove_device(DEVICE);
        }
        assert!(peer.is_stopped() && Rc::strong_count(&lane) == 1);
        servers[2].register(LOCATION.replica, SHARD, lane);
        node.queues.resume();
        assert!(matches!(call.await, Err(PeerError::Stopped { .. })));
    });
}

#[test]
fn shard_is_found_despite_an_outdated_location_but_not_an_invalid_one() {
    simulate(async |world: SimWorld| {
        let Fixture { servers, .. } = fixture(&world).await;
        let peers = servers[0]
            .open_routes(
                VOLUME,
                PrimaryEpoch(1),
                &[1, 2, 3].map(CoreId).map(|core| ShardLocation { core, ..LOCATION }),
            )
            .await;
        assert_eq!(Vec::from_iter(peers.iter().map(Result::is_ok)), [true, true, false]);
    });
}
