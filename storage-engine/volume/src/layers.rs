//! Enables the on-disk feature for snapshots and clones (SNAPSHOTS L12, F1).
//!
//! A shard can move to any device of its pool, so all devices of a node get the feature together. Their superblocks are
//! the only record of it.

use std::cell::Cell;
use std::rc::Rc;

use ashlar_io::{Bug, DeviceId};
use ashlar_store::device::enable_layers;
use ashlar_store::lane::{LaneError, TransferError};
use futures_util::future::join_all;

use crate::devices::{Device, Devices};
use crate::error::EngineError;
use crate::ids::LaneId;
use crate::lanes::stop_lanes;
use crate::placement::{Placement, PlacementMap};
use crate::platform::{CoreStopped, Platform};

/// Tracks and sets the feature on the devices of a node.
pub struct Layers<P: Platform> {
    platform: P,
    devices: Rc<Devices<P>>,
    placement: Rc<Placement>,
    /// All working lanes allow layers (SNAPSHOTS F1).
    is_enabled: Cell<bool>,
}

impl<P: Platform> Layers<P> {
    pub(crate) fn new(platform: P, devices: Rc<Devices<P>>, placement: Rc<Placement>) -> Self {
        Self { platform, devices, placement, is_enabled: Cell::new(false) }
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.is_enabled.get()
    }

    /// Allows layers on all attached devices, and on those that are attached later. Versions without snapshots reject
    /// these devices from then on. A device whose superblock cannot be written counts as failed. Idempotent.
    ///
    /// # Errors
    /// Fails if the node is shutting down.
    pub async fn enable_layers(&self) -> Result<(), EngineError> {
        if !self.is_enabled() {
            self.enable_layers_locked(&*self.placement.lock().await).await?;
        }
        Ok(())
    }

    /// Allows layers in lanes that have just been opened, if the node or any of its devices has the feature.
    pub(crate) async fn propagate_layers(&self, map: &PlacementMap) -> Result<(), CoreStopped> {
        if self.is_enabled() && self.platform.bug(Bug::NewDeviceWithoutLayers) {
            return Ok(());
        }
        if self.is_enabled() || self.devices.attached().values().any(|device| device.superblock.layers) {
            self.enable_layers_locked(map).await?;
        }
        Ok(())
    }

    async fn enable_layers_locked(&self, map: &PlacementMap) -> Result<(), CoreStopped> {
        let devices = map.devices().keys().map(async |&id| match self.enable_layers_on(map, id).await? {
            Ok(()) => Ok(()),
            // Hotplug detaches the device, and tries again when it returns.
            Err(error) => {
                stop_lanes(&self.platform, id, format!("failed to enable snapshots: {error}")).await
            }
        });
        join_all(devices).await.into_iter().collect::<Result<(), _>>()?;
        self.is_enabled.set(true);
        Ok(())
    }

    async fn enable_layers_on(
        &self,
        map: &PlacementMap,
        id: DeviceId,
    ) -> Result<Result<(), TransferError>, CoreStopped> {
        let Some(Device { mut superblock, .. }) = self.devices.get(id) else { return Ok(Ok(())) };
        let Some(first) = map.address_of(LaneId::new(id, 0)) else { return Ok(Ok(())) };
        if !superblock.layers {
            // Through a lane, so that the wait ends if the device hangs.
            let write = self.platform.run_on(first.core, move |core| async move {
                let write = core.on_lane(first, move |core, lane| async move {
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
            self.devices.update(id, |device| device.superblock.clone_from(&superblock));
            tracing::info!(device = %id, "enabled snapshots in the on-disk format");
        }
        let allowed = self.platform.on_all_cores(move |core| async move {
            Ok(core.lanes_of(id).iter().try_for_each(|lane| lane.allow_layers(&superblock))?)
        });
        Ok(allowed.await?.into_iter().collect())
    }
}
