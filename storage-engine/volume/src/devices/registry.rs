//! The attached devices, and the faults of those that could not be attached.

use std::cell::{Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};

use ashlar_io::sync::Notify;
use ashlar_io::{DeviceId, DiskError, DriveInfo, Instant, PoolId, ReplicaId};
use ashlar_store::SegmentId;
use ashlar_store::format::Superblock;

use crate::error::EngineError;
use crate::platform::{DeviceOf, Platform};
use crate::space::{DeviceSpace, EXTENT_BYTES, pool_capacity};
use crate::state::ReplicaState;

/// Number of polls in a row that must find a cache turned off before that is reported. It limits the events and the
/// commits that a flapping mode causes.
const CACHE_OFF_POLLS: u32 = 10;

/// Why a device was attached with read-only lanes (PROTOCOL S35).
#[derive(Debug, Clone)]
pub(crate) struct ReadOnly {
    pub(crate) since: Instant,
    /// The error of the write that it refuses, or `None` if the kernel has it marked as read-only.
    pub(crate) error: Option<DiskError>,
    /// Whether a flush has succeeded before its lanes were opened, so that it has nothing left to lose.
    pub(crate) is_flushed: bool,
}

impl fmt::Display for ReadOnly {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.error {
            Some(error) => error.fmt(f),
            None => f.write_str("the kernel has marked it as read-only"),
        }
    }
}

/// A locked device of this node.
#[derive(Clone)]
pub(crate) struct Device<P: Platform> {
    pub(crate) superblock: Superblock,
    pub(crate) path: PathBuf,
    /// Whether overwrites are logged, because of its format or because its disk proves no atomic writes (PROTOCOL S2).
    pub(crate) tears_blocks: bool,
    /// Whether the drive has a volatile write cache now.
    pub(crate) is_volatile: bool,
    /// Whether it had one each time that this process opened it. Only then do its lanes leave writes in the cache
    /// (PROTOCOL S30).
    pub(crate) uses_cache: bool,
    /// Whether the drive has reported that its power-loss protection has failed.
    pub(crate) is_unprotected: bool,
    /// Number of polls since the cache was last found turned on.
    pub(crate) polls_without_cache: u32,
    /// See [`Devices::cache_id`].
    pub(crate) cache_id: Option<String>,
    /// The latest report of the drive, if it gives any.
    pub(crate) drive: Option<DriveInfo>,
    pub(crate) read_only: Option<ReadOnly>,
    /// Whether its lanes have found blocks that cannot be written (PROTOCOL S34).
    pub(crate) has_unwritable_blocks: bool,
    /// The addresses of the copies of its superblock and catalog that cannot be written. No lane knows of them.
    pub(crate) unwritable_copies: BTreeSet<u64>,
    /// Why it does not use space that was added to its disk (PROTOCOL S31).
    pub(crate) growth_error: Option<String>,
    pub(crate) handle: DeviceOf<P>,
}

impl<P: Platform> Device<P> {
    pub(crate) fn id(&self) -> DeviceId {
        self.superblock.device
    }

    pub(crate) fn pool(&self) -> PoolId {
        self.superblock.pool
    }

    /// Returns its space as if it were empty.
    pub(crate) fn space(&self) -> DeviceSpace {
        DeviceSpace::new(&self.superblock, self.tears_blocks)
    }

    fn can_lose_writes(&self) -> bool {
        self.uses_cache || self.is_unprotected
    }

    pub(crate) fn record_unwritable(&mut self, block: u64) {
        if self.unwritable_copies.insert(block) {
            tracing::error!(
                device = %self.id(), block,
                "failed to write a copy of the superblock or catalog; replace the device"
            );
        }
    }

    /// Records a report of the drive. With failed power-loss protection, its cache counts as volatile from then on.
    pub(crate) fn record_drive(&mut self, drive: DriveInfo) {
        let warnings = |drive: &DriveInfo| drive.smart.map(|smart| smart.warnings()).unwrap_or_default();
        let new = warnings(&drive);
        if !new.is_empty() && self.drive.as_ref().is_none_or(|before| warnings(before) != new) {
            tracing::warn!(
                device = %self.id(), serial = drive.serial, warnings = new.join("; "),
                "drive reports a problem"
            );
        }
        if drive.smart.is_some_and(|smart| smart.has_failed_backup()) {
            self.is_volatile = true;
            self.is_unprotected = true;
            self.cache_id = None;
        }
        self.drive = Some(drive);
    }
}

