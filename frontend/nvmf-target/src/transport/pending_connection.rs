//! A connection on the accepting core, between its Connect command and its placement on a core.

use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::atomic::Ordering;

use ashlar_auth::Credentials;
use ashlar_auth::dhchap::Parties;
use ashlar_reactor::net::MaybeTlsStream;

use crate::backend::OpenBackend;
use crate::inventory::Portal;
use crate::target::core_state::CoreState;
use crate::transport::handshake::{Connect, ConnectionParams};

/// A connection that has sent Connect and awaits placement.
pub(crate) struct PendingConnection<F: OpenBackend> {
    pub(crate) stream: MaybeTlsStream,
    /// The names in the PSK identity, if the connection uses TLS.
    pub(crate) identity: Option<Parties>,
    pub(crate) credentials: Credentials,
    pub(crate) params: ConnectionParams,
    pub(crate) connect: Connect,
    pub(crate) surplus: Vec<u8>,
    pub(crate) portal: Portal,
    pub(crate) local: SocketAddr,
    pub(crate) peer: SocketAddr,
    pub(crate) slot: ConnectionSlot<F>,
}

/// Counts a connection against the total and per-peer limits during its handshake.
pub(crate) struct ConnectionSlot<F: OpenBackend> {
    state: Rc<CoreState<F>>,
    peer: IpAddr,
}

impl<F: OpenBackend> ConnectionSlot<F> {
    /// The connection must have been admitted to the total count.
    pub(super) fn new(state: Rc<CoreState<F>>, peer: IpAddr) -> Self {
        state.acceptors.add_unbound(peer);
        Self { state, peer }
    }

    /// Releases the per-peer count and transfers the total count to the new queue.
    pub(crate) fn keep(self) {
        self.state.shared.connection_counts.connections.fetch_add(1, Ordering::AcqRel);
    }
}

impl<F: OpenBackend> Drop for ConnectionSlot<F> {
    fn drop(&mut self) {
        self.state.shared.connection_counts.connections.fetch_sub(1, Ordering::AcqRel);
        self.state.acceptors.remove_unbound(self.peer);
    }
}
