//! Accepts connections on one core, enforces connection limits and spawns a handshake task for each.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ashlar_reactor::net::{Listener, Stream, StreamOptions};
use ashlar_reactor::numa::NumaNode;
use ashlar_reactor::{first, now, timeout};

use crate::backend::OpenBackend;
use crate::inventory::Portal;
use crate::target::core_state::CoreState;
use crate::target::shares::ConnectionShortage;
use crate::transport::handshake::{self, Handshake};
use crate::transport::pending_connection::{ConnectionSlot, PendingConnection};
use crate::transport::placement;
use crate::transport::tls::{self, AcceptedConnection};

/// Backoff after a failed accept, which usually means temporary file descriptor exhaustion.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// Starts listening on a portal and returns the bound address.
pub(crate) fn listen<F: OpenBackend>(
    state: &Rc<CoreState<F>>,
    portal: Portal,
    nic_nodes: BTreeMap<IpAddr, NumaNode>,
) -> std::io::Result<SocketAddr> {
    state.acceptors.set_nic_nodes(nic_nodes);
    let listener = Listener::bind(&portal.listen)?;
    let address = listener.local_address();
    let stop = state.acceptors.add_portal(address);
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
        state.shared.record_shortage(now(), ConnectionShortage::Total(limits.connections));
        if let Some(suppressed) = state.acceptors.rejection_log.allow(now()) {
            tracing::warn!(%peer, suppressed, "connection refused: connection limit reached");
        }
        return;
    }
    let slot = ConnectionSlot::new(Rc::clone(state), peer.ip());
    let unbound = state.acceptors.unbound_from(peer.ip());
    // A peer's first handshake is always allowed, so that a flood from other addresses does not lock it out.
    let is_flooded = unbound > 1 && state.acceptors.unbound_total() > limits.anonymous_connections();
    if unbound > limits.unbound_connections_per_peer || is_flooded {
        state.shared.connection_counts.refused.fetch_add(1, Ordering::Relaxed);
        if let Some(suppressed) = state.acceptors.rejection_log.allow(now()) {
            tracing::warn!(%peer, suppressed, "connection refused: too many pending handshakes from this peer");
        }
        return;
    }
    let options = StreamOptions { user_timeout: limits.peer_timeout };
    if let Err(error) = stream.set_options(options) {
        tracing::debug!(%peer, %error, "failed to set socket options");
    }
    ashlar_reactor::spawn(establish(Rc::clone(state), stream, portal, local, peer, slot));
}

/// Runs the TLS and NVMe/TCP handshakes, then has the connection placed on a core.
async fn establish<F: OpenBackend>(
    state: Rc<CoreState<F>>,
    stream: Stream,
    portal: Portal,
    local: SocketAddr,
    peer: SocketAddr,
    slot: ConnectionSlot<F>,
) {
    let deadline = now() + state.shared.limits.connect_timeout;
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
            let pending = PendingConnection {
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
}