/// A replica that had shards on a device with a volatile cache when that failed (PROTOCOL R3).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct InterruptedReplica {
    pub replica: ReplicaId,
    pub device: DeviceId,
    pub segment: SegmentId,
}

/// The in-memory record of a node's devices. Performs no I/O.
pub struct Devices<P: Platform> {
    attached: RefCell<BTreeMap<DeviceId, Device<P>>>,
    /// Errors of devices that are present but failed to open.
    faults: RefCell<BTreeMap<DeviceId, String>>,
    /// The pools in which this process has had a device that can lose writes.
    caching_pools: RefCell<BTreeSet<PoolId>>,
    /// The devices that this process has had without a volatile cache.
    durable: RefCell<BTreeSet<DeviceId>>,
    changed: Notify,
    /// The replicas that stay closed when their device returns, until the control plane knows of them.
    interrupted: RefCell<BTreeSet<InterruptedReplica>>,
}

impl<P: Platform> Devices<P> {
    pub(crate) fn new() -> Self {
        Self {
            attached: RefCell::default(),
            faults: RefCell::default(),
            caching_pools: RefCell::default(),
            durable: RefCell::default(),
            changed: Notify::new(),
            interrupted: RefCell::default(),
        }
    }

    pub fn is_attached(&self, device: DeviceId) -> bool {
        self.attached.borrow().contains_key(&device)
    }

    /// Returns whether a device is attached, but takes no writes (PROTOCOL S35).
    pub fn is_read_only(&self, device: DeviceId) -> bool {
        self.attached.borrow().get(&device).is_some_and(|device| device.read_only.is_some())
    }

    /// Returns the ID of the attached device at `path`.
    pub fn device_at(&self, path: &Path) -> Option<DeviceId> {
        self.attached.borrow().values().find(|device| device.path == path).map(Device::id)
    }

    /// Returns the [`Platform::cache_id`] that a device had when it was attached, or `None` if it is not attached. The
    /// ID of a device that was opened without a volatile write cache never changes.
    pub fn cache_id(&self, device: DeviceId) -> Option<String> {
        self.attached.borrow().get(&device)?.cache_id.clone()
    }

    /// Returns whether a device is attached, and may lose completed writes in a power failure.
    pub fn can_lose_writes(&self, device: DeviceId) -> bool {
        self.attached.borrow().get(&device).is_some_and(Device::can_lose_writes)
    }

    /// Returns whether this process may ever have left writes in a volatile cache of `pool`.
    pub fn has_used_cache(&self, pool: PoolId) -> bool {
        self.caching_pools.borrow().contains(&pool)
    }

    /// Returns whether this process has ever had a device attached that could lose no writes.
    pub(crate) fn was_durable(&self, device: DeviceId) -> bool {
        self.durable.borrow().contains(&device)
    }

    /// Returns whether the power-loss protection of an attached device has failed.
    pub fn is_unprotected(&self, device: DeviceId) -> bool {
        self.attached.borrow().get(&device).is_some_and(|device| device.is_unprotected)
    }

    /// Records the cache mode that a poll has found. The lanes keep the way in which they make writes durable.
    pub(crate) fn record_cache(&self, id: DeviceId, is_on: bool) {
        self.update(id, |device| {
            device.polls_without_cache = if is_on { 0 } else { device.polls_without_cache.saturating_add(1) };
            let stays_volatile = device.is_volatile && device.polls_without_cache < CACHE_OFF_POLLS;
            let is_volatile = is_on || stays_volatile || device.is_unprotected;
            if is_volatile != device.is_volatile {
                tracing::warn!(device = %id, is_volatile, "write cache mode of a device has changed");
                device.is_volatile = is_volatile;
            }
        });
    }

    /// Checks that all attached devices use the space that was added to their disks.
    ///
    /// # Errors
    /// Fails with [`EngineError::Growth`] for the first that does not.
    pub fn check_growth(&self) -> Result<(), EngineError> {
        for device in self.attached.borrow().values() {
            if let Some(cause) = &device.growth_error {
                return Err(EngineError::Growth { path: device.path.clone(), cause: cause.clone() });
            }
        }
        Ok(())
    }

