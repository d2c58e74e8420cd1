//! Accepts connections on one core, enforces connection limits and spawns a handshake task for each.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ashlar_reactor::net::{Listener, Stream, StreamOptions};
use ashlar_reactor::numa::NumaNode;
use ashlar_reactor::{Notify, first, now, timeout};

use crate::backend::OpenBackend;
use crate::inventory::Portal;
use crate::target::core_state::CoreState;
use crate::transport::handshake::{self, Handshake};
use crate::transport::log_limiter::LogLimiter;
use crate::transport::placement;
use crate::transport::tls::{self, AcceptedConnection, GeneratedKeys};

/// Backoff after a failed accept, which usually means temporary file descriptor exhaustion.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// Active listeners, and per-peer counts of connections that have not completed Connect.
#[derive(Default)]
pub(crate) struct Acceptors {
    portals: RefCell<Vec<Rc<Notify>>>,
    /// NUMA nodes of the local addresses, as of the last time a portal was added.
    nic_nodes: RefCell<BTreeMap<IpAddr, NumaNode>>,
    unbound: RefCell<HashMap<IpAddr, usize>>,
    unbound_total: Cell<usize>,
    /// Number of anonymous discovery controllers.
    pub(crate) discovery_total: Cell<usize>,
    pub(super) generated_keys: RefCell<GeneratedKeys>,
    /// Rate-limits log messages about failed accepts.
    failure_log: LogLimiter,
    /// Rate-limits log messages about rejected connections and Connect commands.
    pub(super) rejection_log: LogLimiter,
    /// Rate-limits log messages about failed authentication.
    pub(crate) authentication_log: LogLimiter,
}

impl Acceptors {
    /// Returns the NUMA node of the network interface that has the address `local`.
    pub(super) fn nic_node(&self, local: SocketAddr) -> Option<NumaNode> {
        self.nic_nodes.borrow().get(&local.ip()).copied()
    }

    /// Stops listening on all portals.
    pub(crate) fn remove_all(&self) {
        self.portals.take().iter().for_each(|stop| stop.notify_one());
    }
}

/// Starts listening on a portal and returns the bound address.
pub(crate) fn listen<F: OpenBackend>(
    state: &Rc<CoreState<F>>,
    portal: Portal,
    nic_nodes: BTreeMap<IpAddr, NumaNode>,
) -> std::io::Result<SocketAddr> {
    state.acceptors.nic_nodes.replace(nic_nodes);
    let listener = Listener::bind(&portal.listen)?;
    let address = listener.local_address();
    let stop = Rc::new(Notify::new());
    state.acceptors.portals.borrow_mut().push(Rc::clone(&stop));
    let state = Rc::clone(state);
    ashlar_reactor::spawn(async move {
        // Either the target or the core stops.
        let ended = first(stop.notified(), ashlar_reactor::stop_requested());
        let _ = first(accept_all(&state, listener, Portal { listen: address, ..portal }), ended).await;
    });
    Ok(address)
}

async fn accept_all<F: OpenBackend>(state: &Rc<CoreState<F>>, mut listener: Listener, portal: Portal) {
    loop {
        match listener.accept().await {
            Ok(stream) => handle_connection(state, stream, portal),
            Err(error) => {
                if let Some(suppressed) = state.acceptors.failure_log.allow(now()) {
                    tracing::warn!(portal = %portal.listen, %error, suppressed, "failed to accept connection");
                }
                ashlar_reactor::sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}

fn handle_connection<F: OpenBackend>(state: &Rc<CoreState<F>>, stream: Stream, portal: Portal) {
    // The peer may already have disconnected, which is not an error.
    let (Ok(peer), Ok(local)) = (stream.peer_address(), stream.local_address()) else { return };
    let limits = state.shared.limits;
    if !state.shared.connection_counts.admit(limits.connections) {
        if let Some(suppressed) = state.acceptors.rejection_log.allow(now()) {
            tracing::warn!(%peer, suppressed, "connection refused: connection limit reached");
        }
        return;
    }
    let slot = ConnectionSlot { state: Rc::clone(state), peer: peer.ip() };
    let unbound = {
        let mut peers = state.acceptors.unbound.borrow_mut();
        let count = peers.entry(peer.ip()).or_default();
        *count += 1;
        *count
    };
    state.acceptors.unbound_total.update(|total| total + 1);
    // A peer's first handshake is always allowed, so that a flood from other addresses does not lock it out.
    let is_flooded = unbound > 1 && state.acceptors.unbound_total.get() > limits.anonymous_connections();
    if unbound > limits.unbound_connections_per_peer || is_flooded {
        state.shared.connection_counts.refused.fetch_add(1, Ordering::Relaxed);
        if let Some(suppressed) = state.acceptors.rejection_log.allow(now()) {
            tracing::warn!(%peer, suppressed, "connection refused: too many pending handshakes from this peer");
        }
        return;
    }
    let options = StreamOptions { user_timeout: limits.peer_timeout, ..StreamOptions::default() };
    if let Err(error) = stream.set_options(options) {
        tracing::debug!(%peer, %error, "failed to set socket options");
    }
    let state = Rc::clone(state);
    ashlar_reactor::spawn(async move {
        let deadline = now() + limits.connect_timeout;
        let negotiation = async {
            let (accepted, received) = tls::accept(&state, stream.clone(), peer, deadline).await?;
            let handshake =
                timeout(deadline.since(now()), handshake::negotiate(&accepted.stream, received)).await;
            Some((accepted, handshake.ok()?))
        };
        // An idle peer must not prevent the core from stopping.
        let Ok(negotiation) = first(negotiation, ashlar_reactor::stop_requested()).await else {
            return stream.shut_down();
        };
        match negotiation {
            Some((accepted, Ok(Handshake { params, connect, surplus }))) => {
                // A stream can move to another core only if it has no clone.
                drop(stream);
                let AcceptedConnection { stream, identity, credentials } = accepted;
                let pending = placement::PendingConnection {
                    stream,
                    identity,
                    credentials,
                    params,
                    connect,
                    surplus,
                    portal,
                    local,
                    peer,
                    slot,
                };
                placement::place(&state, pending).await;
            }
            Some((accepted, Err(error))) => handshake::reject(&accepted.stream, error).await,
            None => {
                tracing::debug!(%peer, "connection dropped: it failed or timed out before Connect");
                stream.shut_down();
            }
        }
    });
}

/// Counts a connection against the total and per-peer limits during its handshake.
pub(crate) struct ConnectionSlot<F: OpenBackend> {
    state: Rc<CoreState<F>>,
    peer: IpAddr,
}

impl<F: OpenBackend> ConnectionSlot<F> {
    /// Releases the per-peer count and transfers the total count to the new queue.
    pub(crate) fn keep(self) {
        self.state.shared.connection_counts.connections.fetch_add(1, Ordering::AcqRel);
    }
}

impl<F: OpenBackend> Drop for ConnectionSlot<F> {
    fn drop(&mut self) {
        self.state.shared.connection_counts.connections.fetch_sub(1, Ordering::AcqRel);
        self.state.acceptors.unbound_total.update(|total| total - 1);
        let mut peers = self.state.acceptors.unbound.borrow_mut();
        if let Some(count) = peers.get_mut(&self.peer) {
            *count -= 1;
            if *count == 0 {
                peers.remove(&self.peer);
            }
        }
    }
}
