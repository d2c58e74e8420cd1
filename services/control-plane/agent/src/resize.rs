//! Grows a volume after the control plane has changed its size.
//!
//! An open volume's segments and shards are fixed, so the primary reopens it in a new epoch and only then announces the
//! new size to hosts. Other nodes announce it immediately, because their paths are inaccessible.

use ashlar_control::ids::VolumeId;
use ashlar_control::state::Volume;
use ashlar_io::Bug;
use ashlar_volume::data_core::Protection;

use crate::agent::{Agent, layout};
use crate::environment::Environment;
use crate::error::AgentError;
use crate::primary_volume::PrimaryVolume;

impl<E: Environment> Agent<E> {
    /// Requests a reopen if the volume has grown since it was opened. Returns whether it has.
    pub(crate) async fn request_resize(
        &self,
        primary: &PrimaryVolume,
        volume: &Volume,
    ) -> Result<bool, AgentError> {
        let has_grown = primary.spec.bytes != volume.bytes;
        if has_grown && !self.bug(Bug::AgentIgnoresResize) {
            self.request_reopen(primary).await?;
        }
        Ok(has_grown)
    }

    /// Creates or resizes the I/O gates of a volume that is not open.
    pub(crate) async fn resize_gates(&self, id: VolumeId, volume: &Volume) -> Result<(), AgentError> {
        let layout = layout(volume)?;
        let protection = if volume.encryption.is_some() { Protection::Encrypted } else { Protection::Plain };
        self.engine
            .on_all_cores(move |core| async move { core.create_gate(id.0, layout, protection) })
            .await?;
        Ok(())
    }
}
