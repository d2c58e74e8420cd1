//! Tests of the messages that a session sends, and of each end of a connection against a scripted other end.

use std::cell::Cell;
use std::future::{pending, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{CoreId, Dial, Instance, Link, LinkError, NodeId, PrimaryEpoch, World};
use ashlar_sim::SimWorld;
use ashlar_sim::network::{Listener, Network, SimDial, SimLink};
use ashlar_store::lane::Origin;
use ashlar_store::{ExtentIndex, ShardIndex, Version};
use futures_util::future::{Either, FutureExt as _, join, select};
use uuid::Uuid;

use super::calls::Recipient;
use super::codec::decode_exact;
use super::connection::REQUESTS_MAX;
use super::cross_core_tests::TestNode;
use super::fencing::LEASE;
use super::message::{
    CallId, CallSequence, Envelope, Hello, HelloResponse, PROTOCOL, Request, Response, ShardKey, Watermark,
    WriteCache, decode_header, encode_header, to_bytes,
};
use super::session::WATERMARK_DELAY;
use super::tests::{MemoryLedger, VOLUME, identity, simulate};
use super::{RemotePeer, Session};
use crate::membership::ReplicaId;
use crate::peer::{DataOf, Peer, PeerError, Update, UpdateKind};

const INSTANCE: Instance = Instance(Uuid::from_u128(2));

fn version(sequence: u64) -> Version {
    Version { epoch: PrimaryEpoch(1), sequence }
}

/// The server's end of a connection.
struct ScriptedServer(SimLink);

impl ScriptedServer {
    async fn accept(listener: &Listener, instance: Instance) -> Self {
        let link = listener.accept().await;
        link.receive(&mut Vec::new()).await.expect("receive handshake");
        link.send(&to_bytes(&HelloResponse::Accepted { instance }), None).await.expect("accept session");
        Self(link)
    }

    /// Returns the next message's watermarks, as shard and sequence number, and the ID of its request.
    async fn receive(&self) -> (Vec<(u32, u64)>, Option<CallId>) {
        let mut header = Vec::new();
        let mut watermarks = Vec::new();
        self.0.receive(&mut header).await.expect("receive message");
        let request = decode_header::<Watermark, Request>(&header, |mark| {
            watermarks.push((mark.address.shard.0, mark.version.sequence))
        });
        (watermarks, request.expect("decode message").map(|request| request.id))
    }

    async fn send(&self, id: Option<CallId>, body: Response) {
        let id = id.expect("message contains a request");
        let message = match body {
            Response::Done => (vec![id], None),
            body => (Vec::new(), Some(Envelope { id, body })),
        };
        self.0.send(&to_bytes(&message), None).await.expect("send response");
    }

    /// Responds to the next message, which must contain a request, and returns its watermarks.
    async fn respond(&self, body: Response) -> Vec<(u32, u64)> {
        let (watermarks, id) = self.receive().await;
        self.send(id, body).await;
        watermarks
    }
}

struct Fixture {
    world: SimWorld,
    listener: Listener,
    server: ScriptedServer,
    session: Rc<Session<SimWorld, SimDial>>,
    /// Shards 0 and 1.
    peers: Vec<RemotePeer<SimWorld, SimDial>>,
}

fn run(test: impl AsyncFnOnce(&Fixture) + 'static) {
    simulate(async |world: SimWorld| {
        let network = Network::new(world.simulation());
        let listener = network.listen(1, &world);
        let session = Session::new(world.clone(), network.dialer(0, &world, 1), identity(1), CoreId::FIRST);
        let server = ScriptedServer::accept(&listener, INSTANCE).await;
        let shards = [0, 1].map(|shard| super::ShardLocation {
            replica: ReplicaId(VOLUME.0),
            shard: ShardIndex(shard),
            core: CoreId(0),
        });
        let found = Response::TakenOver { instance: INSTANCE, shards: vec![Some(WriteCache::Durable); 2] };
        let (peers, _) =
            join(RemotePeer::take_over(&session, VOLUME, PrimaryEpoch(1), &shards), server.respond(found))
                .await;
        let peers = peers.expect("take over").into_iter().flatten().collect();
        test(&Fixture { world, listener, server, session, peers }).await;
    });
}

fn update(sequence: u64) -> Update<DataOf<SimWorld>> {
    Update {
        extent: ExtentIndex(0),
        delta: None,
        version: version(sequence),
        origin: Origin::Shard,
        kind: UpdateKind::Empty,
    }
}

/// Otherwise a primary would wait forever for a last in-sync replica that needs a takeover.
#[test]
fn refused_session_fails_for_good_once_the_restart_is_known() {
    simulate(async |world: SimWorld| {
        let network = Network::new(world.simulation());
        let listener = network.listen(1, &world);
        let session = Session::new(world.clone(), network.dialer(0, &world, 1), identity(1), CoreId::FIRST);
        let server = ScriptedServer::accept(&listener, INSTANCE).await;
        // The address goes to a machine on which nothing listens.
        network.set_address(1, 9);
        network.set_address(2, 1);
        world.sleep(WATERMARK_DELAY).await;
        server.0.close();
        poll_fn(|context| session.poll_refusal(context)).await;
        assert!(session.is_refused());
        session.close_after_restart();
        assert!(!session.is_refused());
        let result = session.call(Recipient::Instance(INSTANCE), Request::Renew, None).await;
        assert!(matches!(result, Err(PeerError::Stopped { .. })));
    });
}

#[test]
fn session_without_peers_replaces_a_silent_connection() {
    simulate(async |world: SimWorld| {
        let network = Network::new(world.simulation());
        let listener = network.listen(1, &world);
        let session = Session::new(world.clone(), network.dialer(0, &world, 1), identity(1), CoreId::FIRST);
        let _silent = ScriptedServer::accept(&listener, INSTANCE).await;
        let call = session.call(Recipient::AnyInstance, Request::Ping, None);
        let reconnect = pin!(ScriptedServer::accept(&listener, INSTANCE));
        let Either::Left((server, _)) = select(reconnect, pin!(world.sleep(5 * LEASE))).await else {
            panic!("the session kept its silent connection");
        };
        let (result, _) = join(call, server.respond(Response::Done)).await;
        assert!(matches!(result, Ok((Response::Done, None))));
    });
}

/// Switches to the address of machine 2 after one lease.
struct MovingDial {
    world: SimWorld,
    network: Network,
    has_moved: Cell<bool>,
}

impl Dial for MovingDial {
    type Buffer = <SimDial as Dial>::Buffer;
    type Link = SimLink;

    async fn dial(&self) -> Result<SimLink, LinkError> {
        let address = if self.has_moved.get() { 2 } else { 1 };
        self.network.dialer(0, &self.world, address).dial().await
    }

    async fn rerouted(&self) {
        if self.has_moved.get() {
            pending::<()>().await;
        }
        self.world.sleep(LEASE).await;
        self.has_moved.set(true);
    }
}

#[test]
fn new_address_ends_a_stuck_attempt_and_gets_time_for_its_handshake() {
    simulate(async |world: SimWorld| {
        let network = Network::new(world.simulation());
        let listener = network.listen(2, &world);
        network.partition(0, 1);
        let dial = MovingDial { world: world.clone(), network: network.clone(), has_moved: Cell::new(false) };
        let session = Session::new(world.clone(), dial, identity(1), CoreId::FIRST);
        let _link = listener.accept().await;
        world.sleep(LEASE).await;
        assert_eq!(session.silent_for(), Duration::ZERO);
        world.sleep(2 * LEASE).await;
        assert!(session.silent_for() > LEASE, "a handshake that never ends is a failure");
        session.close();
    });
}

#[test]
fn each_write_at_depth_one_sends_one_message() {
    run(async |Fixture { world, server, peers, .. }| {
        for sequence in 1..=20 {
            peers[0].set_committed(version(sequence));
            world.sleep(WATERMARK_DELAY / 10).await;
            let results = join(peers[0].apply(&update(sequence + 1)), server.respond(Response::Done)).await;
            assert_eq!(results, (Ok(()), vec![(0, sequence)]));
        }
    });
}

#[test]
fn next_request_carries_the_newest_watermark_of_every_shard_once() {
    run(async |Fixture { server, peers, .. }| {
        for (shard, sequence) in [(0, 1), (1, 5), (0, 2)] {
            peers[shard].set_committed(version(sequence));
        }
        for expected in [vec![(0, 2), (1, 5)], vec![]] {
            assert_eq!(join(peers[1].flush(), server.respond(Response::Done)).await, (Ok(()), expected));
        }
    });
}

#[test]
fn idle_session_sends_watermarks_on_their_own() {
    run(async |Fixture { server, peers, .. }| {
        for sequence in 1..=2 {
            peers[0].set_committed(version(sequence));
            assert_eq!(server.receive().await, (vec![(0, sequence)], None));
        }
    });
}

#[test]
fn resent_set_base_carries_the_watermark_that_was_lost() {
    run(async |Fixture { listener, server, peers, .. }| {
        peers[0].set_committed(version(7));
        let serving = async {
            server.receive().await;
            server.0.close();
            ScriptedServer::accept(listener, INSTANCE).await.respond(Response::Done).await
        };
        assert_eq!(join(peers[0].set_base(None), serving).await, (Ok(()), vec![(0, 7)]));
    });
}

#[test]
fn restarted_node_receives_no_watermarks_of_earlier_peers() {
    run(async |Fixture { listener, server, session, peers, .. }| {
        server.0.close();
        peers[0].set_committed(version(1));
        let restarted = ScriptedServer::accept(listener, Instance(Uuid::max())).await;
        for _ in 0..2 {
            let call = session.call(Recipient::AnyInstance, Request::Renew, None);
            assert_eq!(join(call, restarted.respond(Response::Done)).await.1, []);
            peers[0].set_committed(version(2));
        }
    });
}

#[test]
fn requests_are_resent_in_their_original_order() {
    run(async |Fixture { listener, server, session, .. }| {
        let call = || session.call(Recipient::AnyInstance, Request::Renew, None);
        let canceled = call();
        let first = call();
        drop(canceled);
        let second = call();
        assert!(second.id.slot < first.id.slot);
        server.0.close();
        let server = ScriptedServer::accept(listener, INSTANCE).await;
        for expected in [first.id, second.id] {
            let (_, id) = server.receive().await;
            assert_eq!(id, Some(expected));
        }
    });
}

#[test]
fn late_response_does_not_complete_the_next_call_in_its_slot() {
    run(async |Fixture { server, session, .. }| {
        let canceled = session.call(Recipient::AnyInstance, Request::Renew, None).id;
        let call = session.call(Recipient::AnyInstance, Request::Renew, None);
        assert_eq!(call.id.slot, canceled.slot);
        for id in [canceled, CallId { slot: u32::MAX, ..call.id }] {
            server.send(Some(id), Response::Done).await;
        }
        server.respond(Response::Failed { error: PeerError::TimedOut }).await;
        assert_eq!(call.await.err(), Some(PeerError::TimedOut));
    });
}

#[test]
fn one_message_completes_all_calls_that_it_lists() {
    run(async |Fixture { server, session, .. }| {
        let [first, second, third] =
            [(); 3].map(|()| session.call(Recipient::AnyInstance, Request::Ping, None));
        let failure = Envelope { id: second.id, body: Response::Failed { error: PeerError::TimedOut } };
        let message = (vec![third.id, first.id], Some(failure));
        server.0.send(&to_bytes(&message), None).await.expect("send responses");
        assert!(matches!(first.await, Ok((Response::Done, None))));
        assert_eq!(second.await.err(), Some(PeerError::TimedOut));
        assert!(matches!(third.await, Ok((Response::Done, None))));
    });
}

#[test]
fn drain_waits_for_outstanding_updates() {
    run(async |Fixture { server, session, peers, .. }| {
        let update = update(1);
        let mut applying = pin!(peers[0].apply(&update));
        assert!(applying.as_mut().now_or_never().is_none());
        let key = ShardKey { replica: ReplicaId(VOLUME.0), shard: ShardIndex(0) };
        let is_drained = || session.calls.drain(key, session.calls.next_sequence()).now_or_never().is_some();
        assert!(!is_drained());
        assert_eq!(join(applying, server.respond(Response::Done)).await.0, Ok(()));
        assert!(is_drained());
    });
}

#[test]
fn unanswered_renewal_is_reported_once() {
    run(async |Fixture { listener, session, .. }| {
        assert!(!session.take_activity().has_timed_out);
        let _reconnected = listener.accept().await;
        assert!(session.take_activity().has_timed_out);
        assert!(!session.take_activity().has_timed_out);
    });
}

/// Local replicas pay for this size too, because [`super::NodePeer`] has one future for both.
#[test]
fn write_future_is_small() {
    run(async |Fixture { peers, .. }| assert!(size_of_val(&peers[0].apply(&update(1))) <= 64));
}

#[test]
fn handshake_of_another_protocol_version_is_rejected_with_the_remedy() {
    simulate(async |world: SimWorld| {
        let network = Network::new(world.simulation());
        let listener = network.listen(1, &world);
        let server = TestNode::start(&world, MemoryLedger::default(), identity(1), 1).1.remove(0);
        world.spawn(async move { server.serve(listener.accept().await).await });
        let link = network.dialer(0, &world, 1).dial().await.expect("connect");
        link.send(&to_bytes(&(PROTOCOL - 1, VOLUME)), None).await.expect("send handshake");
        let mut response = Vec::new();
        link.receive(&mut response).await.expect("receive response");
        let Some(HelloResponse::Rejected { reason }) = decode_exact(&response) else {
            panic!("handshake was not rejected")
        };
        assert!(reason.contains("protocol version 3") && reason.contains("upgrade"), "{reason}");
    });
}

/// A client that sends requests without reading the responses. Counts the messages that the server has received.
struct FloodingClient(Rc<Cell<u32>>);

impl Link for FloodingClient {
    type Buffer = <SimWorld as World>::Buffer;

    async fn send(&self, _: &[u8], _: Option<DataOf<SimWorld>>) -> Result<(), LinkError> {
        if self.0.get() == 1 { Ok(()) } else { pending().await }
    }

    async fn receive(&self, header: &mut Vec<u8>) -> Result<Option<Self::Buffer>, LinkError> {
        let received = self.0.replace(self.0.get() + 1);
        assert!(received < 2 * REQUESTS_MAX, "server receives without limit");
        if received == 0 {
            *header = to_bytes(&Hello {
                protocol: PROTOCOL,
                cluster: VOLUME.0,
                node: NodeId(INSTANCE.0),
                instance: INSTANCE,
                core: CoreId(0),
            });
        } else {
            header.clear();
            let request =
                Envelope { id: CallId { sequence: CallSequence(0), slot: 0 }, body: Request::Renew };
            encode_header(std::iter::empty::<Watermark>(), Some(&request), header);
        }
        Ok(None)
    }

    fn close(&self) {}
}

#[test]
fn server_stops_receiving_from_a_client_that_does_not_read() {
    simulate(async |world: SimWorld| {
        let received = Rc::new(Cell::new(0));
        let server = TestNode::start(&world, MemoryLedger::default(), identity(1), 1).1.remove(0);
        world.spawn(server.serve(FloodingClient(Rc::clone(&received))));
        world.sleep(Duration::from_secs(1)).await;
        assert_eq!(received.get(), 1 + REQUESTS_MAX + 1, "the handshake, the limit and one waiting request");
    });
}
