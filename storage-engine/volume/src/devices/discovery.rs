//! Device discovery. A device is identified by its superblock, never by its path.
//!
//! A device with no owner (fresh from `ashlar device format`) is claimed by writing the node and pool IDs to its
//! superblock, which is authoritative from then on. If a device with replicas is not at any known path, all block
//! devices are scanned for it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::rc::{Rc, Weak};
use std::time::Duration;

use ashlar_io::{CoreId, DeviceId, Disk as _, DiskOperation, Instant, PoolId, World};
use ashlar_store::device::{OpenError, is_copy_unwritable, open, restore};
use ashlar_store::format::{BadSuperblock, Superblock};

use super::pools::{ClaimRules, Pools};
use super::registry::{Device, Devices};
use crate::data_core::CorePlatform as _;
use crate::error::DeviceError;
use crate::platform::{DeviceOf, Platform};
use crate::state::{MetadataStore, State, StateError};

/// How long to wait for a device that is still locked by in-flight I/O (PROTOCOL S18).
pub(crate) const BUSY_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay between attempts to lock a busy device.
const BUSY_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The paths to search for missing devices.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ScanScope {
    /// Configured and added paths only.
    KnownPaths,
    /// Also all block devices. Too expensive for every poll.
    AllBlockDevices,
}

fn log_skipped(state: &State, path: &Path, error: &DeviceError) {
    let previous =
        state.devices.iter().find(|(_, device)| device.path == path && !device.presence.is_removed());
    match (error, previous) {
        // The advice to format would destroy an unrelated disk.
        (DeviceError::Open(OpenError::NotFormatted), Some((id, _))) => tracing::warn!(
            path = %path.display(), device = %id,
            "another disk is at the last known path of a device, which may have been renamed; leaving it alone"
        ),
        (DeviceError::Removed(_), _) => tracing::info!(path = %path.display(), %error, "skipping device"),
        _ => tracing::error!(path = %path.display(), %error, "skipping device"),
    }
}

/// Logs `error` unless `logged` has it as the latest error of `path`.
fn log_skipped_once(logged: &mut BTreeMap<PathBuf, String>, state: &State, path: &Path, error: &DeviceError) {
    let message = error.to_string();
    if logged.get(path) != Some(&message) {
        log_skipped(state, path, error);
        logged.insert(path.to_owned(), message);
    }
}

/// Locks a device, retrying until `deadline` while it is busy.
pub(crate) async fn lock<P: Platform>(
    platform: &P,
    path: &Path,
    deadline: Instant,
) -> io::Result<DeviceOf<P>> {
    loop {
        match platform.lock_device(path).await {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy && platform.now() < deadline => {}
            result => return result,
        }
        platform.sleep(BUSY_RETRY_INTERVAL).await;
    }
}

/// Finds, locks and claims the devices that are not attached.
pub(crate) struct Discovery<P: Platform> {
    platform: P,
    metadata: MetadataStore,
    pools: Rc<Pools>,
    devices: Rc<Devices<P>>,
    /// The path of the device that is being added, which a rescan would find locked.
    reserved: RefCell<Weak<PathBuf>>,
}

impl<P: Platform> Discovery<P> {
    pub(crate) fn new(
        platform: P,
        metadata: MetadataStore,
        pools: Rc<Pools>,
        devices: Rc<Devices<P>>,
    ) -> Self {
        Self { platform, metadata, pools, devices, reserved: RefCell::default() }
    }

    /// Excludes `path` from rescans until the result is dropped, or another path is reserved.
    pub(crate) fn reserve(&self, path: &Path) -> Rc<PathBuf> {
        let reservation = Rc::new(path.to_owned());
        self.reserved.replace(Rc::downgrade(&reservation));
        reservation
    }

    /// Opens all available devices at startup, and logs those that are skipped or missing.
    pub(crate) async fn discover(&self) -> Result<Vec<Device<P>>, StateError> {
        let rules = self.pools.claim_rules()?;
        let deadline = self.platform.now() + BUSY_TIMEOUT;
        let open = async |path: &Path, pool| {
            self.open_device(path, pool, &rules, deadline)
                .await
                .inspect_err(|error| log_skipped(&rules.state, path, error))
                .ok()
        };
        let mut found = Vec::new();
        for (path, pool) in self.pools.known_paths()? {
            if let Some(device) = open(&path, Some(pool)).await {
                found.push(device);
            }
        }
        for (path, id) in self.scan_block_devices(found.iter().map(Device::id).collect()).await? {
            tracing::warn!(device = %id, path = %path.display(), "found device at a different path");
            if let Some(device) = open(&path, None).await {
                found.push(device);
            }
        }
        let found = without_duplicates(found);
        for missing in rules.state.devices_with_data().difference(&found.iter().map(Device::id).collect()) {
            tracing::error!(device = %missing, "device with replicas is missing");
        }
        Ok(found)
    }

