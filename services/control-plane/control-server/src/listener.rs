//! Accepts connections on the cluster port, enforces connection limits, and routes each by its first bytes.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use ashlar_io::LinkSecurity;
use socket2::SockRef;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{mpsc, watch};

use crate::connection::Connection;
use crate::connection_limits::{ConnectionClass, ConnectionLimits};
use crate::data_links::{self, Link, PREAMBLE_BYTES};

/// Maximum time for a client to send the bytes that identify its protocol.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// The start of a TLS handshake record of version 3.x (RFC 8446, section 5.1).
const TLS_PREFIX: &[u8] = &[0x16, 0x03];

/// Delay after a failed accept, and between peeks at an incomplete preamble.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Length of the kernel's accept queue.
const BACKLOG: u32 = 1024;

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

/// Listens on `address`. If no interface has it yet, connections arrive once one does.
///
/// # Errors
/// Fails if the address is in use, or its port is privileged.
pub fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    // Linux applies this option to IPv6 too.
    SockRef::from(&socket).set_freebind_v4(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Accepts connections on the latest of `sockets`, until the receiver for TLS connections is dropped. The listeners
/// share the connection limits.
pub async fn accept_loop(mut sockets: watch::Receiver<Vec<Arc<TcpListener>>>, acceptor: Acceptor) {
    let limits = Arc::<ConnectionLimits>::default();
    let mut listeners = sockets.borrow_and_update().clone();
    loop {
        // Further connections wait in the accept backlog.
        limits.wait_for_handshake_slot().await;
        // A flood on one network must not starve the others.
        if !listeners.is_empty() {
            listeners.rotate_left(1);
        }
        let accept = poll_fn(|context| {
            let mut polls = listeners.iter().map(|listener| listener.poll_accept(context));
            polls.find(Poll::is_ready).unwrap_or(Poll::Pending)
        });
        let accepted = tokio::select! {
            accepted = accept => accepted,
            Ok(()) = sockets.changed() => {
                listeners = sockets.borrow_and_update().clone();
                continue;
            }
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
    DataLink(u32),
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

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    use super::*;
    use crate::connection_limits::CONNECTIONS_PER_ADDRESS;

    #[tokio::test]
    async fn address_with_the_maximum_of_data_links_can_still_start_a_handshake() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind listener");
        let address = listener.local_addr().expect("get listen address");
        let (links, mut accepted) = mpsc::channel(1);
        let (tls, mut handshakes) = mpsc::channel(1);
        let (_, sockets) = watch::channel(vec![Arc::new(listener)]);
        tokio::spawn(accept_loop(sockets, Acceptor { links, link_security: LinkSecurity::Plaintext, tls }));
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
