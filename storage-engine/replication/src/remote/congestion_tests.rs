//! Tests of a session on a full link (PROTOCOL R35).

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{Buffer as _, CoreId, Dial as _, Instance, Link as _, PrimaryEpoch, World};
use ashlar_sim::SimWorld;
use ashlar_sim::network::{Bandwidth, Network, SimDial, SimLink, Subnet};
use ashlar_store::lane::Origin;
use ashlar_store::{ExtentIndex, ShardIndex, Version};
use futures_util::future::{Either, select};

use super::calls::{PendingCall, Recipient};
use super::cross_core_tests::TestNode;
use super::fencing::{TakeoverLedger as _, TakeoverRecord};
use super::message::{
    Address, CallId, CallSequence, Change, Envelope, Hello, HelloResponse, PROTOCOL, Request, Response,
    UpdateHeader, Watermark, decode_header, to_bytes,
};
use super::server::Identity;
use super::session::Session;
use super::tests::{MemoryLedger, VOLUME, identity, simulate};
use crate::membership::ReplicaId;

const SECOND: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(4);

/// Eight of the largest messages.
const BYTES_PER_SECOND: u64 = 1 << 20;

fn takeover() -> Request {
    Request::TakeOver { volume: VOLUME, epoch: PrimaryEpoch(2), shards: Vec::new() }
}

/// Answers every request at once, except that takeovers hang.
async fn serve(link: SimLink, instance: Instance) -> Option<()> {
    let mut header = Vec::new();
    link.receive(&mut header).await.ok()?;
    link.send(&to_bytes(&HelloResponse::Accepted { instance }), None).await.ok()?;
    loop {
        link.receive(&mut header).await.ok()?;
        let Envelope { id, body } = decode_header::<Watermark, Request>(&header, |_| {}).ok()??;
        let message = match body {
            Request::TakeOver { .. } => continue,
            Request::Renew => {
                (Vec::new(), Some(Envelope { id, body: Response::Renewed { fenced: Vec::new() } }))
            }
            _ => (vec![id], None),
        };
        link.send(&to_bytes(&message), None).await.ok()?;
    }
}

struct Fixture {
    world: SimWorld,
    network: Network,
    session: Rc<Session<SimWorld, SimDial>>,
    /// The process that accepts further connections.
    instance: Rc<Cell<Instance>>,
}

impl Fixture {
    /// Queues a request with the largest payload.
    fn call(&self, request: Request) -> PendingCall<'_, SimWorld> {
        let mut payload = self.world.spare_buffer(32);
        payload.fill(0);
        self.session.call(Recipient::AnyInstance, request, Some(payload.freeze()))
    }

    /// Queues `seconds` worth of data.
    fn fill(&self, seconds: usize) -> Vec<PendingCall<'_, SimWorld>> {
        (0..8 * seconds).map(|_| self.call(Request::Ping)).collect()
    }

    /// Queues an update, whose contents the server ignores.
    fn write(&self, origin: Origin) -> PendingCall<'_, SimWorld> {
        let address = Address {
            volume: VOLUME,
            replica: ReplicaId(VOLUME.0),
            shard: ShardIndex(0),
            epoch: PrimaryEpoch(1),
        };
        let update = UpdateHeader {
            extent: ExtentIndex(0),
            delta: None,
            version: Version::ZERO,
            origin,
            change: Change::Free,
        };
        self.call(Request::Apply { address, update })
    }

    fn has_lease(&self) -> bool {
        self.session.has_lease(VOLUME, PrimaryEpoch(1), identity(2).instance, self.world.now())
    }

    fn is_data_in_transit(&self) -> bool {
        self.session.is_in_transit(TIMEOUT, |request| *request == Request::Ping)
    }
}

fn run(test: impl AsyncFnOnce(&Fixture) + 'static) {
    simulate(async |world: SimWorld| {
        let network = Network::new(world.simulation());
        network.set_bandwidth(0, Subnet::First, Some(Bandwidth::new(BYTES_PER_SECOND)));
        let listener = network.listen(1, &world);
        let instance = Rc::new(Cell::new(identity(2).instance));
        let accepting = Rc::clone(&instance);
        let spawner = world.clone();
        world.spawn(async move {
            loop {
                let link = listener.accept().await;
                let instance = accepting.get();
                spawner.spawn(async move {
                    serve(link, instance).await;
                });
            }
        });
        let session = Session::new(world.clone(), network.dialer(0, &world, 1), identity(1), CoreId::FIRST);
        session.add_peer();
        session.renew().await.expect("renew lease");
        test(&Fixture { world, network, session, instance }).await;
    });
}

#[test]
fn queued_requests_are_in_transit_and_keep_their_connection() {
    run(async |fixture| {
        let calls = fixture.fill(10);
        fixture.world.sleep(2 * TIMEOUT).await;
        assert!(fixture.is_data_in_transit());
        for call in calls {
            assert!(call.await.is_ok());
        }
        assert!(!fixture.session.take_activity().has_timed_out);
    });
}

#[test]
fn lease_stays_valid_behind_bulk_data() {
    run(async |fixture| {
        let _calls = fixture.fill(10);
        fixture.world.sleep(SECOND).await;
        for _ in 0..80 {
            assert!(fixture.has_lease());
            fixture.world.sleep(SECOND / 10).await;
        }
    });
}