    /// Opens new and returning devices, except those in `skip`. `logged` suppresses repeated errors for a path.
    ///
    /// A path is locked only after a read-only check of its superblock, because udev probes a device again whenever a
    /// writer closes it.
    pub(crate) async fn rescan(
        &self,
        scope: ScanScope,
        skip: &BTreeSet<DeviceId>,
        logged: &mut BTreeMap<PathBuf, String>,
    ) -> Result<Vec<Device<P>>, StateError> {
        let attached: BTreeMap<DeviceId, PathBuf> =
            self.devices.attached().iter().map(|(id, device)| (*id, device.path.clone())).collect();
        let rules = self.pools.claim_rules()?;
        let mut paths = self.pools.known_paths()?;
        let reserved = self.reserved.borrow().upgrade();
        paths.retain(|path, _| attached.values().chain(reserved.as_deref()).all(|used| used != path));
        drop(reserved);
        let mut candidates = Vec::new();
        for path in paths.keys() {
            match self.platform.peek_superblock(path).await {
                Ok(superblock) if superblock.node.0.is_nil() || superblock.node == rules.state.node => {
                    candidates.push((path.clone(), superblock.device));
                }
                Err(BadSuperblock::Obsolete) => {
                    log_skipped_once(logged, &rules.state, path, &OpenError::Obsolete.into());
                }
                _ => {}
            }
        }
        if scope == ScanScope::AllBlockDevices {
            let located = attached.keys().chain(candidates.iter().map(|(_, id)| id)).copied().collect();
            candidates.extend(self.scan_block_devices(located).await?);
        }
        let mut found = Vec::new();
        for (path, id) in candidates.into_iter().filter(|(_, id)| !skip.contains(id)) {
            let opened = match attached.get(&id) {
                Some(first) => Err(DeviceError::DuplicateId(id, first.clone(), path.clone())),
                // Locking a removed device would interfere with reformatting it.
                None if rules.removed.contains(&id) => Err(DeviceError::Removed(id)),
                None => self.open_device(&path, paths.get(&path).copied(), &rules, self.platform.now()).await,
            };
            match opened {
                Ok(device) => {
                    logged.remove(&path);
                    found.push(device);
                }
                Err(error) => {
                    // The device is there, so its status must not send the operator looking for it.
                    if matches!(error, DeviceError::Open(OpenError::Shrunk { .. })) {
                        self.devices.record_fault(id, error.to_string());
                    }
                    log_skipped_once(logged, &rules.state, &path, &error);
                }
            }
        }
        Ok(without_duplicates(found))
    }

    /// Searches unknown paths for devices that hold data and are not in `located`.
    async fn scan_block_devices(
        &self,
        located: BTreeSet<DeviceId>,
    ) -> Result<Vec<(PathBuf, DeviceId)>, StateError> {
        let state = self.metadata.state()?;
        let missing = &state.devices_with_data() - &located;
        let known = self.pools.known_paths()?;
        let paths = if missing.is_empty() { Vec::new() } else { self.platform.block_devices() };
        let mut found = Vec::new();
        for path in paths.into_iter().filter(|path| !known.contains_key(path)) {
            if let Ok(superblock) = self.platform.peek_superblock(&path).await
                && superblock.node == state.node
                && missing.contains(&superblock.device)
            {
                found.push((path, superblock.device));
            }
        }
        Ok(found)
    }

