//! Handshake for connections between data cores. They share the cluster port and are recognized by ALPN or by their
//! preamble.
//!
//! Both nodes authenticate with mutual TLS. The socket and the traffic secrets then move to a data core, which
//! continues the session with its own record layer (decision 43). Encryption can be disabled on a trusted network.

use std::fmt;
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;

use ashlar_control::ids::DiskId;
use ashlar_io::URGENT_SOCKET_PRIORITY;
use ashlar_proto::SERVER_NAME;
use ashlar_tls::{CipherSuite, KeyLimit, Role, Session, TrafficSecret};
use parking_lot::Mutex;
use socket2::SockRef;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{
    self, ClientConfig, Error as TlsError, ExtractedSecrets, KeyLog, PeerIncompatible, ServerConfig,
};
use tokio_rustls::server::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use zeroize::Zeroizing;

use crate::connection::{Connection, HANDSHAKE_MAX};
use crate::connection_limits::{ConnectionClass, ConnectionSlot};
use crate::pki::{Closing, PeerGuard};
use crate::plane::ControlPlane;

/// The start of a data link's preamble. The connection key follows.
const PREAMBLE_PREFIX: &[u8] = b"ashlar link, core ";

/// Length of the preamble, including the connection key as six hexadecimal digits.
pub(crate) const PREAMBLE_BYTES: usize = 24;

/// The key of a connection that only carries probes (CONTROL C52). It names a core that no node has.
pub const PROBE_KEY: u32 = 0xff_ffff;

/// An accepted connection for one of this node's data cores.
#[derive(Debug)]
pub struct Link {
    /// The socket, positioned after the preamble.
    pub stream: TcpStream,
    /// Identifies the source, and names the core that it would like to reach.
    pub connection_key: u32,
    /// The TLS session to continue, or `None` for plaintext.
    pub session: Option<Session>,
    /// The listener slot, to be held until the connection closes.
    pub slot: ConnectionSlot,
}

/// Returns the preamble for a connection with this key, which must be below 2^24.
pub fn preamble(connection_key: u32) -> [u8; PREAMBLE_BYTES] {
    let mut preamble = [b' '; PREAMBLE_BYTES];
    preamble[..PREAMBLE_PREFIX.len()].copy_from_slice(PREAMBLE_PREFIX);
    preamble[PREAMBLE_PREFIX.len()..].copy_from_slice(format!("{connection_key:06x}").as_bytes());
    preamble
}

/// Parses the connection key from a preamble.
pub(crate) fn parse_preamble(preamble: &[u8]) -> Option<u32> {
    let number = preamble.strip_prefix(PREAMBLE_PREFIX)?;
    u32::from_str_radix(std::str::from_utf8(number).ok()?, 16).ok()
}

/// Returns whether `bytes` could be the start of a preamble.
pub(crate) fn is_preamble_prefix(bytes: &[u8]) -> bool {
    let len = bytes.len().min(PREAMBLE_PREFIX.len());
    bytes.get(..len) == PREAMBLE_PREFIX.get(..len)
}

/// Sent by the server once it has consumed the whole handshake.
const READY: u8 = b'.';

/// Collects the traffic secrets of one connection. rustls's secret extraction yields only the keys derived from them,
/// which are not enough for a KeyUpdate.
#[derive(Default)]
pub(crate) struct SecretLog {
    client: Mutex<Zeroizing<Vec<u8>>>,
    server: Mutex<Zeroizing<Vec<u8>>>,
}

impl fmt::Debug for SecretLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SecretLog").finish_non_exhaustive()
    }
}

impl KeyLog for SecretLog {
    fn log(&self, label: &str, _client_random: &[u8], secret: &[u8]) {
        match label {
            "CLIENT_TRAFFIC_SECRET_0" => self.client.lock().extend_from_slice(secret),
            "SERVER_TRAFFIC_SECRET_0" => self.server.lock().extend_from_slice(secret),
            _ => {}
        }
    }
}

impl SecretLog {
    /// Returns an acceptor for one connection that may turn out to be a data link, and the log of its secrets.
    pub(crate) fn acceptor(config: &ServerConfig) -> (TlsAcceptor, Arc<Self>) {
        let mut config = config.clone();
        let log = Arc::<Self>::default();
        config.key_log = Arc::<Self>::clone(&log);
        config.enable_secret_extraction = true;
        (Arc::new(config).into(), log)
    }

    fn connector(config: &ClientConfig) -> (TlsConnector, Arc<Self>) {
        let mut config = config.clone();
        let log = Arc::<Self>::default();
        config.key_log = Arc::<Self>::clone(&log);
        config.enable_secret_extraction = true;
        (Arc::new(config).into(), log)
    }