#[test]
fn lease_connection_to_another_process_renews_nothing() {
    run(async |fixture| {
        fixture.instance.set(identity(3).instance);
        let _calls = fixture.fill(10);
        fixture.world.sleep(TIMEOUT).await;
        assert!(!fixture.has_lease());
    });
}

#[test]
fn light_volume_overtakes_a_backlog() {
    run(async |fixture| {
        let _calls = fixture.fill(10);
        fixture.world.sleep(SECOND).await;
        let started = fixture.world.now();
        fixture.session.release(VOLUME, PrimaryEpoch(1)).await;
        assert!(fixture.world.now().since(started) < SECOND);
    });
}

#[test]
fn copy_overtakes_the_host_writes_of_its_volume() {
    run(async |fixture| {
        let _calls = Vec::from_iter((0..80).map(|_| fixture.write(Origin::Shard)));
        fixture.world.sleep(SECOND).await;
        let started = fixture.world.now();
        assert!(fixture.write(Origin::Copy).await.is_ok());
        assert!(fixture.world.now().since(started) < 2 * SECOND);
    });
}

#[test]
fn request_that_hangs_on_a_congested_connection_times_out() {
    run(async |fixture| {
        let Fixture { world, session, .. } = fixture;
        let started = world.now();
        let _hung = session.call(Recipient::AnyInstance, takeover(), None);
        let load = async {
            loop {
                for call in fixture.fill(1) {
                    assert!(call.await.is_ok());
                }
            }
        };
        let timeout = pin!(session.takeover_timeout(VOLUME, TIMEOUT));
        select(timeout, select(pin!(load), pin!(world.sleep(3 * TIMEOUT)))).await;
        let waited = world.now().since(started);
        assert!((TIMEOUT..2 * TIMEOUT).contains(&waited), "{waited:?}");
    });
}

#[test]
fn requests_on_a_path_that_drops_large_packets_are_not_in_transit() {
    run(async |fixture| {
        let _calls = fixture.fill(10);
        fixture.world.sleep(2 * SECOND).await;
        fixture.network.set_payload_loss(0, 1, true);
        fixture.world.sleep(TIMEOUT + SECOND / 2).await;
        for _ in 0..10 {
            assert!(!fixture.is_data_in_transit());
            fixture.world.sleep(SECOND / 2).await;
        }
        assert!(fixture.session.take_activity().has_timed_out);
    });
}

#[test]
fn server_sends_a_receipt_while_no_request_completes() {
    simulate(async |world: SimWorld| {
        // Takeovers wait a second for the lease of this primary.
        let ledger = MemoryLedger::default();
        let previous = TakeoverRecord { epoch: PrimaryEpoch(1), node: identity(3).node };
        ledger.record(VOLUME, previous).await.expect("record takeover");
        let network = Network::new(world.simulation());
        let listener = network.listen(1, &world);
        let server = TestNode::start(&world, ledger, identity(2), 1).1.remove(0);
        world.spawn(async move { server.serve(listener.accept().await).await });
        let link = network.dialer(0, &world, 1).dial().await.expect("connect");
        let Identity { cluster, node, instance } = identity(1);
        let hello = Hello { protocol: PROTOCOL, cluster, node, instance, core: CoreId::FIRST };
        let mut header = Vec::new();
        link.send(&to_bytes(&hello), None).await.expect("send handshake");
        link.receive(&mut header).await.expect("receive handshake");
        for slot in 0..2 {
            let request = Envelope { id: CallId { sequence: CallSequence(0), slot }, body: takeover() };
            link.send(&to_bytes(&(Vec::<Watermark>::new(), Some(request))), None)
                .await
                .expect("send request");
            world.sleep(SECOND / 5).await;
        }
        let is_received = matches!(
            select(pin!(link.receive(&mut header)), pin!(world.sleep(SECOND / 5))).await,
            Either::Left((Ok(None), _))
        );
        assert!(is_received);
        assert_eq!(header, to_bytes(&(Vec::<CallId>::new(), None::<Envelope<Response>>)));
    });
}

#[test]
fn parts_of_a_message_count_as_progress_in_both_directions() {
    simulate(async |world: SimWorld| {
        let network = Network::new(world.simulation());
        // The largest message takes longer than the timeout of a connection.
        network.set_bandwidth(0, Subnet::First, Some(Bandwidth::new(40_000)));
        let listener = network.listen(1, &world);
        let server = TestNode::start(&world, MemoryLedger::default(), identity(2), 1).1.remove(0);
        let spawner = world.clone();
        world.spawn(async move {
            loop {
                let link = listener.accept().await;
                let server = Rc::clone(&server);
                spawner.spawn(async move { server.serve(link).await });
            }
        });
        let session = Session::new(world.clone(), network.dialer(0, &world, 1), identity(1), CoreId::FIRST);
        session.add_peer();
        session.renew().await.expect("renew lease");
        let mut payload = world.spare_buffer(32);
        payload.fill(0);
        let mut echo = pin!(session.call(Recipient::AnyInstance, Request::Echo, Some(payload.freeze())));
        while let Either::Right(_) = select(&mut echo, pin!(world.sleep(SECOND / 10))).await {
            assert!(session.silent_for() < SECOND);
        }
        assert!(!session.take_activity().has_timed_out);
    });
}
