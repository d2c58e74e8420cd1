//! Closes established connections whose peer is no longer trusted (CONTROL C28).
//!
//! Each connection is tracked through a duplicate of its socket. Shutting that down ends the connection wherever its
//! owner runs, so data cores check nothing.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Shutdown, SocketAddr, TcpStream};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use super::trust::{Peer, PeerError};

/// How long a connection on which a peer makes calls outlives the trust in it. Every further call and Raft message is
/// refused meanwhile, but a node that removes itself still receives the response.
const RESPONSE_GRACE: Duration = Duration::from_secs(5);

/// When to close a connection whose peer is no longer trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Closing {
    Immediate,
    AfterResponses,
}

#[derive(Debug)]
struct Tracked {
    peer: Peer,
    socket: TcpStream,
    /// `None` if the connection had already ended.
    remote: Option<SocketAddr>,
    closing: Closing,
}

/// Keeps a connection tracked. It holds the socket open, so drop it with the connection. Dropping takes no lock.
#[derive(Debug)]
pub struct PeerGuard(Arc<Tracked>);

impl PeerGuard {
    pub(crate) fn peer(&self) -> &Peer {
        &self.0.peer
    }
}

/// The established connections with other nodes, in both directions. They are grouped by remote IP address, because
/// each late probe looks for those of one address among thousands (CONTROL C52).
#[derive(Debug, Default)]
pub(super) struct Connections(Mutex<BTreeMap<Option<IpAddr>, Vec<Weak<Tracked>>>>);

impl Connections {
    pub(super) fn track(&self, peer: Peer, socket: impl AsFd, closing: Closing) -> io::Result<PeerGuard> {
        let socket = TcpStream::from(socket.as_fd().try_clone_to_owned()?);
        let tracked = Arc::new(Tracked { peer, remote: socket.peer_addr().ok(), socket, closing });
        let mut all = self.0.lock();
        let group = all.entry(tracked.remote.map(|remote| remote.ip())).or_default();
        if group.len() == group.capacity() {
            group.retain(|other| other.strong_count() > 0);
        }
        group.push(Arc::downgrade(&tracked));
        Ok(PeerGuard(tracked))
    }

    pub(super) fn any_to(&self, address: SocketAddr, condition: impl Fn(BorrowedFd<'_>) -> bool) -> bool {
        let all = self.0.lock();
        let mut open = all.get(&Some(address.ip())).into_iter().flatten().filter_map(Weak::upgrade);
        open.any(|tracked| tracked.remote == Some(address) && condition(tracked.socket.as_fd()))
    }

    /// Closes the connections that `check` refuses. Must be called within a tokio runtime.
    pub(super) fn close_untrusted(&self, check: impl Fn(&Peer) -> Result<(), PeerError>) {
        // Shutting down fails only if the connection has already ended.
        let close = |tracked: &Tracked| {
            let _ = tracked.socket.shutdown(Shutdown::Both);
        };
        let keep = |weak: &Weak<Tracked>| {
            let Some(tracked) = weak.upgrade() else { return false };
            let Err(reason) = check(&tracked.peer) else { return true };
            let address = tracked.remote.map(tracing::field::display);
            tracing::info!(address, %reason, "closing connection with a node that is no longer trusted");
            match tracked.closing {
                Closing::Immediate => close(&tracked),
                Closing::AfterResponses => {
                    tokio::spawn(async move {
                        tokio::time::sleep(RESPONSE_GRACE).await;
                        close(&tracked);
                    });
                }
            }
            false
        };
        self.0.lock().retain(|_, group| {
            group.retain(keep);
            !group.is_empty()
        });
    }
}
