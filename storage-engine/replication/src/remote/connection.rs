//! The replica server's end of a connection: the handshake, and the loop that receives requests and sends responses.
//!
//! The connection's task decodes, validates and routes the updates of a received batch. Each request that has to wait
//! then runs in a task of its own, so that it delays no other and finishes even if the connection closes. An update's
//! task holds only the update. One message acknowledges all updates that have completed since the previous one.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::time::Duration;

use ashlar_io::sync::Notify;
use ashlar_io::{Buffer, Bug, CoreId, Instant, Link, LinkMode, World};
use ashlar_store::qos::Direction;
use futures_util::future::{Either, select};

use super::codec::{self, Codec};
use super::fencing::{LeaseHolder, ProcessId, RequestGuard};
use super::message::{
    Address, CallId, Envelope, Hello, HelloResponse, PROTOCOL, Request, Response, UpdateHeader, Watermark,
    decode_header, encode_header, is_auxiliary, to_bytes,
};
use super::progress::QUEUE_DELAY;
use super::server::{ReplicaServer, ServerNode, checked_update};
use super::sharing::class_of;
use crate::peer::{DataOf, Peer as _, PeerError};

/// Maximum number of requests per connection that are running or have an unsent response. Further requests wait in the
/// connection, so a client that does not read its responses cannot exhaust memory.
pub(super) const REQUESTS_MAX: u32 = 1024;

/// Capacity kept for encoding responses. Only shard reports and takeovers of large volumes need more.
const HEADER_BYTES_KEPT: usize = 16 << 10;

/// Time allowed for a new connection to send its handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// A response other than [`Response::Done`].
struct QueuedResponse<W: World> {
    envelope: Envelope<Response>,
    payload: Option<DataOf<W>>,
}

/// The unsent responses of one connection, at most [`REQUESTS_MAX`].
struct ResponseQueue<W: World> {
    /// The calls whose response is [`Response::Done`]. The next message lists them all.
    done: RefCell<Vec<CallId>>,
    /// Each of these needs a message of its own.
    others: RefCell<VecDeque<QueuedResponse<W>>>,
    /// Number of requests whose response has not been sent.
    reserved: Cell<u32>,
    /// When the first data arrived that no message has followed.
    silent_since: Cell<Option<Instant>>,
    /// Whether a message must be sent even without a response.
    is_receipt_due: Cell<bool>,
    queued: Notify,
    sent: Notify,
}

impl<W: World> ResponseQueue<W> {
    fn new() -> Rc<Self> {
        Rc::new(Self {
            done: RefCell::default(),
            others: RefCell::default(),
            reserved: Cell::new(0),
            silent_since: Cell::new(None),
            is_receipt_due: Cell::new(false),
            queued: Notify::new(),
            sent: Notify::new(),
        })
    }

    /// Reserves space for the response to call `id`. The connection must be below [`REQUESTS_MAX`].
    #[inline]
    fn reserve(self: &Rc<Self>, id: CallId, in_flight: RequestGuard) -> Responder<W> {
        debug_assert!(self.reserved.get() < REQUESTS_MAX, "reservations stay within the limit");
        self.reserved.update(|reserved| reserved + 1);
        Responder { id, queue: Rc::downgrade(self), _in_flight: in_flight }
    }

    /// Queues a receipt if requests or parts of them keep arriving and none completes. The client could otherwise not
    /// tell a full link from one that has failed (PROTOCOL R35).
    #[inline]
    fn record_arrival(&self, now: Instant) {
        match self.silent_since.get() {
            None => self.silent_since.set(Some(now)),
            Some(since) if now.since(since) >= QUEUE_DELAY => {
                self.is_receipt_due.set(true);
                self.queued.notify_waiter();
            }
            Some(_) => {}
        }
    }

