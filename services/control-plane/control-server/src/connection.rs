//! A TCP connection on the cluster port, with what it must hold while it is open and an optional time limit.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rustix::net::SendFlags;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::Timeout;
use tonic::transport::server::{Connected, TcpConnectInfo};

use crate::connection_limits::{ConnectionClass, ConnectionSlot};
use crate::pki::PeerGuard;

/// Timeout for each step of the connection handshake.
pub(crate) const HANDSHAKE_MAX: Duration = Duration::from_secs(10);

/// How long a peer without a valid certificate may stay connected. Longer than a join.
const ANONYMOUS_LIFETIME: Duration = Duration::from_secs(120);

/// Number of bytes at the start of a connection that are sent in small packets: more than any TLS handshake has. A link
/// with the wrong MTU then passes the handshake, so that a check can tell it from one that is dead (CONTROL C53).
const OPENING_BYTES: usize = 8 << 10;

/// Payload of a small packet. With its headers, it fits in the minimum MTU of IPv6.
const SMALL_PACKET_BYTES: usize = 1_200;

/// A connection, and what must be held until it closes: by default, the listener slot of an accepted one.
#[derive(Debug)]
pub struct Connection<Slot = ConnectionSlot> {
    pub(crate) stream: TcpStream,
    pub(crate) slot: Slot,
    lifetime: Lifetime,
    /// What remains of [`OPENING_BYTES`].
    opening_bytes: usize,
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
        Self { stream, slot, lifetime: Lifetime::Unlimited, opening_bytes: OPENING_BYTES }
    }

    /// Makes all I/O fail after `lifetime`, or as soon as the result is dropped.
    pub(crate) fn expire_after(&mut self, lifetime: Duration) -> oneshot::Sender<()> {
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

    /// Sends the start of `bytes` in a packet of its own.
    fn poll_write_small(&mut self, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let packet = &bytes[..bytes.len().min(SMALL_PACKET_BYTES)];
        let stream = self.live_stream(context)?.get_mut();
        // The end of a record keeps the kernel from appending later writes, also in a retransmission.
        let flags = SendFlags::EOR | SendFlags::NOSIGNAL;
        let sent = loop {
            ready!(stream.poll_write_ready(context))?;
            match stream.try_io(Interest::WRITABLE, || Ok(rustix::net::send(&*stream, packet, flags)?)) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => break result?,
            }
        };
        self.opening_bytes = self.opening_bytes.saturating_sub(sent);
        Poll::Ready(Ok(sent))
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
        if self.opening_bytes > 0 {
            return self.poll_write_small(context, bytes);
        }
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
        if self.opening_bytes > 0
            && let Some(first) = buffers.iter().find(|buffer| !buffer.is_empty())
        {
            return self.poll_write_small(context, first);
        }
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
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn only_the_start_of_a_connection_is_sent_in_small_packets() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind listener");
        let address = listener.local_addr().expect("get listen address");
        let mut connection = Connection::new(TcpStream::connect(address).await.expect("connect"), ());
        let flight = [0; 3_000];
        assert_eq!(connection.write(&flight).await.expect("write"), SMALL_PACKET_BYTES);
        let buffers = [io::IoSlice::new(&[]), io::IoSlice::new(&flight)];
        assert_eq!(connection.write_vectored(&buffers).await.expect("write"), SMALL_PACKET_BYTES);
        connection.write_all(&[0; OPENING_BYTES]).await.expect("write");
        assert_eq!(connection.write(&flight).await.expect("write"), flight.len());
    }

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
}
