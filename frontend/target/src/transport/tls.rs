//! The TLS handshake of a connection whose host begins one (NVME N22, N23). The caller applies the timeout.

use std::net::SocketAddr;
use std::sync::Arc;

use ashlar_auth::dhchap::{Failure, Parties};
use ashlar_auth::tls::{Accepted, FIRST_BYTE, ServerHandshake, Step, TlsHandshakeError};
use ashlar_auth::{Credentials, Overloaded, Requirement};
use ashlar_reactor::net::{MaybeTlsStream, Stream};

use crate::backend::OpenBackend;
use crate::limits::CONNECT_GRACE_PERIOD;
use crate::target::core_state::CoreState;
use crate::transport::placement::PendingConnection;

#[derive(Debug, thiserror::Error)]
enum AcceptError {
    #[error(transparent)]
    Handshake(#[from] TlsHandshakeError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Overloaded(#[from] Overloaded),
}

/// A connection that is ready for ICReq.
pub(super) struct AcceptedConnection {
    pub(super) stream: MaybeTlsStream,
    /// The names in the PSK identity, if the connection uses TLS.
    pub(super) identity: Option<Parties>,
    pub(super) credentials: Credentials,
}

/// Returns the connection and what has been received of its ICReq, or `None` if it must be closed.
pub(super) async fn accept<F: OpenBackend>(
    state: &CoreState<F>,
    stream: Stream,
    peer: SocketAddr,
) -> Option<(AcceptedConnection, Vec<u8>)> {
    let first = stream.receive_at_most(1).await.ok()??.to_vec();
    if first != [FIRST_BYTE] {
        let (stream, credentials) = (MaybeTlsStream::plaintext(stream), Credentials::default());
        return Some((AcceptedConnection { stream, identity: None, credentials }, first));
    }
    let record_failure = |error: AcceptError| {
        let (identity, failure) = match &error {
            AcceptError::Handshake(error) => (error.identity(), Failure::TlsHandshake),
            AcceptError::Io(_) => (None, Failure::TlsHandshake),
            AcceptError::Overloaded(_) => (None, Failure::Overloaded),
        };
        state.record_failure_with_cause(identity, peer, failure, &error);
    };
    let Accepted { session, identity, key } =
        handshake(state, &stream, peer).await.map_err(record_failure).ok()?;
    let stream = MaybeTlsStream::encrypted(stream, session).ok()?;
    let credentials = Credentials { tls: Some(key), dhchap: None };
    Some((AcceptedConnection { stream, identity: Some(identity), credentials }, Vec::new()))
}

/// Continues after the first byte. Only the I/O runs on this core.
async fn handshake<F: OpenBackend>(
    state: &CoreState<F>,
    stream: &Stream,
    peer: SocketAddr,
) -> Result<Accepted, AcceptError> {
    let (mut handshake, mut has_waited) = (ServerHandshake::default(), false);
    let mut record = stream.receive_tls_record(vec![FIRST_BYTE]).await?;
    loop {
        let inventory = Arc::clone(&state.inventory.borrow());
        let keys = move |identity: &Parties| {
            let policy = inventory.security(&identity.subsystem);
            policy.map_or_else(Vec::new, |policy| policy.tls_keys(&identity.host).to_vec())
        };
        let job = move || (handshake.step(&record, keys), handshake);
        let (Step { output, result }, returned) = state.shared.workers.run(peer.ip(), job).await?;
        handshake = returned;
        // As for Connect, the host may be ahead of this node's copy of the configuration.
        if matches!(result, Err(TlsHandshakeError::UnknownIdentity(_))) && !has_waited {
            ashlar_reactor::sleep(CONNECT_GRACE_PERIOD).await;
            (record, has_waited) = (Vec::new(), true);
            continue;
        }
        let sent = stream.send_bytes(&output).await;
        if let Some(accepted) = result? {
            return Ok(accepted);
        }
        sent?;
        record = stream.receive_tls_record(Vec::new()).await?;
    }
}

/// Checks a Connect against the connection's PSK identity or, without TLS, against the portal.
pub(super) fn check_connect<F: OpenBackend>(
    pending: &PendingConnection<F>,
) -> Result<(), (Parties, Failure)> {
    // Placement rejects invalid NQNs.
    let (Ok(host), Ok(subsystem)) = (pending.connect.data.host(), pending.connect.data.subsystem()) else {
        return Ok(());
    };
    let named = Parties { host, subsystem };
    match &pending.identity {
        Some(identity) if *identity != named => Err((identity.clone(), Failure::TlsIdentity)),
        None if pending.portal.tls == Requirement::Required => Err((named, Failure::TlsRequired)),
        Some(_) | None => Ok(()),
    }
}
