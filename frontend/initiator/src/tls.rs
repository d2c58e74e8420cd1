//! The TLS handshake of a queue (NVMe-TCP 1.0 §3.6.1). A host that has a key never falls back to plaintext.

use std::net::SocketAddr;

use ashlar_auth::TlsCredential;
use ashlar_auth::dhchap::Parties;
use ashlar_auth::tls::{ClientHandshake, Step, TlsHandshakeError};
use ashlar_nvme::Nqn;
use ashlar_reactor::net::{MaybeTlsStream, Stream};

use crate::config::HostConfig;
use crate::error::HostError;

/// Connects to `address`, with TLS if there is a key.
pub(crate) async fn connect(
    address: SocketAddr,
    subsystem: &Nqn,
    config: &HostConfig,
    key: Option<&TlsCredential>,
) -> Result<MaybeTlsStream, HostError> {
    let stream = Stream::connect(&address, config.stream).await;
    let stream = stream.map_err(|error| HostError::Connect { address, cause: error.to_string() })?;
    let Some(key) = key else { return Ok(MaybeTlsStream::plaintext(stream)) };
    let failed = |cause| HostError::Tls { address, cause };
    let broken = |error: std::io::Error| failed(TlsHandshakeError::Protocol(error.to_string()));
    let identity = Parties { host: config.host_nqn.clone(), subsystem: subsystem.clone() };
    let mut handshake = ClientHandshake::new(key, &identity).map_err(failed)?;
    let mut record = Vec::new();
    loop {
        let Step { output, result } = handshake.step(&record);
        let sent = stream.send_bytes(&output).await;
        let session = result.map_err(failed)?;
        sent.map_err(broken)?;
        if let Some(session) = session {
            let stream = MaybeTlsStream::encrypted(stream, session);
            return stream.map_err(|error| failed(TlsHandshakeError::Internal(error.to_string())));
        }
        record = stream.receive_tls_record(Vec::new()).await.map_err(broken)?;
    }
}
