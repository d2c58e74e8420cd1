//! Opens simulated devices for a process (PROTOCOL S18).

use ashlar_io::DiskGeometry;

use super::device::{Busy, Device, DeviceLock};
use super::handle::SimDisk;
use crate::world::SimWorld;

impl Device {
    /// Opens the device exclusively for the process of `world`.
    pub fn open(&self, world: &SimWorld) -> Result<SimDisk, Busy> {
        Ok(self.open_locked(&self.lock(world)?))
    }

    /// Opens the device despite in-flight I/O, in violation of PROTOCOL S18.
    pub fn open_busy(&self, world: &SimWorld) -> SimDisk {
        self.open_locked(&self.force_lock(world))
    }

    /// Locks the device for the process of `world`.
    pub fn lock(&self, world: &SimWorld) -> Result<DeviceLock, Busy> {
        if self.is_busy() {
            return Err(Busy);
        }
        Ok(self.force_lock(world))
    }

    /// Opens another handle under an existing lock.
    pub fn open_locked(&self, lock: &DeviceLock) -> SimDisk {
        SimDisk::new(
            self.clone(),
            lock.clone(),
            DiskGeometry { blocks: self.disk_state().blocks, ..lock.geometry },
        )
    }
}
