//! Extends attached devices whose disks have been enlarged, while their lanes serve I/O (PROTOCOL S31).

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::sync::Notify;
use ashlar_io::{BLOCK_BYTES, DeviceId};
use ashlar_store::device::{GrowError, grow};
use ashlar_store::format::Layout;
use ashlar_store::lane::LaneError;

use crate::data_core::CorePlatform as _;
use crate::devices::{Device, Devices};
use crate::placement::Placement;
use crate::platform::{CoreStopped, Platform};
use crate::task::until;

/// Delay after a failure. Its cause, such as a full file system, usually needs an operator.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Interval for checking whether a device that is growing has been detached.
const DETACH_CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
enum GrowthError {
    #[error("the device was detached")]
    Detached,
    #[error(
        "it has reached its maximum capacity; move its data to a new device with `ashlar device replace`"
    )]
    Limit,
    #[error(transparent)]
    Open(#[from] io::Error),
    #[error(transparent)]
    Superblock(#[from] GrowError),
    #[error("failed to read the new slab headers: {0}")]
    Slabs(#[from] LaneError),
    #[error(transparent)]
    Stopped(#[from] CoreStopped),
}

/// Returns whether a disk of `blocks` blocks has space for more slabs than its device can ever have.
fn has_outgrown(layout: &Layout, blocks: u64) -> bool {
    let slabs = blocks.saturating_sub(layout.geometry().slabs_first) / layout.slab_blocks();
    slabs > layout.largest().slabs().into()
}

/// Grows one device at a time. It runs beside the poller, which must stay free to detach a device that hangs.
pub(super) struct Growth<P: Platform> {
    platform: P,
    devices: Rc<Devices<P>>,
    placement: Rc<Placement>,
    due: RefCell<BTreeSet<DeviceId>>,
    requested: Notify,
}

impl<P: Platform> Growth<P> {
    pub(super) fn new(platform: P, devices: Rc<Devices<P>>, placement: Rc<Placement>) -> Self {
        Self { platform, devices, placement, due: RefCell::default(), requested: Notify::new() }
    }

    /// Has a device grown if it can use more of a disk of `blocks` blocks. Otherwise, no earlier failure applies.
    pub(super) fn request(&self, device: &Device<P>, blocks: u64) {
        let layout = device.superblock.layout;
        if blocks.min(layout.largest().device_blocks()) > layout.device_blocks() {
            self.due.borrow_mut().insert(device.id());
            self.requested.notify_one();
            return;
        }
        let error = has_outgrown(&layout, blocks).then(|| GrowthError::Limit.to_string());
        self.devices.update(device.id(), |device| device.growth_error = error);
    }

    pub(super) async fn run(self: Rc<Self>) {
        loop {
            self.requested.notified().await;
            let mut has_failed = false;
            for id in self.due.take() {
                if let Err(error) = self.grow(id).await {
                    tracing::warn!(device = %id, %error, "failed to grow device; retrying");
                    self.devices.update(id, |device| device.growth_error = Some(error.to_string()));
                    has_failed = true;
                }
            }
            if has_failed {
                self.platform.sleep(RETRY_DELAY).await;
            }
        }
    }

    async fn grow(&self, id: DeviceId) -> Result<(), GrowthError> {
        // This copy and the task on the core keep the device locked, so it cannot be attached again meanwhile.
        let device = self.devices.get(id).ok_or(GrowthError::Detached)?;
        let cores = self.platform.core_allocator().base_lane_cores(id);
        let core = cores.into_iter().next().ok_or(GrowthError::Detached)?;
        let handle = device.handle.clone();
        let superblock = device.superblock.clone();
        let growing = self.platform.run_on(core, move |core| async move {
            let lane = core.lanes_of(id).pop().ok_or(GrowthError::Detached)?;
            let disk = core.platform.open_disk(&handle)?;
            let grown = grow(core.world(), &disk, &superblock).await?;
            lane.add_slabs(&grown.layout).await?;
            Ok::<_, GrowthError>(grown)
        });
        let grown = until(self.detached(id), growing).await.ok_or(GrowthError::Detached)???;
        let layout = grown.layout;
        if layout == device.superblock.layout {
            return Ok(());
        }
        // At once: growing again from the old superblock would erase its back copies, where there may be data now.
        self.devices.update(id, |device| device.superblock = grown);
        self.placement.lock().await.set_slabs(id, layout.slabs().into());
        self.devices.notify_changed();
        let bytes = layout.device_blocks() * BLOCK_BYTES as u64;
        tracing::info!(device = %id, bytes, "device has grown");
        Ok(())
    }

    async fn detached(&self, id: DeviceId) {
        while self.devices.is_attached(id) {
            self.platform.sleep(DETACH_CHECK_INTERVAL).await;
        }
    }
}