    /// Returns the attached devices whose drives report a defect, or have unwritable blocks.
    pub fn failing_devices(&self) -> Vec<DeviceId> {
        let is_failing = |device: &&Device<P>| {
            let smart = device.drive.as_ref().and_then(|drive| drive.smart);
            device.has_unwritable_blocks || smart.is_some_and(|smart| smart.is_failing())
        };
        self.attached.borrow().values().filter(is_failing).map(Device::id).collect()
    }

    /// Returns the usable capacity of an attached device in bytes.
    pub fn device_capacity(&self, device: DeviceId) -> Option<u64> {
        let layout = self.attached.borrow().get(&device)?.superblock.layout;
        Some(u64::from(layout.slabs()) * u64::from(layout.extents_per_slab()) * EXTENT_BYTES)
    }

    /// Returns the bytes that can be provisioned, and then written, on the attached ones of `devices` (PROTOCOL V5).
    pub fn pool_capacity(&self, devices: impl Iterator<Item = DeviceId>) -> u64 {
        let attached = self.attached.borrow();
        let writable = devices.filter_map(|id| Some(attached.get(&id)?.space().writable()));
        pool_capacity(&Vec::from_iter(writable)) * EXTENT_BYTES
    }

    /// Waits until a device has been attached, detached, changed or removed since the last call. Supports one waiter.
    pub async fn devices_changed(&self) {
        self.changed.notified().await;
    }

    /// Returns the replicas that may have lost writes unknown to the control plane.
    pub fn interrupted_replicas(&self) -> Vec<InterruptedReplica> {
        self.interrupted.borrow().iter().copied().collect()
    }

    /// Lets `replicas` open again. The control plane must no longer trust that they have kept their writes.
    pub fn release_replicas(&self, replicas: &[InterruptedReplica]) {
        let mut interrupted = self.interrupted.borrow_mut();
        for replica in replicas {
            interrupted.remove(replica);
        }
    }

    pub(crate) fn interrupt_replicas(&self, replicas: impl Iterator<Item = InterruptedReplica>) {
        self.interrupted.borrow_mut().extend(replicas);
    }

    /// Returns whether a replica must stay closed although its device has returned.
    pub(crate) fn withholds(&self, segment: SegmentId, replica: &ReplicaState) -> bool {
        replica.devices.iter().any(|&device| {
            let entry = InterruptedReplica { replica: replica.id, device, segment };
            self.interrupted.borrow().contains(&entry) && self.is_attached(device)
        })
    }

    /// Wakes [`Self::devices_changed`].
    pub(crate) fn notify_changed(&self) {
        self.changed.notify_one();
    }

    /// Returns a copy of an attached device, which keeps it locked until the copy is dropped.
    pub(crate) fn get(&self, device: DeviceId) -> Option<Device<P>> {
        self.attached.borrow().get(&device).cloned()
    }

    /// Borrows the attached devices. The borrow must end before the next await.
    pub(crate) fn attached(&self) -> Ref<'_, BTreeMap<DeviceId, Device<P>>> {
        self.attached.borrow()
    }

    /// Records a device whose lanes have been opened.
    pub(crate) fn insert(&self, device: Device<P>) {
        debug_assert!(!self.is_attached(device.id()), "device {} is attached twice", device.id());
        self.faults.borrow_mut().remove(&device.id());
        self.note_cache_use(&device);
        self.attached.borrow_mut().insert(device.id(), device);
    }

    /// Changes a device, unless it has been detached.
    pub(crate) fn update(&self, device: DeviceId, change: impl FnOnce(&mut Device<P>)) {
        if let Some(device) = self.attached.borrow_mut().get_mut(&device) {
            change(device);
            self.note_cache_use(device);
        }
    }

    fn note_cache_use(&self, device: &Device<P>) {
        if device.can_lose_writes() {
            self.caching_pools.borrow_mut().insert(device.pool());
        } else {
            self.durable.borrow_mut().insert(device.id());
        }
    }

    /// Forgets a device and its fault. Returns its path if it was attached.
    pub(crate) fn remove(&self, device: DeviceId) -> Option<PathBuf> {
        self.faults.borrow_mut().remove(&device);
        self.attached.borrow_mut().remove(&device).map(|device| device.path)
    }

    /// Returns why the last attempt to open a device's lanes has failed, if it has.
    pub(crate) fn fault(&self, device: DeviceId) -> Option<String> {
        self.faults.borrow().get(&device).cloned()
    }

    pub(crate) fn record_fault(&self, device: DeviceId, reason: String) {
        self.faults.borrow_mut().insert(device, reason);
    }
}
