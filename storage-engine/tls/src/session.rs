//! The result of a handshake: everything that the record layer needs to continue a connection.

use std::sync::Arc;

use crate::feedback::Feedback;
use crate::key::TrafficKey;
use crate::{CipherSuite, Decryptor, Encryptor, KeyLimit, Role, TlsError, TrafficSecret};

/// A completed handshake. It is not `Clone`, because using it twice would reuse nonces.
#[derive(Debug)]
pub struct Session {
    /// The local side.
    pub role: Role,
    pub suite: CipherSuite,
    /// Protects what the client sends.
    pub client: TrafficSecret,
    /// Protects what the server sends.
    pub server: TrafficSecret,
    /// When to update the sending key.
    pub key_limit: KeyLimit,
}

impl Session {
    /// Derives the keys of both directions.
    ///
    /// # Errors
    /// Fails if the length of a secret does not match the cipher suite.
    pub fn into_halves(self) -> Result<(Encryptor, Decryptor), TlsError> {
        let (sent, received) = match self.role {
            Role::Client => (self.client, self.server),
            Role::Server => (self.server, self.client),
        };
        let feedback = Arc::new(Feedback::default());
        let encryptor =
            Encryptor::new(TrafficKey::new(self.suite, sent)?, self.key_limit, Arc::clone(&feedback));
        Ok((encryptor, Decryptor::new(TrafficKey::new(self.suite, received)?, self.role, feedback)))
    }
}
