//! Gives the gates of a volume on all cores their rate limits and their key (PROTOCOL Q1, ENCRYPTION E1).

use std::sync::Arc;

use ashlar_cipher::{CipherError, DataKey};
use ashlar_io::{Bug, CoreId, VolumeId, World as _};
use ashlar_store::qos::{Contention, Scope};
use futures_util::future::try_join_all;

use crate::platform::{CoreStopped, Platform};
use crate::rate_limiter::{RateLimit, RateLimiter};

/// Configures the gates of exported volumes.
pub struct Gates<P: Platform> {
    platform: P,
    /// Tracks whether several volumes are active on this primary.
    contention: Arc<Contention>,
}

impl<P: Platform> Gates<P> {
    pub(crate) fn new(platform: P) -> Self {
        Self { platform, contention: Arc::default() }
    }

    /// Sets an exported volume's limits and connects its fair queues on all cores. Applies to waiting commands too.
    ///
    /// # Errors
    /// Fails if the node is shutting down.
    pub async fn configure_qos(
        &self,
        volume: VolumeId,
        commands: RateLimit,
        bytes: RateLimit,
    ) -> Result<(), CoreStopped> {
        let scope =
            Scope::Volume { id: volume.into(), volume: Arc::default(), node: Arc::clone(&self.contention) };
        let new_limiter = move || RateLimiter::new(commands, bytes);
        let limiter = new_limiter();
        let configured = self.platform.on_all_cores(move |core| async move {
            let limiter = if core.world().bug(Bug::LimitPerCore) { new_limiter() } else { limiter };
            if let Some(gate) = core.gate(volume) {
                gate.configure_qos(scope, limiter);
            }
        });
        configured.await.map(drop)
    }

    /// Unlocks the gates of an exported volume, for as long as they exist.
    ///
    /// # Errors
    /// Fails if the node is shutting down, or else if OpenSSL does.
    pub async fn unlock(
        &self,
        volume: VolumeId,
        key: &DataKey,
    ) -> Result<Result<(), CipherError>, CoreStopped> {
        let ciphers: Vec<_> = match CoreId::all(self.platform.core_count()).map(|_| key.cipher()).collect() {
            Ok(ciphers) => ciphers,
            Err(error) => return Ok(Err(error)),
        };
        let calls = CoreId::all(self.platform.core_count()).zip(ciphers).map(|(core, cipher)| {
            self.platform.run_on(core, move |core| async move {
                if let Some(gate) = core.gate(volume) {
                    gate.unlock(cipher);
                }
            })
        });
        try_join_all(calls).await?;
        Ok(Ok(()))
    }
}