    /// Sends queued responses. Never returns.
    async fn send(&self, link: &impl Link<Buffer = W::Buffer>) {
        let mut header = Vec::new();
        loop {
            let other = self.others.borrow_mut().pop_front();
            let count = self.done.borrow().len() as u32 + u32::from(other.is_some());
            let is_receipt_due = self.is_receipt_due.take();
            if count == 0 && !is_receipt_due {
                self.queued.notified().await;
                continue;
            }
            self.silent_since.set(None);
            let envelope = other.as_ref().map(|other| &other.envelope);
            encode_header(self.done.borrow_mut().drain(..), envelope, &mut header);
            // If the connection fails, the client resends the requests.
            let _sent = link.send(&header, other.and_then(|other| other.payload)).await;
            header.clear();
            header.shrink_to(HEADER_BYTES_KEPT);
            debug_assert!(count <= self.reserved.get(), "each response has a reservation");
            self.reserved.update(|reserved| reserved - count);
            self.sent.notify_waiter();
        }
    }
}

/// Queues the response to one request, unless its connection has closed. Until then, the client's next session waits
/// for the request (PROTOCOL R6).
struct Responder<W: World> {
    id: CallId,
    queue: Weak<ResponseQueue<W>>,
    _in_flight: RequestGuard,
}

impl<W: World> Responder<W> {
    /// Responds with [`Response::Done`].
    #[inline]
    fn acknowledge(self) {
        if let Some(queue) = self.queue.upgrade() {
            queue.done.borrow_mut().push(self.id);
            queue.queued.notify_waiter();
        }
    }

    fn respond(self, body: Response, payload: Option<DataOf<W>>) {
        if matches!(body, Response::Done) {
            self.acknowledge();
        } else if let Some(queue) = self.queue.upgrade() {
            let envelope = Envelope { id: self.id, body };
            queue.others.borrow_mut().push_back(QueuedResponse { envelope, payload });
            queue.queued.notify_waiter();
        }
    }

    #[cold]
    fn fail(self, error: PeerError) {
        self.respond(Response::Failed { error }, None);
    }
}

impl<W: World, N: ServerNode<W>> ReplicaServer<W, N> {
    /// Serves requests on `link` until the connection closes.
    pub async fn serve<K: Link<Buffer = W::Buffer>>(self: Rc<Self>, link: K) {
        let mut header = Vec::new();
        // Time out the handshake so that idle connections cannot exhaust the connection limit.
        match select(pin!(link.receive(&mut header)), pin!(self.world.sleep(HANDSHAKE_TIMEOUT))).await {
            Either::Left((Ok(_), _)) => {}
            _ => return,
        }
        let (lease_holder, core) = match self.handshake(&header) {
            Ok(client) => client,
            Err(rejection) => {
                let from = link.peer_address().map(tracing::field::display);
                tracing::warn!(from, ?rejection, "rejected replication connection");
                let _sent = link.send(&to_bytes(&rejection), None).await;
                // Sending is asynchronous. Wait for the client to close the connection, so that the rejection is
                // delivered.
                select(pin!(link.receive(&mut header)), pin!(self.world.sleep(HANDSHAKE_TIMEOUT))).await;
                return;
            }
        };
        let Some((client, session)) = lease_holder.begin_session(core).await else { return };
        if is_auxiliary(core) {
            link.set_mode(LinkMode::Urgent);
        }
        let welcome = to_bytes(&HelloResponse::Accepted { instance: self.identity.instance });
        if link.send(&welcome, None).await.is_err() {
            return;
        }
        let responses = ResponseQueue::<W>::new();
        let is_current = || client.is_newest(session) || self.world.bug(Bug::ServeReplacedConnection);
        let record_arrival = || responses.record_arrival(self.world.now());
        let receiving = async {
            while let Ok(data) = link.receive_with_progress(&mut header, record_arrival).await
                && is_current()
            {
                // Watermarks take effect before the request that carries them, and before all later ones.
                let set_committed = |Watermark { address, version }| self.set_committed(address, version);
                let Ok(request) = decode_header(&header, set_committed) else {
                    tracing::warn!(node = %lease_holder.process.node, "received malformed replication request");
                    break;
                };
                let Some(Envelope { id, body }) = request else { continue };
                record_arrival();
                while responses.reserved.get() >= REQUESTS_MAX {
                    responses.sent.notified().await;
                }
                // There must be no await between this check and `track_request`, or a request could start after a newer
                // session has drained this one.
                if !is_current() {
                    break;
                }
                let responder = responses.reserve(id, client.track_request());
                self.start_request(&lease_holder, body, data, responder);
            }
        };
        select(pin!(receiving), pin!(responses.send(&link))).await;
        link.close();
    }

