//! The replica server's end of a connection: the handshake, and the loop that receives requests and sends responses.
//!
//! Each request runs in its own task and queues its response. The connection's task sends all queued responses at once.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::sync::Notify;
use ashlar_io::{CoreId, Link, World};
use futures_util::future::{Either, select};

use super::codec::{self, Codec};
use super::fencing::{LeaseHolder, ProcessId};
use super::message::{
    Envelope, Hello, HelloResponse, PROTOCOL, Response, Watermark, decode_request, to_bytes,
};
use super::server::{ReplicaServer, ServerNode};
use crate::peer::DataOf;

/// Maximum number of requests per connection that are running or have an unsent response. Further requests wait in the
/// connection, so a client that does not read its responses cannot exhaust memory.
pub(super) const REQUESTS_MAX: u32 = 1024;

/// Capacity kept for encoding responses. Only shard reports and takeovers of large volumes need more.
const HEADER_BYTES_KEPT: usize = 16 << 10;

/// Time allowed for a new connection to send its handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// A response and its optional payload.
type QueuedResponse<W> = (Envelope<Response>, Option<DataOf<W>>);

/// The unsent responses of one connection.
struct ResponseQueue<W: World> {
    ready: RefCell<VecDeque<QueuedResponse<W>>>,
    /// Number of requests whose response has not been sent.
    reserved: Cell<u32>,
    queued: Notify,
    sent: Notify,
}

impl<W: World> ResponseQueue<W> {
    fn new() -> Rc<Self> {
        Rc::new(Self {
            ready: RefCell::default(),
            reserved: Cell::new(0),
            queued: Notify::new(),
            sent: Notify::new(),
        })
    }

    /// Reserves space for one response, waiting while the connection is at [`REQUESTS_MAX`].
    async fn reserve(&self) {
        while self.reserved.get() >= REQUESTS_MAX {
            self.sent.notified().await;
        }
        self.reserved.set(self.reserved.get() + 1);
    }

    fn push(&self, response: QueuedResponse<W>) {
        debug_assert!(
            self.ready.borrow().len() < self.reserved.get() as usize,
            "each response has a reservation"
        );
        self.ready.borrow_mut().push_back(response);
        self.queued.notify_waiter();
    }

    /// Sends queued responses. Never returns.
    async fn send(&self, link: &impl Link<Buffer = W::Buffer>) {
        let mut header = Vec::new();
        loop {
            let Some((response, data)) = self.ready.borrow_mut().pop_front() else {
                self.queued.notified().await;
                continue;
            };
            response.encode(&mut header);
            // If the connection fails, the client resends the request.
            let _sent = link.send(&header, data).await;
            header.clear();
            header.shrink_to(HEADER_BYTES_KEPT);
            debug_assert!(
                (1..=REQUESTS_MAX).contains(&self.reserved.get()),
                "reservations stay within the limit"
            );
            self.reserved.set(self.reserved.get() - 1);
            self.sent.notify_waiter();
        }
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
                tracing::warn!(?rejection, "rejected replication connection");
                let _sent = link.send(&to_bytes(&rejection), None).await;
                // Sending is asynchronous. Wait for the client to close the connection, so that the rejection is
                // delivered.
                select(pin!(link.receive(&mut header)), pin!(self.world.sleep(HANDSHAKE_TIMEOUT))).await;
                return;
            }
        };
        let Some((client, session)) = lease_holder.begin_session(core).await else { return };
        let welcome = to_bytes(&HelloResponse::Accepted { instance: self.identity.instance });
        if link.send(&welcome, None).await.is_err() {
            return;
        }
        let responses = ResponseQueue::<W>::new();
        let receiving = async {
            while let Ok(data) = link.receive(&mut header).await
                && client.is_newest(session)
            {
                // Watermarks take effect before the request that carries them, and before all later ones.
                let set_committed = |Watermark { address, version }| self.set_committed(address, version);
                let Ok(request) = decode_request(&header, set_committed) else {
                    tracing::warn!(node = %lease_holder.process.node, "received malformed replication request");
                    break;
                };
                let Some(Envelope { id, body }) = request else { continue };
                responses.reserve().await;
                // There must be no await between this check and `track_request`, or a request could start after a newer
                // session has drained this one.
                if !client.is_newest(session) {
                    break;
                }
                let in_flight = client.track_request();
                let server = Rc::clone(&self);
                let lease_holder = Rc::clone(&lease_holder);
                let responses = Rc::downgrade(&responses);
                self.world.spawn_with(|| async move {
                    let (body, data) = server.handle(&lease_holder, body, data).await;
                    drop(in_flight);
                    if let Some(responses) = responses.upgrade() {
                        responses.push((Envelope { id, body }, data));
                    }
                });
            }
        };
        select(pin!(receiving), pin!(responses.send(&link))).await;
        link.close();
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
                 {PROTOCOL}; stop all nodes and upgrade them together",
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
