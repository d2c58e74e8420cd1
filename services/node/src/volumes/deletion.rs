//! Deletes volumes and frees their space. Space on missing devices is freed when they return (PROTOCOL R10).

use uuid::Uuid;

use super::engine::{Engine, EngineError};
use super::{core_state, state_updates};

impl Engine {
    /// Deletes a standalone volume and frees its space on all attached devices.
    ///
    /// # Errors
    /// Fails if the volume is exported or unknown.
    pub async fn delete(&self, id: Uuid) -> Result<(), EngineError> {
        let map = self.placement.lock().await;
        if self.is_exported(id) {
            return Err(EngineError::VolumeExported(id));
        }
        let deleted = self.metadata.update(move |state| {
            let name = state.volumes.get(&id).map(|volume| volume.name.clone());
            state_updates::delete(state, id);
            name
        });
        let name = deleted.await?.ok_or(EngineError::UnknownVolume(id))?;
        tracing::info!(volume = %name, %id, "volume deleted");
        drop(map);
        self.free_deleted().await
    }

    /// Frees the space of deleted volumes on all attached devices.
    pub(super) async fn free_deleted(&self) -> Result<(), EngineError> {
        for (volume, devices) in self.metadata.state()?.deleted.clone() {
            // Deleted volumes get no new placements, so the map need not stay locked.
            for device in devices {
                if !self.is_usable(device).await {
                    continue;
                }
                match self.free(device, volume, None).await? {
                    Ok(()) if self.is_usable(device).await => {
                        self.metadata
                            .update(move |state| state_updates::mark_freed(state, volume, device))
                            .await?;
                    }
                    Ok(()) => {}
                    // The device has failed. Retry when it returns.
                    Err(error) => {
                        tracing::warn!(%volume, %device, error, "failed to free space of deleted volume")
                    }
                }
            }
            self.placement.lock().await.remove_volume(volume);
        }
        Ok(())
    }

    async fn is_usable(&self, device: Uuid) -> bool {
        self.placement.lock().await.usable_devices().values().any(|devices| devices.contains(&device))
    }

    /// Frees a volume's data on a device, or only one segment of it. The inner error reports a device failure.
    pub(super) async fn free(
        &self,
        device: Uuid,
        volume: Uuid,
        segment: Option<u32>,
    ) -> Result<Result<(), String>, EngineError> {
        let per_core = self.cores.ids().map(|core| {
            self.cores.run_on(core, move || async move {
                core_state::free(device, volume, segment).await.map_err(|error| error.to_string())
            })
        });
        let freed = futures_util::future::join_all(per_core.collect::<Vec<_>>()).await;
        Ok(freed.into_iter().collect::<Result<Result<(), String>, _>>()?)
    }
}