    /// Executes a request, in a new task if it has to wait.
    #[inline]
    fn start_request(
        self: &Rc<Self>,
        lease_holder: &Rc<LeaseHolder>,
        request: Request,
        data: Option<W::Buffer>,
        responder: Responder<W>,
    ) {
        match request {
            Request::Apply { address, update } => self.start_update(address, update, data, responder),
            Request::Shard { address, scope, request } => {
                let server = Rc::clone(self);
                self.world.spawn_with(|| async move {
                    match server.handle_shard_request(address, scope, request).await {
                        Ok((response, payload)) => responder.respond(response, payload),
                        Err(error) => responder.fail(error),
                    }
                });
            }
            Request::TakeOver { volume, epoch, shards } => {
                let server = Rc::clone(self);
                // Keeps the holder from being evicted if the connection closes first.
                let lease_holder = Rc::clone(lease_holder);
                self.world.spawn_with(|| async move {
                    let response = server.handle_takeover(lease_holder.process, volume, epoch, shards).await;
                    responder.respond(response, None);
                });
            }
            Request::Renew => {
                let fenced = lease_holder.grant_lease(self.world.now());
                responder.respond(Response::Renewed { fenced }, None);
            }
            Request::Release { volume, epoch } => {
                self.release(lease_holder, volume, epoch);
                responder.acknowledge();
            }
            Request::Ping => responder.acknowledge(),
            Request::Echo => responder.respond(Response::Bytes, data.map(Buffer::freeze)),
            Request::Probe { previous_delay_us } => {
                responder.respond(self.handle_probe(previous_delay_us), None)
            }
        }
    }

    #[inline]
    fn start_update(
        &self,
        address: Address,
        header: UpdateHeader,
        data: Option<W::Buffer>,
        responder: Responder<W>,
    ) {
        self.record_traffic(
            Direction::Received,
            class_of(header.origin),
            data.as_deref().map_or(0, <[u8]>::len),
        );
        let peer = match self.peer(address) {
            Ok(peer) => peer,
            Err(error) => return responder.fail(error),
        };
        let update = match checked_update::<W>(header, data) {
            Ok(update) => update,
            Err(error) => return responder.fail(error),
        };
        // The peer checks the epoch and the route when the task starts, so both may change until then.
        self.world.spawn_with(|| async move {
            match peer.apply(&update).await {
                Ok(()) => responder.acknowledge(),
                Err(error) => responder.fail(error),
            }
        });
    }

    /// Validates the handshake. Returns the client's lease state and core, or the response that rejects it.
    fn handshake(&self, header: &[u8]) -> Result<(Rc<LeaseHolder>, CoreId), HelloResponse> {
        let reject = |reason| Err(HelloResponse::Rejected { reason });
        // Check the version first, because the other fields depend on it.
        if let Some(protocol) = u32::decode(&mut &*header)
            && protocol != PROTOCOL
        {
            return reject(format!(
                "the connecting node uses replication protocol version {protocol}, but node {} supports only version \
                 {PROTOCOL}; run the same version of Ashlar on all nodes (docs/how-to/upgrade.md)",
                self.identity.node
            ));
        }
        let Some(Hello { cluster, node, instance, core, .. }) = codec::decode_exact(header) else {
            return reject("invalid handshake".to_owned());
        };
        if cluster != self.identity.cluster {
            return reject(format!(
                "node {node} belongs to cluster {cluster}, expected {}",
                self.identity.cluster
            ));
        }
        Ok((self.lease_holder(ProcessId { node, instance }), core))
    }
}
