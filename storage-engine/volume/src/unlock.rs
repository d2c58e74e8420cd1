//! Gives the data cores the key of an encrypted volume.

use ashlar_cipher::{CipherError, DataKey};
use futures_util::future::try_join_all;
use uuid::Uuid;

use crate::engine::Engine;
use crate::platform::{CoreStopped, Platform};

impl<P: Platform> Engine<P> {
    /// Unlocks the gates of an exported volume, for as long as they exist.
    ///
    /// # Errors
    /// Fails if the node is shutting down, or else if OpenSSL does.
    pub async fn unlock(&self, volume: Uuid, key: &DataKey) -> Result<Result<(), CipherError>, CoreStopped> {
        let ciphers: Vec<_> = match (0..self.platform.core_count()).map(|_| key.cipher()).collect() {
            Ok(ciphers) => ciphers,
            Err(error) => return Ok(Err(error)),
        };
        let calls = (0..).zip(ciphers).map(|(core, cipher)| {
            self.platform
                .run_on(core, move |core| async move { core.gate(volume).map(|gate| gate.unlock(cipher)) })
        });
        try_join_all(calls).await.map(|_| Ok(()))
    }
}
