//! Limits on incoming connections to the cluster port.
//!
//! Each class of connection has its own budget, so neither replication nor API clients can use up the connections that
//! Raft needs. A connection counts as a handshake until its class is known, which takes a bounded time. A connection
//! between nodes uses two file descriptors, because the PKI keeps one with which to close it.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use ashlar_control::nodes::NODES_MAX;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::pki::PeerGuard;

/// Maximum number of connections per class and source address, so that one client cannot exhaust a class.
pub(crate) const CONNECTIONS_PER_ADDRESS: usize = 1024;

/// The same for anonymous connections. Enough for all nodes to join at once from behind one address.
const ANONYMOUS_PER_ADDRESS: usize = 128;

/// Maximum number of connections of API clients: enough for each worker of a large Kubernetes cluster.
pub(crate) const CLIENT_CONNECTIONS_MAX: usize = 4096;

/// What a connection is used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum ConnectionClass {
    /// Not identified yet.
    Handshake,
    /// A peer without a valid certificate, such as a joining node.
    Anonymous,
    /// An API client with a valid credential.
    Client,
    /// Raft and other calls from an authenticated member.
    Member,
    /// Replication from a data core of another node.
    DataLink,
}

impl ConnectionClass {
    /// Returns the maximum number of open connections.
    fn limit(self) -> usize {
        match self {
            Self::Handshake => 4096,
            Self::Client => CLIENT_CONNECTIONS_MAX,
            Self::Anonymous => 1024,
            // A member uses five. The rest covers dead connections that have not timed out yet.
            Self::Member => usize::from(NODES_MAX) * 16,
            // A node uses one for each of its at most 128 data cores. The rest covers dead connections.
            Self::DataLink => usize::from(NODES_MAX) * 160,
        }
    }

    /// Returns the maximum number of open connections from one address.
    fn limit_per_address(self) -> usize {
        if self == Self::Anonymous { ANONYMOUS_PER_ADDRESS } else { CONNECTIONS_PER_ADDRESS }
    }
}

#[derive(Debug, Default)]
struct OpenConnections {
    total: usize,
    by_address: HashMap<IpAddr, usize>,
    /// Oldest first. Dropping a sender closes its connection.
    evictable: VecDeque<oneshot::Sender<()>>,
}

/// The open connections of one listener.
#[derive(Debug, Default)]
pub(crate) struct ConnectionLimits {
    open: Mutex<HashMap<ConnectionClass, OpenConnections>>,
    released: Notify,
}

impl ConnectionLimits {
    /// Waits until another handshake is allowed. Only one task may wait.
    pub(crate) async fn wait_for_handshake_slot(&self) {
        let class = ConnectionClass::Handshake;
        while self.open.lock().get(&class).is_some_and(|open| open.total >= class.limit()) {
            self.released.notified().await;
        }
    }

    /// Counts a connection. Fails if the class or the address has reached its limit.
    pub(crate) fn acquire(
        self: &Arc<Self>,
        class: ConnectionClass,
        from: IpAddr,
    ) -> io::Result<ConnectionSlot> {
        let mut open = self.open.lock();
        let open = open.entry(class).or_default();
        let from_address = open.by_address.get(&from).copied().unwrap_or(0);
        if open.total >= class.limit() || from_address >= class.limit_per_address() {
            tracing::debug!(%from, ?class, from_address, total = open.total, "rejected connection: limit reached");
            return Err(io::ErrorKind::QuotaExceeded.into());
        }
        open.total += 1;
        open.by_address.insert(from, from_address + 1);
        Ok(ConnectionSlot { limits: Arc::clone(self), class, from, guard: None })
    }
}

/// Counts a connection against the limits of its class until dropped.
#[derive(Debug)]
pub struct ConnectionSlot {
    limits: Arc<ConnectionLimits>,
    class: ConnectionClass,
    from: IpAddr,
    /// Set if the peer is a member.
    pub(crate) guard: Option<PeerGuard>,
}

impl ConnectionSlot {
    /// Moves the connection to the budget of `class`. If that fails, the connection must be closed.
    pub(crate) fn classify(&mut self, class: ConnectionClass) -> io::Result<()> {
        *self = self.limits.acquire(class, self.from)?;
        Ok(())
    }

