//! TLS 1.3 with pre-shared keys for NVMe/TCP (NVMe-TCP 1.0 §3.6.1, NVME N23).
//!
//! OpenSSL performs the handshake on memory buffers. The caller passes in one whole record at a time, so that nothing
//! beyond the handshake is consumed, and then continues the [`Session`](ashlar_tls::Session) with `ashlar-tls`.
//!
//! | module | contents |
//! |---|---|
//! | `psk` | PSK identities, and the derivation of a TLS PSK from a configured key |
//! | `client`, `server` | the two sides of the handshake |
//! | `engine` | OpenSSL's configuration and buffers |
//! | `callbacks` | the PSK callbacks, which the `openssl` crate does not wrap |

mod callbacks;
mod client;
mod engine;
mod psk;
mod server;
#[cfg(test)]
mod tests;

pub use client::ClientHandshake;
pub use server::{Accepted, ServerHandshake};

use crate::dhchap::Parties;

/// The first byte of a TLS connection: the content type of a handshake record. No PDU type has this value.
pub const FIRST_BYTE: u8 = 22;

/// The result of passing one record to a handshake.
#[derive(Debug)]
pub struct Step<T> {
    /// Records to send to the peer; after a failure, an alert or nothing.
    pub output: Vec<u8>,
    /// `None` if the handshake needs another record.
    pub result: Result<Option<T>, TlsHandshakeError>,
}

/// Why a handshake failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TlsHandshakeError {
    /// The client offered no PSK identity in the format of NVMe/TCP.
    #[error("the host offered no NVMe PSK identity")]
    NoIdentity,
    /// The server has no key for the client's identities, of which this is the first.
    #[error("the host's PSK identity matches no configured key")]
    UnknownIdentity(Parties),
    /// The handshake failed with every key that matches this identity.
    #[error("the host has a different key, or no parameters in common: {1}")]
    Rejected(Parties, String),
    /// The peer violated the protocol or sent an alert.
    #[error("{0}")]
    Protocol(String),
    /// A local operation failed.
    #[error("OpenSSL failed: {0}")]
    Internal(String),
}

impl TlsHandshakeError {
    /// Returns who the client claimed to be, if that is known.
    pub fn identity(&self) -> Option<&Parties> {
        match self {
            Self::UnknownIdentity(identity) | Self::Rejected(identity, _) => Some(identity),
            Self::NoIdentity | Self::Protocol(_) | Self::Internal(_) => None,
        }
    }
}

impl From<openssl::error::ErrorStack> for TlsHandshakeError {
    fn from(error: openssl::error::ErrorStack) -> Self {
        Self::Internal(error.to_string())
    }
}
