//! Keeps the devices of version 0.4 closed until the cluster's upgrade is finalized, and converts them afterward.
//!
//! Once one such device is found, all devices that are found are held: they stay locked, but are neither attached nor
//! recorded as missing. The node can therefore go back to version 0.4.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use ashlar_io::{CoreId, DeviceId};
use ashlar_store::device::{check_conversion, convert};

use crate::data_core::CorePlatform as _;
use crate::devices::Device;
use crate::error::DeviceError;
use crate::platform::Platform;

struct HeldDevice<P: Platform> {
    device: Device<P>,
    /// Why it could not be converted.
    refusal: Option<DeviceError>,
}

/// The node's progress in the upgrade from version 0.4.
pub struct Upgrade<P: Platform> {
    platform: P,
    /// This process has learned that the cluster's upgrade is finalized.
    is_finalized: Cell<bool>,
    held: RefCell<BTreeMap<DeviceId, HeldDevice<P>>>,
}

impl<P: Platform> Upgrade<P> {
    pub(crate) fn new(platform: P) -> Self {
        Self { platform, is_finalized: Cell::new(false), held: RefCell::default() }
    }

    /// Returns whether devices wait for [`crate::Engine::finalize_upgrade`]. They must not be taken for missing.
    pub fn holds_devices(&self) -> bool {
        !self.held.borrow().is_empty()
    }

    /// Describes each held device that has failed the check, with the remedy.
    pub fn blockers(&self) -> Vec<String> {
        let mut blockers = Vec::new();
        for HeldDevice { device, refusal } in self.held.borrow().values() {
            if let Some(refusal) = refusal {
                blockers.push(format!("device {}: {refusal}", device.path.display()));
            }
        }
        blockers
    }

    pub(crate) fn held_ids(&self) -> Vec<DeviceId> {
        self.held.borrow().keys().copied().collect()
    }

    pub(super) fn must_hold(&self, found: &[Device<P>]) -> bool {
        let has_old_device = found.iter().any(|device| !device.superblock.write_log);
        self.holds_devices() || (has_old_device && !self.is_finalized.get())
    }

    /// Checks devices without writing to them, and holds them. Drops them if the upgrade is finalized meanwhile.
    pub(super) async fn hold(&self, found: Vec<Device<P>>) {
        for device in found {
            let refusal = self.check(&device).await.err();
            if self.is_finalized.get() {
                // Nothing would release the device any more. The next poll finds it again.
                return;
            }
            let path = device.path.display();
            match &refusal {
                None => tracing::info!(%path, "device stays closed until the upgrade is finalized"),
                Some(error) => tracing::error!(%path, %error, "device cannot be upgraded"),
            }
            self.held.borrow_mut().insert(device.id(), HeldDevice { device, refusal });
        }
    }

    /// Allows conversions, and returns the held devices. They count as held until [`Self::release`].
    pub(super) fn finalize(&self) -> Vec<Device<P>> {
        self.is_finalized.set(true);
        self.held.borrow().values().map(|held| held.device.clone()).collect()
    }

    pub(super) fn release(&self) {
        self.held.borrow_mut().clear();
    }

    async fn check(&self, device: &Device<P>) -> Result<(), DeviceError> {
        let handle = device.handle.clone();
        let superblock = device.superblock.clone();
        let checked = self.platform.run_on(CoreId::FIRST, move |core| async move {
            let disk = core.platform.open_disk(&handle)?;
            Ok(Box::pin(check_conversion(core.world(), &disk, &superblock)).await?)
        });
        checked.await?
    }

    /// Converts a device that is about to be attached, if it is from version 0.4.
    pub(super) async fn convert(&self, device: &mut Device<P>) -> Result<(), DeviceError> {
        if device.superblock.write_log {
            return Ok(());
        }
        assert!(
            self.is_finalized.get(),
            "no device is converted while the cluster can go back to version 0.4"
        );
        let handle = device.handle.clone();
        let superblock = device.superblock.clone();
        let converted = self.platform.run_on(CoreId::FIRST, move |core| async move {
            let disk = core.platform.open_disk(&handle)?;
            Ok::<_, DeviceError>(Box::pin(convert(core.world(), &disk, &superblock)).await?)
        });
        device.superblock = converted.await??;
        tracing::info!(device = %device.id(), "converted device from version 0.4");
        Ok(())
    }
}
