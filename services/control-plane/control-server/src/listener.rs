//! Accepts connections on the cluster port, enforces connection limits, and routes each by its first bytes.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use ashlar_io::LinkSecurity;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Timeout;
use tonic::transport::server::{Connected, TcpConnectInfo};

use crate::connection_limits::{ConnectionClass, ConnectionLimits, ConnectionSlot};
use crate::data_links::{self, Link, PREAMBLE_BYTES};
use crate::pki::PeerGuard;

/// Maximum time for a client to send the bytes that identify its protocol.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// The start of a TLS handshake record of version 3.x (RFC 8446, section 5.1).
const TLS_PREFIX: &[u8] = &[0x16, 0x03];

/// Delay after a failed accept, and between peeks at an incomplete preamble.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// How long a peer without a valid certificate may stay connected. Longer than a join.
const ANONYMOUS_LIFETIME: Duration = Duration::from_secs(120);

/// A connection, and what must be held until it closes: by default, the listener slot of an accepted one.
#[derive(Debug)]
pub struct Connection<Slot = ConnectionSlot> {
    pub(crate) stream: TcpStream,
    pub(crate) slot: Slot,
    lifetime: Lifetime,
}

/// When a connection ends, whatever its peer does.
#[derive(Debug)]
enum Lifetime {
    Unlimited,
    Until(Pin<Box<Timeout<oneshot::Receiver<()>>>>),
    Over,
}

impl<Slot> Connection<Slot> {
    pub(crate) fn new(stream: TcpStream, slot: Slot) -> Self {
        Self { stream, slot, lifetime: Lifetime::Unlimited }
    }

    /// Makes all I/O fail after `lifetime`, or as soon as the result is dropped.
    fn expire_after(&mut self, lifetime: Duration) -> oneshot::Sender<()> {
        let (sender, evicted) = oneshot::channel();
        self.lifetime = Lifetime::Until(Box::pin(tokio::time::timeout(lifetime, evicted)));
        sender
    }

    /// Returns the socket, unless the connection has expired.
    fn live_stream(&mut self, context: &mut Context<'_>) -> io::Result<Pin<&mut TcpStream>> {
        if let Lifetime::Until(end) = &mut self.lifetime
            && end.as_mut().poll(context).is_ready()
        {
            self.lifetime = Lifetime::Over;
        }
        match self.lifetime {
            Lifetime::Over => Err(io::ErrorKind::TimedOut.into()),
            _ => Ok(Pin::new(&mut self.stream)),
        }
    }
}

impl AsFd for Connection {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

impl Connection {
    /// See [`ConnectionSlot::classify`]. The slot keeps `guard`.
    pub(crate) fn classify(&mut self, class: ConnectionClass, guard: Option<PeerGuard>) -> io::Result<()> {
        self.slot.classify(class)?;
        self.slot.guard = guard;
        if class == ConnectionClass::Anonymous {
            let eviction = self.expire_after(ANONYMOUS_LIFETIME);
            self.slot.allow_eviction(eviction);
        }
        Ok(())
    }

    /// Splits the connection into its socket and slot.
    pub(crate) fn into_parts(self) -> (TcpStream, ConnectionSlot) {
        (self.stream, self.slot)
    }
}

/// Destinations for accepted connections, by protocol.
#[derive(Debug, Clone)]
pub struct Acceptor {
    /// Receives plaintext data links.
    pub links: mpsc::Sender<Link>,
    /// Whether unencrypted replication connections are accepted.
    pub link_security: LinkSecurity,
    /// Receives TLS connections.
    pub tls: mpsc::Sender<Connection>,
}

/// Accepts connections until the receiver for TLS connections is dropped.
pub async fn accept_loop(listener: TcpListener, acceptor: Acceptor) {
    let limits = Arc::<ConnectionLimits>::default();
    loop {
        // Further connections wait in the accept backlog.
        limits.wait_for_handshake_slot().await;
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = acceptor.tls.closed() => return,
        };
        let Ok((stream, from)) = accepted else {
            // For example, the process is out of file descriptors.
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        };
        let Ok(slot) = limits.acquire(ConnectionClass::Handshake, from.ip()) else { continue };
        let Acceptor { links, link_security, tls } = acceptor.clone();
        tokio::spawn(async move {
            // Sending fails only if the handler has shut down.
            match tokio::time::timeout(DETECTION_TIMEOUT, detect_protocol(&stream)).await {
                Ok(Some(Protocol::Tls)) => {
                    drop(tls.send(Connection::new(stream, slot)).await);
                }
                Ok(Some(Protocol::DataLink(key))) if link_security == LinkSecurity::Plaintext => {
                    if let Ok(link) = data_links::accept_plaintext(stream, key, slot).await {
                        drop(links.send(link).await);
                    }
                }
                Ok(Some(Protocol::DataLink(_))) => {
                    tracing::debug!(%from, "rejected unencrypted data link");
                }
                Ok(None) | Err(_) => {
                    tracing::debug!(%from, "rejected a connection that did not start a TLS handshake")
                }
            }
        });
    }
}

