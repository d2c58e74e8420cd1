//! Accepts connections on the cluster port, enforces connection limits, and routes each by its first bytes.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tonic::transport::server::{Connected, TcpConnectInfo};

use crate::links::{self, Data, GREETING_BYTES, Link};

/// Connections at a time; others wait to be accepted. Each member has four, each command one.
const CONNECTIONS_MAX: usize = 4096;

/// Connections of one address at a time; others of it are closed. So nobody alone keeps the others out.
const CONNECTIONS_PER_ADDRESS: usize = 1024;

/// Maximum time for a client to send the bytes that identify its protocol.
const GREETING_MAX: Duration = Duration::from_secs(5);

/// What every TLS client says first: a handshake record of a version 3.x (RFC 8446, section 5.1).
const TLS: &[u8] = &[0x16, 0x03];

/// Pause after the system refused a connection, or before a greeting is looked at again that came in pieces.
const PAUSE: Duration = Duration::from_millis(250);

/// Connections by the address from which they come.
type Crowd = Arc<Mutex<HashMap<IpAddr, usize>>>;

/// One of them.
#[derive(Debug)]
struct Guest {
    crowd: Crowd,
    from: IpAddr,
}

impl Guest {
    /// `None` if there are too many of this address.
    fn enter(crowd: &Crowd, from: IpAddr) -> Option<Self> {
        let mut counts = crowd.lock();
        let count = counts.entry(from).or_default();
        if *count >= CONNECTIONS_PER_ADDRESS {
            return None;
        }
        *count += 1;
        Some(Self { crowd: Arc::clone(crowd), from })
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        let mut counts = self.crowd.lock();
        if let Some(count) = counts.get_mut(&self.from) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.from);
            }
        }
    }
}

/// The place that a connection takes, in all and among those of its address. Dropped, it makes room for another.
#[derive(Debug)]
pub struct Room {
    _guest: Guest,
    _permit: OwnedSemaphorePermit,
}

/// A connection that was let in.
#[derive(Debug)]
pub struct Admitted {
    stream: TcpStream,
    room: Room,
}

impl Admitted {
    /// Leaves the control side.
    pub(crate) fn leave(self) -> (TcpStream, Room) {
        (self.stream, self.room)
    }
}

/// Who takes connections, by what they want.
#[derive(Debug, Clone)]
pub struct Doors {
    /// To data cores, in the clear.
    pub links: mpsc::Sender<Link>,
    /// Whether unencrypted replication connections are accepted.
    pub data: Data,
    /// With TLS.
    pub secured: mpsc::Sender<Admitted>,
}

/// Accepts connections until nobody takes those with TLS any more.
pub async fn admit(listener: TcpListener, doors: Doors) {
    let (room, crowd) = (Arc::new(Semaphore::new(CONNECTIONS_MAX)), Crowd::default());
    while let Ok(permit) = Arc::clone(&room).acquire_owned().await {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = doors.secured.closed() => return,
        };
        let Ok((stream, from)) = accepted else {
            // No descriptor is left, say.
            tokio::time::sleep(PAUSE).await;
            continue;
        };
        let Some(guest) = Guest::enter(&crowd, from.ip()) else { continue };
        let room = Room { _guest: guest, _permit: permit };
        let Doors { links, data, secured } = doors.clone();
        tokio::spawn(async move {
            // Whoever has gone takes nobody.
            match tokio::time::timeout(GREETING_MAX, wish(&stream)).await {
                Ok(Some(Wish::Tls)) => {
                    drop(secured.send(Admitted { stream, room }).await);
                }
                Ok(Some(Wish::Core(core))) if data == Data::Open => {
                    if let Ok(link) = links::accept_open(stream, core, room).await {
                        drop(links.send(link).await);
                    }
                }
                Ok(Some(Wish::Core(_))) => {
                    tracing::debug!(%from, "a data core of another node was refused: it encrypts nothing");
                }
                Ok(None) | Err(_) => {
                    tracing::debug!(%from, "rejected a connection that did not start a TLS handshake")
                }
            }
        });
    }
}

/// What a client wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wish {
    Tls,
    Core(u16),
}

/// What the client wants, if that makes sense.
async fn wish(stream: &TcpStream) -> Option<Wish> {
    let mut bytes = [0; GREETING_BYTES];
    loop {
        let len = stream.peek(&mut bytes).await.ok().filter(|len| *len > 0)?;
        let seen = bytes.get(..len)?;
        if seen.starts_with(TLS) {
            return stream.set_nodelay(true).is_ok().then_some(Wish::Tls);
        }
        if len == GREETING_BYTES {
            return links::core_of(seen).map(Wish::Core);
        }
        if !TLS.starts_with(seen) && !links::may_be(seen) {
            return None;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

impl AsyncRead for Admitted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for Admitted {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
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
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

impl Connected for Admitted {
    type ConnectInfo = TcpConnectInfo;

    fn connect_info(&self) -> TcpConnectInfo {
        self.stream.connect_info()
    }
}
