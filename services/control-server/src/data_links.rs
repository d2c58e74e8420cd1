//! Handshake for connections between data cores. They share the cluster port and are recognized by ALPN or by their
//! preamble.
//!
//! Both nodes authenticate with mutual TLS and export keys from the session. The socket then moves to a data core,
//! which encrypts its own frames with those keys (decision 18). Encryption can be disabled on a trusted network.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpStream};

use ashlar_io::{KEY_BYTES, LinkKeys};
use ashlar_proto::SERVER_NAME;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ConnectionCommon, Error as TlsError};
use tokio_rustls::server::TlsStream;

use crate::auth::HANDSHAKE_MAX;
use crate::connection_limits::{ConnectionClass, ConnectionSlot};
use crate::listener::Connection;
use crate::plane::ControlPlane;

/// The encryption policy for replication traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkSecurity {
    /// Encrypted and authenticated. Unencrypted connections are rejected.
    Encrypted,
    /// Traffic is plaintext unless the peer requires encryption.
    Plaintext,
}

/// The start of a data link's preamble. The connection key follows.
const PREAMBLE_PREFIX: &[u8] = b"ashlar link, core ";

/// Length of the preamble, including the six-digit connection key.
pub(crate) const PREAMBLE_BYTES: usize = 24;

/// An accepted connection for one of this node's data cores.
#[derive(Debug)]
pub struct Link {
    /// The socket, positioned after the preamble.
    pub stream: TcpStream,
    /// Identifies the source. Connections with equal keys must be served by the same core.
    pub connection_key: u16,
    /// Encryption keys, or `None` for plaintext.
    pub keys: Option<LinkKeys>,
    /// The listener slot, to be held until the connection closes.
    pub slot: ConnectionSlot,
}

/// Returns the preamble for a connection with this key.
pub fn preamble(connection_key: u16) -> [u8; PREAMBLE_BYTES] {
    let mut preamble = [b' '; PREAMBLE_BYTES];
    preamble[..PREAMBLE_PREFIX.len()].copy_from_slice(PREAMBLE_PREFIX);
    preamble[PREAMBLE_PREFIX.len()..].copy_from_slice(format!("{connection_key:06}").as_bytes());
    preamble
}

/// Parses the connection key from a preamble.
pub(crate) fn parse_preamble(preamble: &[u8]) -> Option<u16> {
    let number = preamble.strip_prefix(PREAMBLE_PREFIX)?;
    std::str::from_utf8(number).ok()?.parse().ok()
}

/// Returns whether `bytes` could be the start of a preamble.
pub(crate) fn is_preamble_prefix(bytes: &[u8]) -> bool {
    let len = bytes.len().min(PREAMBLE_PREFIX.len());
    bytes.get(..len) == PREAMBLE_PREFIX.get(..len)
}

/// Sent by the server once it has consumed the whole handshake.
const READY: u8 = b'.';

/// The TLS exporter label (RFC 5705).
const EXPORTER_LABEL: &[u8] = b"EXPORTER-ashlar-link";

/// Exports the link keys: client-to-server first, then server-to-client.
fn export_keys<T>(session: &ConnectionCommon<T>) -> Result<[[u8; KEY_BYTES]; 2], TlsError> {
    let both = session.export_keying_material([0; 2 * KEY_BYTES], EXPORTER_LABEL, None)?;
    let (mut first, mut second) = ([0; KEY_BYTES], [0; KEY_BYTES]);
    first.copy_from_slice(&both[..KEY_BYTES]);
    second.copy_from_slice(&both[KEY_BYTES..]);
    Ok([first, second])
}

/// Detaches a socket from tokio for use by a data core.
fn detach(stream: tokio::net::TcpStream) -> io::Result<TcpStream> {
    let stream = stream.into_std()?;
    // Use blocking mode: io_uring polls for readiness itself.
    stream.set_nonblocking(false)?;
    Ok(stream)
}

/// Opens an authenticated connection to another member.
///
/// # Errors
/// Fails if the peer is unreachable, or with `InvalidData` if the TLS handshake fails.
pub async fn connect(
    plane: &ControlPlane,
    address: SocketAddr,
    connection_key: u16,
) -> io::Result<(TcpStream, LinkKeys)> {
    let connecting = async {
        let unknown =
            || io::Error::new(ErrorKind::NotConnected, "this node does not have the cluster CA yet");
        let config = plane.pki.link().ok_or_else(unknown)?;
        let name = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
        let stream = tokio::net::TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let mut stream = TlsConnector::from(config).connect(name, stream).await?;
        stream.write_all(&preamble(connection_key)).await?;
        stream.flush().await?;
        stream.read_exact(&mut [0]).await?;
        let (stream, session) = stream.into_inner();
        let [sent, received] = export_keys(&session).map_err(io::Error::other)?;
        Ok((detach(stream)?, LinkKeys { sent, received }))
    };
    tokio::time::timeout(HANDSHAKE_MAX, connecting).await.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()))
}

/// Accepts a data link on an authenticated TLS connection.
pub(crate) async fn accept(mut stream: TlsStream<Connection>) -> io::Result<Link> {
    let mut preamble = [0; PREAMBLE_BYTES];
    stream.read_exact(&mut preamble).await?;
    let connection_key = parse_preamble(&preamble).ok_or(ErrorKind::InvalidData)?;
    // The client waits for this byte, so TLS cannot have buffered anything meant for the data core.
    stream.write_all(&[READY]).await?;
    stream.flush().await?;
    let (connection, session) = stream.into_inner();
    let [received, sent] = export_keys(&session).map_err(io::Error::other)?;
    let (stream, slot) = connection.into_parts();
    Ok(Link { stream: detach(stream)?, connection_key, keys: Some(LinkKeys { sent, received }), slot })
}

/// Accepts a plaintext data link and consumes its preamble.
pub(crate) async fn accept_plaintext(
    mut stream: tokio::net::TcpStream,
    connection_key: u16,
    mut slot: ConnectionSlot,
) -> io::Result<Link> {
    slot.classify(ConnectionClass::DataLink)?;
    stream.read_exact(&mut [0; PREAMBLE_BYTES]).await?;
    Ok(Link { stream: detach(stream)?, connection_key, keys: None, slot })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preamble_round_trips() {
        for connection_key in [0, 7, u16::MAX] {
            assert_eq!(parse_preamble(&preamble(connection_key)), Some(connection_key));
        }
        assert!(
            is_preamble_prefix(b"") && is_preamble_prefix(b"ashlar") && !is_preamble_prefix(b"PRI * HTTP")
        );
        assert_eq!(parse_preamble(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"), None);
    }
}