    /// Locks and validates the device at `path`. An unowned device is claimed for `pool`.
    pub(crate) async fn open_device(
        &self,
        path: &Path,
        pool: Option<PoolId>,
        rules: &ClaimRules,
        deadline: Instant,
    ) -> Result<Device<P>, DeviceError> {
        let mut handle = lock(&self.platform, path, deadline).await?;
        let device = handle.clone();
        let rules = rules.clone();
        let claimed = self.platform.run_on(CoreId::FIRST, move |core| async move {
            let disk = core.platform.open_disk(&device)?;
            let claimed = claim(core.world(), &disk, pool, &rules).await?;
            Ok::<_, DeviceError>((claimed, disk.geometry()))
        });
        let (Claimed { superblock, unwritable }, geometry) = claimed.await??;
        let is_volatile = geometry.volatile_cache;
        // The control plane may have been told that this process leaves nothing in the device's cache (PROTOCOL S30).
        let uses_cache = is_volatile && !self.devices.was_durable(superblock.device);
        if is_volatile && !uses_cache {
            self.platform.bypass_cache(&mut handle);
        }
        let cache_id =
            if uses_cache { self.platform.cache_id(&handle).await } else { Some("durable".to_owned()) };
        let drive = self.platform.drive_info(&handle).await;
        let mut device = Device {
            tears_blocks: superblock.non_atomic_writes || geometry.tearing == ashlar_io::Tearing::Torn,
            superblock,
            path: path.to_owned(),
            is_volatile,
            uses_cache,
            is_unprotected: false,
            polls_without_cache: 0,
            cache_id,
            drive: None,
            read_only: None,
            has_unwritable_blocks: false,
            unwritable_copies: BTreeSet::from_iter(unwritable),
            growth_error: None,
            handle,
        };
        if let Some(drive) = drive {
            device.record_drive(drive);
        }
        Ok(device)
    }
}

/// Drops all devices whose ID is not unique.
fn without_duplicates<P: Platform>(mut found: Vec<Device<P>>) -> Vec<Device<P>> {
    found.sort_by_key(Device::id);
    let mut unique = Vec::new();
    for same_id in found.chunk_by(|a, b| a.id() == b.id()) {
        if let [first, second, ..] = same_id {
            let error = DeviceError::DuplicateId(first.id(), first.path.clone(), second.path.clone());
            tracing::error!(%error, "skipping devices with duplicate ID");
        } else {
            unique.extend_from_slice(same_id);
        }
    }
    unique
}

/// Validates a device's ownership, and claims it or repairs its superblock as needed.
async fn claim<W: World>(
    world: &W,
    disk: &W::Disk,
    pool: Option<PoolId>,
    ClaimRules { state, pools, removed }: &ClaimRules,
) -> Result<Claimed, DeviceError> {
    let mut unwritable = None;
    let opened = open(world, disk).await?;
    let needs_restoring = opened.needs_restoring();
    let mut superblock = opened.superblock;
    let id = superblock.device;
    if let Some(pool) = pool
        && superblock.node.0.is_nil()
    {
        superblock = restore(world, disk, &Superblock { node: state.node, pool, ..superblock }).await?;
        tracing::info!(device = %id, %pool, "claimed new device");
    } else if superblock.node != state.node {
        return Err(DeviceError::OtherNode(id, superblock.node));
    } else if removed.contains(&id) {
        return Err(DeviceError::Removed(id));
    } else if !pools.contains(&superblock.pool) {
        return Err(DeviceError::OtherPool(id, state.pool_name(superblock.pool)));
    } else if needs_restoring {
        let mut restored = restore(world, disk, &superblock).await;
        // A transient error must not make the device count as failing.
        if restored.is_err() {
            restored = restore(world, disk, &open(world, disk).await?.superblock).await;
        }
        match restored {
            Ok(restored) => {
                tracing::warn!(device = %id, "repaired corrupt superblock copies");
                superblock = restored;
            }
            // The other copies suffice, but some may have a new generation (PROTOCOL S34).
            Err(error) => {
                tracing::warn!(device = %id, %error, "failed to repair corrupt superblock copies");
                if error.operation == DiskOperation::Write
                    && is_copy_unwritable(world, disk, &superblock.layout, error.block).await
                {
                    unwritable = Some(error.block);
                }
                superblock = open(world, disk).await?.superblock;
            }
        }
    }
    if let Some(configured) = pool
        && configured != superblock.pool
    {
        tracing::warn!(
            device = %id, configured = state.pool_name(configured), pool = state.pool_name(superblock.pool),
            "ignoring configured pool: device already belongs to a different pool"
        );
    }
    Ok(Claimed { superblock, unwritable })
}

struct Claimed {
    superblock: Superblock,
    /// The address of a superblock copy that could not be repaired.
    unwritable: Option<u64>,
}
