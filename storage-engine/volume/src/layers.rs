//! Enables the on-disk feature for snapshots and clones (SNAPSHOTS L12, F1).
//!
//! A shard can move to any device of its pool, so all devices of a node get the feature together. Their superblocks are
//! the only record of it.

use ashlar_io::Bug;
use ashlar_store::device::enable_layers;
use ashlar_store::lane::{LaneError, TransferError};
use futures_util::future::join_all;
use uuid::Uuid;

use crate::engine::Engine;
use crate::error::EngineError;
use crate::placement::PlacementMap;
use crate::platform::{CoreStopped, Platform};

impl<P: Platform> Engine<P> {
    /// Allows layers on all attached devices, and on those that are attached later. Versions without snapshots reject
    /// these devices from then on. A device whose superblock cannot be written counts as failed. Idempotent.
    ///
    /// # Errors
    /// Fails if the node is shutting down.
    pub async fn enable_layers(&self) -> Result<(), EngineError> {
        if !self.has_layers.get() {
            self.enable_layers_locked(&*self.placement.lock().await).await?;
        }
        Ok(())
    }

    /// Allows layers in lanes that have just been opened, if the node or any of its devices has the feature.
    pub(crate) async fn propagate_layers(&self, map: &PlacementMap) -> Result<(), CoreStopped> {
        if self.has_layers.get() && self.platform.bug(Bug::NewDeviceWithoutLayers) {
            return Ok(());
        }
        if self.has_layers.get() || self.devices.borrow().values().any(|device| device.superblock.layers) {
            self.enable_layers_locked(map).await?;
        }
        Ok(())
    }

    async fn enable_layers_locked(&self, map: &PlacementMap) -> Result<(), CoreStopped> {
        let devices = map.devices.keys().map(async |&id| match self.enable_layers_on(map, id).await? {
            Ok(()) => Ok(()),
            // Hotplug detaches the device, and tries again when it returns.
            Err(error) => self.stop_lanes(id, format!("failed to enable snapshots: {error}")).await,
        });
        join_all(devices).await.into_iter().collect::<Result<(), _>>()?;
        self.has_layers.set(true);
        Ok(())
    }

    async fn enable_layers_on(
        &self,
        map: &PlacementMap,
        id: Uuid,
    ) -> Result<Result<(), TransferError>, CoreStopped> {
        let superblock = self.devices.borrow().get(&id).map(|device| device.superblock.clone());
        let Some((mut superblock, first)) = superblock.zip(map.core_of((id, 0))) else { return Ok(Ok(())) };
        if !superblock.layers {
            // Through a lane, so that the wait ends if the device hangs.
            let write = self.platform.run_on(first, move |core| async move {
                let write = core.on_lane((first, (id, 0)), move |core, lane| async move {
                    Ok(enable_layers(core.world(), lane.disk(), &superblock)
                        .await
                        .map_err(LaneError::Disk)?)
                });
                write.await
            });
            superblock = match write.await? {
                Ok(written) => written,
                Err(error) => return Ok(Err(error)),
            };
            self.devices
                .borrow_mut()
                .entry(id)
                .and_modify(|device| device.superblock.clone_from(&superblock));
            tracing::info!(device = %id, "enabled snapshots in the on-disk format");
        }
        let allowed = self.on_all_cores(move |core| async move {
            Ok(core.lanes_of(id).iter().try_for_each(|lane| lane.allow_layers(&superblock))?)
        });
        Ok(allowed.await?.into_iter().collect())
    }
}
