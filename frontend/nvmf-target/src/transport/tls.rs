//! The TLS handshake of a connection whose host begins one (NVME N23).

use std::net::SocketAddr;
use std::sync::Arc;

use ashlar_auth::dhchap::{Failure, Parties};
use ashlar_auth::tls::{Accepted, FIRST_BYTE, ServerHandshake, Step, TlsHandshakeError};
use ashlar_auth::{Credentials, Overloaded, TlsCredential};
use ashlar_reactor::net::{MaybeTlsStream, Stream};
use ashlar_reactor::{Instant, now, timeout};

use crate::backend::OpenBackend;
use crate::limits::CONNECT_GRACE_PERIOD;
use crate::target::core_state::CoreState;

#[derive(Debug, thiserror::Error)]
enum AcceptError {
    #[error(transparent)]
    Handshake(#[from] TlsHandshakeError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Overloaded(#[from] Overloaded),
    #[error("the host did not finish the TLS handshake in time")]
    Timeout,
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
    deadline: Instant,
) -> Option<(AcceptedConnection, Vec<u8>)> {
    let Ok(Ok(Some(received))) = timeout(deadline.since(now()), stream.receive_at_most(1)).await else {
        return None;
    };
    let first = received.to_vec();
    drop(received);
    if first != [FIRST_BYTE] {
        let stream = MaybeTlsStream::plaintext(stream);
        let connection = AcceptedConnection { stream, identity: None, credentials: Credentials::default() };
        return Some((connection, first));
    }
    let record_failure = |error: AcceptError| {
        let (identity, failure) = match &error {
            AcceptError::Handshake(error) => (error.identity(), Failure::TlsHandshake),
            AcceptError::Io(_) => (None, Failure::TlsHandshake),
            AcceptError::Overloaded(_) => (None, Failure::Overloaded),
            AcceptError::Timeout => (None, Failure::Timeout),
        };
        state.context.record_failure_with_cause(identity, peer, failure, &error);
    };
    let result = timeout(deadline.since(now()), handshake(state, &stream, peer)).await;
    let Accepted { session, identity, key } = match result.unwrap_or(Err(AcceptError::Timeout)) {
        Ok(accepted) => accepted,
        Err(error) => {
            record_failure(error);
            return None;
        }
    };
    let stream = MaybeTlsStream::encrypted(stream, session).ok()?;
    let connection =
        AcceptedConnection { stream, identity: Some(identity), credentials: Credentials::from_tls(key) };
    Some((connection, Vec::new()))
}

/// Continues after the first byte. Only the I/O runs on this core.
async fn handshake<F: OpenBackend>(
    state: &CoreState<F>,
    stream: &Stream,
    peer: SocketAddr,
) -> Result<Accepted, AcceptError> {
    let mut handshake = ServerHandshake::default();
    let mut has_waited = false;
    let mut record = stream.receive_tls_record(vec![FIRST_BYTE]).await?;
    loop {
        let inventory = Arc::clone(&state.context.inventory());
        let generated = state.acceptors.generated_keys.borrow().clone();
        let now = now();
        let keys = move |identity: &Parties| match inventory.security(&identity.subsystem) {
            Some(policy) if policy.allows_concatenation(&identity.host) => {
                generated.find(identity, now).collect()
            }
            Some(policy) => {
                policy.tls_keys(&identity.host).iter().cloned().map(TlsCredential::Configured).collect()
            }
            None => Vec::new(),
        };
        let job = move || {
            let step = handshake.step(&record, keys);
            (step, handshake)
        };
        let (Step { output, result }, returned) = state.shared.workers.run(peer.ip(), job).await?;
        handshake = returned;
        // As for Connect, the host may be ahead of this node's copy of the configuration.
        if matches!(result, Err(TlsHandshakeError::UnknownIdentity(_))) && !has_waited {
            ashlar_reactor::sleep(CONNECT_GRACE_PERIOD).await;
            record = Vec::new();
            has_waited = true;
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
