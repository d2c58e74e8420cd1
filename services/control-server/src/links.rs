//! Connections that are not for the control plane: between data cores of nodes, on the same port. They are told apart
//! by what they say first.
//!
//! Both nodes show certificates as members do, and agree on keys. Then the connection leaves the control side, and data
//! cores seal what they send with these (decision 18). In a network of its own, a cluster can do without.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpStream};

use ashlar_io::{KEY_BYTES, LinkKeys};
use ashlar_proto::SERVER_NAME;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ConnectionCommon, Error as TlsError};
use tokio_rustls::server::TlsStream;

use crate::access::HANDSHAKE_MAX;
use crate::listener::{Admitted, Room};
use crate::plane::ControlPlane;

/// What data cores of different nodes tell each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Data {
    /// Encrypted and authenticated. Unencrypted connections are rejected.
    Sealed,
    /// It is in the clear, but for nodes that want it otherwise.
    Open,
}

/// What such a connection begins with, before the number of the core.
const GREETING: &[u8] = b"ashlar link, core ";

/// Bytes of the greeting: as many as HTTP/2's has.
pub(crate) const GREETING_BYTES: usize = 24;

/// A connection to a data core of this node. Dropped, it makes room for another.
#[derive(Debug)]
pub struct Link {
    /// The connection; the greeting has been read.
    pub stream: TcpStream,
    /// Which core.
    pub core: u16,
    /// With what messages are sealed, if they are.
    pub keys: Option<LinkKeys>,
    /// To be kept as long as the connection.
    pub room: Room,
}

/// What a connection to this core begins with.
pub fn greeting(core: u16) -> [u8; GREETING_BYTES] {
    let mut greeting = [b' '; GREETING_BYTES];
    greeting[..GREETING.len()].copy_from_slice(GREETING);
    greeting[GREETING.len()..].copy_from_slice(format!("{core:06}").as_bytes());
    greeting
}

/// The core that a greeting names.
pub(crate) fn core_of(greeting: &[u8]) -> Option<u16> {
    let number = greeting.strip_prefix(GREETING)?;
    std::str::from_utf8(number).ok()?.parse().ok()
}

/// These bytes may become a greeting.
pub(crate) fn may_be(bytes: &[u8]) -> bool {
    let common = bytes.len().min(GREETING.len());
    bytes.get(..common) == GREETING.get(..common)
}

/// What a node says when it has taken all that belongs to the handshake.
const READY: u8 = b'.';

/// By what keys are told from others that the same handshake could give (RFC 5705).
const LABEL: &[u8] = b"EXPORTER-ashlar-link";

/// The keys that both ends have after a handshake: first the one for what the client sends.
fn keys<T>(session: &ConnectionCommon<T>) -> Result<[[u8; KEY_BYTES]; 2], TlsError> {
    let both = session.export_keying_material([0; 2 * KEY_BYTES], LABEL, None)?;
    let (mut first, mut second) = ([0; KEY_BYTES], [0; KEY_BYTES]);
    first.copy_from_slice(&both[..KEY_BYTES]);
    second.copy_from_slice(&both[KEY_BYTES..]);
    Ok([first, second])
}

/// A connection that is to leave the control side.
fn released(stream: tokio::net::TcpStream) -> io::Result<TcpStream> {
    let stream = stream.into_std()?;
    // The ring waits by itself.
    stream.set_nonblocking(false)?;
    Ok(stream)
}

/// Connects to a core of another member, which is sure to be one.
///
/// # Errors
/// It is not reached; or, as `InvalidData`, it is none, or does not know how to do this.
pub async fn connect(
    plane: &ControlPlane,
    address: SocketAddr,
    core: u16,
) -> io::Result<(TcpStream, LinkKeys)> {
    let connecting = async {
        let unknown = || io::Error::new(ErrorKind::NotConnected, "this node knows no other members yet");
        let config = plane.trust.link().ok_or_else(unknown)?;
        let name = ServerName::try_from(SERVER_NAME).map_err(io::Error::other)?;
        let stream = tokio::net::TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let mut stream = TlsConnector::from(config).connect(name, stream).await?;
        stream.write_all(&greeting(core)).await?;
        stream.flush().await?;
        stream.read_exact(&mut [0]).await?;
        let (stream, session) = stream.into_inner();
        let [sent, received] = keys(&session).map_err(io::Error::other)?;
        Ok((released(stream)?, LinkKeys { sent, received }))
    };
    tokio::time::timeout(HANDSHAKE_MAX, connecting).await.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()))
}

/// Takes such a connection from another member.
pub(crate) async fn accept(mut stream: TlsStream<Admitted>) -> io::Result<Link> {
    let mut greeting = [0; GREETING_BYTES];
    stream.read_exact(&mut greeting).await?;
    let core = core_of(&greeting).ok_or(ErrorKind::InvalidData)?;
    // The client says nothing more before it has this: all that follows is for the data core.
    stream.write_all(&[READY]).await?;
    stream.flush().await?;
    let (admitted, session) = stream.into_inner();
    let [received, sent] = keys(&session).map_err(io::Error::other)?;
    let (stream, room) = admitted.leave();
    Ok(Link { stream: released(stream)?, core, keys: Some(LinkKeys { sent, received }), room })
}

/// The same without keys: the greeting is still to be read.
pub(crate) async fn accept_open(
    mut stream: tokio::net::TcpStream,
    core: u16,
    room: Room,
) -> io::Result<Link> {
    stream.read_exact(&mut [0; GREETING_BYTES]).await?;
    Ok(Link { stream: released(stream)?, core, keys: None, room })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_greeting_names_its_core() {
        for core in [0, 7, u16::MAX] {
            assert_eq!(core_of(&greeting(core)), Some(core));
        }
        assert!(may_be(b"") && may_be(b"ashlar") && !may_be(b"PRI * HTTP"));
        assert_eq!(core_of(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"), None);
    }
}
