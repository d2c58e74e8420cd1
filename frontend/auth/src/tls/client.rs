//! The host's side of the handshake.

use std::fmt;

use ashlar_tls::{Role, Session};

use super::engine::Engine;
use super::psk::{LabelEncoding, Psk, Version};
use super::{Step, TlsHandshakeError};
use crate::dhchap::Parties;
use crate::policy::TlsCredential;

/// A handshake that offers one key, with an identity of version 1.
pub struct ClientHandshake(Engine);

impl fmt::Debug for ClientHandshake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientHandshake").finish_non_exhaustive()
    }
}

impl ClientHandshake {
    /// Prepares a handshake.
    ///
    /// # Errors
    /// Fails if OpenSSL does.
    pub fn new(key: &TlsCredential, identity: &Parties) -> Result<Self, TlsHandshakeError> {
        let psk = Psk::derive(key, identity, Version::WithDigest, LabelEncoding::Standard)?;
        Ok(Self(Engine::new(Role::Client, psk)?))
    }

    /// Processes one whole record from the server. The first call takes no bytes and yields the ClientHello.
    pub fn step(&mut self, record: &[u8]) -> Step<Session> {
        self.0.step(record)
    }
}