    /// Lets newer connections close this one by dropping `eviction`. That starts at half of the limit of its class, so
    /// that idle connections cannot keep a node from joining.
    pub(crate) fn allow_eviction(&self, eviction: oneshot::Sender<()>) {
        let mut open = self.limits.open.lock();
        let evictable = &mut open.entry(self.class).or_default().evictable;
        evictable.retain(|connection| !connection.is_closed());
        if evictable.len() >= self.class.limit() / 2 {
            evictable.pop_front();
        }
        evictable.push_back(eviction);
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        if let Some(open) = self.limits.open.lock().get_mut(&self.class) {
            open.total -= 1;
            if let Some(count) = open.by_address.remove(&self.from)
                && count > 1
            {
                open.by_address.insert(self.from, count - 1);
            }
        }
        self.limits.released.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use tokio::sync::oneshot::error::TryRecvError;

    use super::ConnectionClass::{Anonymous, Client, DataLink, Handshake, Member};
    use super::*;

    fn address(node: u16) -> IpAddr {
        IpAddr::from([0, 0, 0, 0, 0, 0, 1, node])
    }

    /// Attempts `count` connections from each of `nodes` addresses, and returns those that were admitted.
    fn connect(
        limits: &Arc<ConnectionLimits>,
        class: ConnectionClass,
        nodes: u16,
        count: usize,
    ) -> Vec<ConnectionSlot> {
        let connect = |node| {
            let mut slot = limits.acquire(Handshake, address(node)).expect("start handshake");
            slot.classify(class).is_ok().then_some(slot)
        };
        (0..nodes).flat_map(|node| std::iter::repeat_n(node, count)).filter_map(connect).collect()
    }

    #[test]
    fn every_core_of_the_largest_cluster_can_connect() {
        assert_eq!(connect(&Arc::default(), DataLink, NODES_MAX, 128).len(), usize::from(NODES_MAX) * 128);
    }

    #[test]
    fn members_connect_while_data_links_and_clients_are_at_their_limits() {
        let limits = Arc::default();
        let data_links = connect(&limits, DataLink, 21, CONNECTIONS_PER_ADDRESS);
        let clients = connect(&limits, Client, 21, CONNECTIONS_PER_ADDRESS);
        assert_eq!(data_links.len(), DataLink.limit());
        assert_eq!(clients.len(), Client.limit());
        assert_eq!(connect(&limits, Member, NODES_MAX, 4).len(), usize::from(NODES_MAX) * 4);
    }

    #[test]
    fn anonymous_peers_do_not_lock_out_clients_or_other_addresses() {
        let limits = Arc::default();
        let anonymous = connect(&limits, Anonymous, 2, CONNECTIONS_PER_ADDRESS);
        assert_eq!(anonymous.len(), 2 * ANONYMOUS_PER_ADDRESS);
        assert_eq!(connect(&limits, Client, 1, CONNECTIONS_PER_ADDRESS).len(), CONNECTIONS_PER_ADDRESS);
    }

    #[test]
    fn oldest_anonymous_connections_are_evicted_before_the_limit_is_reached() {
        let open = connect(&Arc::default(), Anonymous, 600, 1);
        let kept = Anonymous.limit() / 2;
        let allow = |slot: &ConnectionSlot| {
            let (eviction, evicted) = oneshot::channel();
            slot.allow_eviction(eviction);
            evicted
        };
        let mut connections = Vec::from_iter(open.iter().map(allow));
        let is_open = |evicted: &mut oneshot::Receiver<()>| evicted.try_recv() == Err(TryRecvError::Empty);
        assert_eq!(connections.iter_mut().position(is_open), Some(open.len() - kept));
    }

    #[test]
    fn address_is_limited_until_its_connections_close() {
        let limits = Arc::default();
        let mut open = connect(&limits, DataLink, 1, CONNECTIONS_PER_ADDRESS + 1);
        assert_eq!(open.len(), CONNECTIONS_PER_ADDRESS);
        open.pop();
        assert_eq!(connect(&limits, DataLink, 1, 2).len(), 1);
        drop(open);
        assert!(limits.open.lock().values().all(|open| open.total == 0 && open.by_address.is_empty()));
    }

    #[test]
    fn accepting_resumes_when_a_handshake_ends() {
        let limits = Arc::<ConnectionLimits>::default();
        let start = |node| limits.acquire(Handshake, address(node)).expect("start handshake");
        let mut handshakes: Vec<_> = (0..Handshake.limit() as u16).map(start).collect();
        let mut waiting = pin!(limits.wait_for_handshake_slot());
        let mut context = Context::from_waker(Waker::noop());
        assert!(waiting.as_mut().poll(&mut context).is_pending());
        handshakes[0].classify(Client).expect("admit client");
        assert!(waiting.poll(&mut context).is_ready());
    }
}