    /// Ends rustls's part in a connection and returns what a data core needs to continue it.
    fn extract(&self, connection: rustls::Connection) -> Result<Session, TlsError> {
        let role = match connection {
            rustls::Connection::Client(_) => Role::Client,
            rustls::Connection::Server(_) => Role::Server,
        };
        let suite =
            connection.negotiated_cipher_suite().and_then(|suite| CipherSuite::from_id(suite.suite().into()));
        let suite = suite.ok_or(PeerIncompatible::NoCipherSuitesInCommon)?;
        let ExtractedSecrets { tx: (sent, _), rx: (received, _) } = connection.dangerous_extract_secrets()?;
        let (by_client, by_server) = if role == Role::Client { (sent, received) } else { (received, sent) };
        let client = TrafficSecret::new(&self.client.lock(), by_client);
        let server = TrafficSecret::new(&self.server.lock(), by_server);
        Ok(Session { role, suite, client, server, key_limit: KeyLimit::STANDARD })
    }
}

/// Detaches a socket from tokio for use by a data core.
fn detach(stream: tokio::net::TcpStream) -> io::Result<TcpStream> {
    let stream = stream.into_std()?;
    // Use blocking mode: io_uring polls for readiness itself.
    stream.set_nonblocking(false)?;
    Ok(stream)
}

/// Opens an authenticated connection to another member. While the guard is held, removing that member closes it.
///
/// # Errors
/// Fails if the peer is unreachable, or with `InvalidData` if the TLS handshake fails.
pub async fn connect(
    plane: &ControlPlane,
    address: SocketAddr,
    connection_key: u32,
) -> io::Result<(TcpStream, Session, PeerGuard)> {
    let connecting = async {
        let unknown = || io::Error::new(ErrorKind::NotConnected, "this node has no certificate yet");
        let config = plane.pki.link().ok_or_else(unknown)?;
        let name = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
        let stream = tokio::net::TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let (connector, secrets) = SecretLog::connector(&config);
        let mut stream = connector.connect(name, Connection::new(stream, ())).await?;
        plane.pki.wait_for_probes().await;
        let (connection, session) = stream.get_ref();
        let guard = plane.pki.admit(session.peer_certificates(), &connection.stream, Closing::Immediate)?;
        stream.write_all(&preamble(connection_key)).await?;
        stream.flush().await?;
        stream.read_exact(&mut [0]).await?;
        let (connection, session) = stream.into_inner();
        let stream = detach(connection.stream)?;
        let session = secrets.extract(session.into()).map_err(io::Error::other)?;
        Ok((stream, session, guard))
    };
    tokio::time::timeout(HANDSHAKE_MAX, connecting).await.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()))
}

/// Opens a non-blocking connection for probes to the member with this disk ID. The peer discards what it receives.
///
/// # Errors
/// Fails like [`connect`], and if another member has the address.
pub async fn connect_for_probes(
    plane: &ControlPlane,
    address: SocketAddr,
    disk: DiskId,
) -> io::Result<(TcpStream, PeerGuard)> {
    let (stream, _, guard) = connect(plane, address, PROBE_KEY).await?;
    plane.check_peer(guard.peer(), disk).map_err(|status| io::Error::other(status.message().to_owned()))?;
    stream.set_nonblocking(true)?;
    SockRef::from(&stream).set_priority(URGENT_SOCKET_PRIORITY)?;
    Ok((stream, guard))
}

/// Accepts a data link on an authenticated TLS connection.
pub(crate) async fn accept(mut stream: TlsStream<Connection>, secrets: &SecretLog) -> io::Result<Link> {
    let mut preamble = [0; PREAMBLE_BYTES];
    stream.read_exact(&mut preamble).await?;
    let connection_key = parse_preamble(&preamble).ok_or(ErrorKind::InvalidData)?;
    // The client waits for this byte, so TLS cannot have buffered anything meant for the data core.
    stream.write_all(&[READY]).await?;
    stream.flush().await?;
    let (connection, handshake) = stream.into_inner();
    let session = secrets.extract(handshake.into()).map_err(io::Error::other)?;
    let (stream, slot) = connection.into_parts();
    Ok(Link { stream: detach(stream)?, connection_key, session: Some(session), slot })
}

/// Accepts a plaintext data link and consumes its preamble.
pub(crate) async fn accept_plaintext(
    mut stream: tokio::net::TcpStream,
    connection_key: u32,
    mut slot: ConnectionSlot,
) -> io::Result<Link> {
    slot.classify(ConnectionClass::DataLink)?;
    stream.read_exact(&mut [0; PREAMBLE_BYTES]).await?;
    Ok(Link { stream: detach(stream)?, connection_key, session: None, slot })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preamble_round_trips() {
        for connection_key in [0, 7, 0xff_ffff] {
            assert_eq!(parse_preamble(&preamble(connection_key)), Some(connection_key));
        }
        assert!(is_preamble_prefix(b""));
        assert!(is_preamble_prefix(b"ashlar"));
        assert!(!is_preamble_prefix(b"PRI * HTTP"));
        assert_eq!(parse_preamble(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"), None);
    }
}