/// The protocol of an incoming connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Protocol {
    Tls,
    DataLink(u16),
}

/// Peeks at the first bytes to identify the protocol. Returns `None` if it is unknown.
async fn detect_protocol(stream: &TcpStream) -> Option<Protocol> {
    let mut bytes = [0; PREAMBLE_BYTES];
    loop {
        let len = stream.peek(&mut bytes).await.ok().filter(|len| *len > 0)?;
        let seen = bytes.get(..len)?;
        if seen.starts_with(TLS_PREFIX) {
            return stream.set_nodelay(true).is_ok().then_some(Protocol::Tls);
        }
        if len == PREAMBLE_BYTES {
            return data_links::parse_preamble(seen).map(Protocol::DataLink);
        }
        if !TLS_PREFIX.starts_with(seen) && !data_links::is_preamble_prefix(seen) {
            return None;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

impl<Slot: Unpin> AsyncRead for Connection<Slot> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.live_stream(context)?.poll_read(context, buffer)
    }
}

impl<Slot: Unpin> AsyncWrite for Connection<Slot> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.live_stream(context)?.poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.live_stream(context)?.poll_write_vectored(context, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

impl Connected for Connection {
    type ConnectInfo = TcpConnectInfo;

    fn connect_info(&self) -> TcpConnectInfo {
        self.stream.connect_info()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::connection_limits::CONNECTIONS_PER_ADDRESS;

    #[tokio::test]
    async fn expired_connection_ends_although_its_peer_keeps_it_open() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind listener");
        let address = listener.local_addr().expect("get listen address");
        let connect = async || Connection::new(TcpStream::connect(address).await.expect("connect"), ());
        let mut idle = connect().await;
        let mut evicted = connect().await;
        let _kept = idle.expire_after(Duration::from_millis(1));
        assert_eq!(idle.read_u8().await.map_err(|error| error.kind()), Err(io::ErrorKind::TimedOut));
        // The peer never reads, so the write blocks.
        let eviction = evicted.expire_after(Duration::MAX);
        let mut endless = tokio::io::repeat(0);
        let (written, ()) =
            tokio::join!(biased; tokio::io::copy(&mut endless, &mut evicted), async { drop(eviction) });
        assert_eq!(written.map_err(|error| error.kind()), Err(io::ErrorKind::TimedOut));
    }

    #[tokio::test]
    async fn address_with_the_maximum_of_data_links_can_still_start_a_handshake() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind listener");
        let address = listener.local_addr().expect("get listen address");
        let (links, mut accepted) = mpsc::channel(1);
        let (tls, mut handshakes) = mpsc::channel(1);
        tokio::spawn(accept_loop(listener, Acceptor { links, link_security: LinkSecurity::Plaintext, tls }));
        let connect = async |bytes: &[u8]| {
            let mut stream = TcpStream::connect(address).await.expect("connect");
            stream.write_all(bytes).await.expect("send first bytes");
            stream
        };
        // Keeping only the slots needs no file descriptors.
        let mut slots = Vec::new();
        for _ in 0..CONNECTIONS_PER_ADDRESS {
            let _stream = connect(&data_links::preamble(0)).await;
            slots.push(accepted.recv().await.expect("accept data link").slot);
        }
        let excess = connect(&data_links::preamble(0)).await;
        let mut byte = [0];
        tokio::select! {
            _ = accepted.recv() => panic!("data link above the limit was accepted"),
            _ = excess.peek(&mut byte) => {}
        }
        let member = connect(TLS_PREFIX).await;
        tokio::select! {
            connection = handshakes.recv() => {
                let mut connection = connection.expect("accept connection");
                connection.classify(ConnectionClass::Member, None).expect("admit member");
            }
            _ = member.peek(&mut byte) => panic!("member connection was closed"),
        }
    }
}
