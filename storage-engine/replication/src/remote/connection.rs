//! The replica server's end of a connection: the handshake, and the loop that receives requests and sends responses.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{Link, World};
use futures_util::future::{Either, select};

use super::codec;
use super::fencing::{LeaseHolder, TakeoverLedger};
use super::message::{Envelope, Hello, HelloResponse, PROTOCOL, Request, ShardRequest, to_bytes};
use super::server::ReplicaServer;

/// Maximum number of concurrent requests per client core. Further requests wait in the connection.
const REQUESTS_MAX: u32 = 1024;

/// Time allowed for a new connection to send its handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

impl<W: World, L: TakeoverLedger> ReplicaServer<W, L> {
    /// Serves requests on `link` until the connection closes.
    pub async fn serve<K: Link<Buffer = W::Buffer>>(self: Rc<Self>, link: K) {
        // Time out the handshake so that idle connections cannot exhaust the connection limit.
        let first = match select(pin!(link.receive()), pin!(self.world.sleep(HANDSHAKE_TIMEOUT))).await {
            Either::Left((Ok(first), _)) => first,
            _ => return,
        };
        let (lease_holder, core) = match self.handshake(&first.head) {
            Ok(client) => client,
            Err(reason) => {
                tracing::warn!(reason, "rejected replication connection");
                let _sent = link.send(&to_bytes(&HelloResponse::Rejected { reason }), None).await;
                // Sending is asynchronous. Wait for the client to close the connection, so that the rejection is
                // delivered.
                select(pin!(link.receive()), pin!(self.world.sleep(HANDSHAKE_TIMEOUT))).await;
                return;
            }
        };
        let Some((client, session)) = lease_holder.begin_session(core).await else { return };
        let welcome = to_bytes(&HelloResponse::Accepted { instance: self.identity.instance });
        if link.send(&welcome, None).await.is_err() {
            return;
        }
        let link = Rc::new(link);
        while let Ok(message) = link.receive().await {
            client.wait_below(REQUESTS_MAX).await;
            // There must be no await between this check and `track_request`, or a request could start after a newer
            // session has drained this one.
            if !client.is_newest(session) {
                break;
            }
            let Some(Envelope { id, body }) = codec::decode_exact(&message.head) else {
                tracing::warn!(node = %lease_holder.node, "received malformed replication request");
                break;
            };
            if let Request::Shard { address, request: ShardRequest::Committed { version } } = body {
                // Watermark updates are applied in arrival order and have no response.
                self.set_committed(address, version);
                continue;
            }
            let in_flight = client.track_request();
            let (server, lease_holder, link) = (Rc::clone(&self), Rc::clone(&lease_holder), Rc::clone(&link));
            self.world.spawn(async move {
                let (body, data) = server.handle(&lease_holder, body, message.data).await;
                drop(in_flight);
                // If the connection fails, the client resends the request.
                let _sent = link.send(&to_bytes(&Envelope { id, body }), data).await;
            });
        }
        link.close();
    }

    /// Validates the handshake. Returns the client's lease state and core, or the reason for rejection.
    fn handshake(&self, head: &[u8]) -> Result<(Rc<LeaseHolder>, u16), String> {
        let Hello { protocol, cluster, node, instance, core } =
            codec::decode_exact(head).ok_or("invalid handshake")?;
        if protocol != PROTOCOL {
            return Err(format!(
                "node {node} uses replication protocol version {protocol}, expected {PROTOCOL}"
            ));
        }
        if cluster != self.identity.cluster {
            return Err(format!(
                "node {node} belongs to cluster {cluster}, expected {}",
                self.identity.cluster
            ));
        }
        Ok((self.lease_holder(node, instance), core))
    }
}
