//! A TCP connection on the cluster port, with what it must hold while it is open and an optional time limit.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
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
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;

    use super::*;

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
