//! Applies the rate limits and scheduling settings that cores share (PROTOCOL Q1–Q3).

use std::sync::Arc;

use ashlar_io::{Bug, World};
use ashlar_store::qos::{BackgroundShare, Scope};
use uuid::Uuid;

use crate::engine::Engine;
use crate::platform::{CoreStopped, Platform};
use crate::rate_limiter::{RateLimit, RateLimiter};

impl<P: Platform> Engine<P> {
    /// Sets an exported volume's limits and connects its fair queues on all cores. Applies to waiting commands too.
    ///
    /// # Errors
    /// Fails if the node is shutting down.
    pub async fn configure_qos(
        &self,
        volume: Uuid,
        commands: RateLimit,
        bytes: RateLimit,
    ) -> Result<(), CoreStopped> {
        let scope =
            Scope::Volume { id: volume.into(), volume: Arc::default(), node: Arc::clone(&self.contention) };
        let new_limiter = move || RateLimiter::new([commands, bytes]);
        let limiter = new_limiter();
        let configured = self.on_all_cores(move |core| async move {
            let limiter = if core.world().bug(Bug::LimitPerCore) { new_limiter() } else { limiter };
            core.gate(volume).map(|gate| gate.configure_qos(scope, limiter))
        });
        configured.await.map(drop)
    }

    /// Sets the share of background I/O on the devices that are attached now.
    ///
    /// # Errors
    /// Fails if the node is shutting down.
    pub async fn set_background_share(&self, share: BackgroundShare) -> Result<(), CoreStopped> {
        self.on_all_cores(move |core| async move { core.set_background_share(share) }).await.map(drop)
    }
}
