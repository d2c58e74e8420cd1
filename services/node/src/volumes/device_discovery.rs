//! Device discovery. A device is identified by its superblock, never by its path.
//!
//! A configured device with no owner (fresh from `ashlar device format`) is claimed by writing the node and pool IDs to
//! its superblock, which is authoritative from then on. If a device with replicas is not at any configured path, all
//! block devices are scanned for it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Read;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use ashlar_io::BLOCK_BYTES;
use ashlar_reactor::world::{AnyDevice, ClaimError, FileDevice, MemoryDisk, ReactorWorld};
use ashlar_reactor::{CoreId, CoresHandle, Error as ReactorError};
use ashlar_store::device::{
    ExistingData, FormatError, FormatOptions, GrowError, OpenError, TornBlocks, format, grow, open, restore,
};
use ashlar_store::format::{DeviceId, Label, Superblock};
use uuid::Uuid;

use crate::config::{DeviceSource, Name};

/// How long to wait for a device that is still locked by a previous process's in-flight I/O (PROTOCOL S18).
const BUSY_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay between attempts to lock a busy device.
const BUSY_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Number of lanes of an in-memory device (design §6).
const LANES: u32 = 4;

/// Error opening or claiming a device.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DeviceError {
    /// The device could not be opened exclusively.
    #[error(transparent)]
    Lock(#[from] ClaimError),
    /// No file descriptor was available.
    #[error("failed to open device on data core: {0}")]
    Descriptor(#[from] std::io::Error),
    /// The device is not an Ashlar device, or is corrupt.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// Formatting an in-memory device failed.
    #[error(transparent)]
    Format(#[from] FormatError),
    /// The device has grown, but its layout could not be extended.
    #[error(transparent)]
    Grow(#[from] GrowError),
    /// The superblock could not be written.
    #[error("failed to write superblock: {0}")]
    Restore(#[from] ashlar_io::DiskError),
    /// The device belongs to another node.
    #[error("device {device} belongs to node {node}")]
    OtherNode {
        /// The device.
        device: DeviceId,
        /// The owner's node ID.
        node: Uuid,
    },
    /// The device was removed or marked lost.
    #[error(
        "device {device} was removed, or its data was rebuilt elsewhere while it was missing; to reuse \
         it, format it with --force"
    )]
    Removed {
        /// The device.
        device: DeviceId,
    },
    /// The device's pool is not in the configuration.
    #[error(
        "device {device} belongs to pool {pool}, which is not configured; a pool cannot be renamed while it has devices"
    )]
    OtherPool {
        /// The device.
        device: DeviceId,
        /// The pool's last known name.
        pool: String,
    },
    /// The device has a volatile write cache, but none was advertised to hosts.
    #[error(
        "device {device} has a volatile write cache, but none was advertised to hosts; add it to the \
         configuration and restart the node"
    )]
    Volatile {
        /// The device.
        device: DeviceId,
    },
    /// None of the device's lanes can be used.
    #[error("device {device} cannot be used: {reason}")]
    Unusable {
        /// The device.
        device: DeviceId,
        /// The cause of the failure.
        reason: String,
    },
    /// Two devices have the same ID.
    #[error(
        "{} and {} have the same device ID {device}; detach one of them",
        first.display(),
        second.display()
    )]
    DuplicateId {
        /// The duplicated ID.
        device: DeviceId,
        /// Path of the first device.
        first: PathBuf,
        /// Path of the second device.
        second: PathBuf,
    },
    /// A data core could not be reached.
    #[error("failed to reach data core: {0}")]
    Core(#[from] ReactorError),
}

/// An exclusively opened device of this node.
#[derive(Debug, Clone)]
pub(super) struct Device {
    pub(super) superblock: Superblock,
    pub(super) path: PathBuf,
    pub(super) device: AnyDevice,
}

impl Device {
    /// Returns whether the device has a volatile write cache.
    pub(super) fn is_volatile(&self) -> bool {
        self.device.geometry().volatile_cache
    }
}

/// The node state needed to decide which devices to accept.
#[derive(Debug, Clone, Default)]
pub(super) struct DiscoveryContext {
    pub(super) node: Uuid,
    /// Pools of the configuration, by name.
    pub(super) pools: BTreeMap<Name, Uuid>,
    /// Names of all current and former pools, by ID.
    pub(super) names: BTreeMap<Uuid, String>,
    /// Devices that hold replicas.
    pub(super) expected: BTreeSet<Uuid>,
    /// Lost or retired devices, whose contents must never be used again (PROTOCOL R4).
    pub(super) removed: BTreeSet<Uuid>,
    /// Recently failed devices, skipped until their backoff expires.
    pub(super) in_backoff: BTreeSet<Uuid>,
}

impl DiscoveryContext {
    fn other_pool(&self, superblock: &Superblock) -> DeviceError {
        let pool = superblock.pool;
        let pool = self.names.get(&pool).cloned().unwrap_or_else(|| pool.to_string());
        DeviceError::OtherPool { device: superblock.device, pool }
    }
}

/// Device locations by pool name.
pub type PoolDevices = BTreeMap<Name, Vec<DeviceSource>>;

/// Checks the configured device paths without locking them, for `ashlard --check`. Returns one message per problem.
pub fn check_devices(sources: &PoolDevices) -> Vec<String> {
    let paths = sources.values().flatten().filter_map(|source| match source {
        DeviceSource::Path(path) => Some(path),
        DeviceSource::Memory { .. } => None,
    });
    let problem = |path: &PathBuf| match fs::File::open(path) {
        Err(error) => Some(format!("device {}: {error}", path.display())),
        Ok(_) if front_superblock(path).is_none() => Some(format!(
            "device {} is not formatted for Ashlar or is corrupt; see `ashlar device format` and `ashlar device check`",
            path.display()
        )),
        Ok(_) => None,
    };
    let mut problems: Vec<String> = paths.clone().filter_map(problem).collect();
    let mut seen: BTreeMap<(u64, u64), &PathBuf> = BTreeMap::new();
    for path in paths {
        let Ok(found) = fs::metadata(path) else { continue };
        // Several device nodes can refer to the same block device.
        let identity = match found.file_type().is_block_device() {
            true => (0, found.rdev()),
            false => (found.dev(), found.ino()),
        };
        if let Some(first) = seen.insert(identity, path) {
            problems.push(format!("{} and {} are the same device", first.display(), path.display()));
        }
    }
    problems
}

/// Logs why a device is skipped. A removed device is expected and is logged at info level.
fn log_skipped(path: &Path, pool: Option<&Name>, error: &DeviceError) {
    let (path, pool) = (path.display(), pool.map(ToString::to_string));
    match error {
        DeviceError::Removed { .. } => tracing::info!(%path, pool, %error, "skipping device"),
        _ => tracing::error!(%path, pool, %error, "skipping device"),
    }
}

/// Opens all available devices at startup, and logs those that are skipped or missing.
pub(super) async fn find(
    cores: &CoresHandle,
    sources: &PoolDevices,
    context: &DiscoveryContext,
) -> Vec<Device> {
    let deadline = Instant::now() + BUSY_TIMEOUT;
    let mut found = Vec::new();
    let mut scanned = BTreeSet::new();
    for (name, sources) in sources {
        for source in sources {
            let device = match source {
                DeviceSource::Memory { bytes } => create_in_memory(cores, *bytes, name, context).await,
                DeviceSource::Path(path) => {
                    scanned.insert(path.clone());
                    open_path(cores, path, Some(name), context, deadline).await
                }
            };
            match device {
                Ok(device) => found.push(device),
                Err(error) => log_skipped(&display_path(source), Some(name), &error),
            }
        }
    }
    let present: BTreeSet<Uuid> = found.iter().map(|device| device.superblock.device.0).collect();
    if !context.expected.is_subset(&present) {
        for path in scan_block_devices(context, &present, &scanned) {
            match open_path(cores, &path, None, context, deadline).await {
                Ok(device) => {
                    let id = device.superblock.device;
                    tracing::warn!(device = %id, path = %path.display(), "found device at a different path");
                    found.push(device);
                }
                Err(error) => log_skipped(&path, None, &error),
            }
        }
    }
    let used = without_duplicates(found);
    let present: BTreeSet<Uuid> = used.iter().map(|device| device.superblock.device.0).collect();
    for missing in context.expected.difference(&present) {
        tracing::error!(device = %missing, "device with replicas is missing");
    }
    used
}

/// Opens new and returning devices. `logged` suppresses repeated errors for the same path.
///
/// A path is opened for writing only after a read-only check of its superblock, because udev probes a device again
/// whenever a writer closes it.
pub(super) async fn rescan(
    cores: &CoresHandle,
    sources: &PoolDevices,
    context: &DiscoveryContext,
    used: &BTreeMap<Uuid, PathBuf>,
    scope: ScanScope,
    logged: &mut BTreeMap<PathBuf, String>,
) -> Vec<Device> {
    let (all, task_context, in_use) = (sources.clone(), context.clone(), used.clone());
    // Opening a failed device can block.
    let scan = tokio::task::spawn_blocking(move || candidates(&all, &task_context, &in_use, scope));
    let mut found = Vec::new();
    for Candidate { path, pool, device } in scan.await.unwrap_or_default() {
        if context.removed.contains(&device.0) && logged.contains_key(&path) {
            // Do not lock a removed device again, since that would interfere with reformatting it.
            continue;
        }
        let opened = match used.get(&device.0) {
            Some(first) => {
                Err(DeviceError::DuplicateId { device, first: first.clone(), second: path.clone() })
            }
            None => open_path(cores, &path, pool.as_ref(), context, Instant::now()).await,
        };
        match opened {
            Ok(device) => {
                logged.remove(&path);
                found.push(device);
            }
            Err(error) => {
                let text = error.to_string();
                if logged.get(&path) != Some(&text) {
                    log_skipped(&path, None, &error);
                    logged.insert(path, text);
                }
            }
        }
    }
    without_duplicates(found)
}

/// The paths to search for missing devices.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ScanScope {
    /// Configured paths only.
    Configured,
    /// Configured paths and all block devices. Too expensive for every poll.
    AllBlockDevices,
}

/// A path that holds an Ashlar device and is not attached.
#[derive(Debug)]
struct Candidate {
    path: PathBuf,
    pool: Option<Name>,
    device: DeviceId,
}

fn candidates(
    sources: &PoolDevices,
    context: &DiscoveryContext,
    used: &BTreeMap<Uuid, PathBuf>,
    scope: ScanScope,
) -> Vec<Candidate> {
    let mut candidates = Vec::new();
    for (name, path) in
        sources.iter().flat_map(|(name, sources)| sources.iter().map(move |source| (name, source)))
    {
        let DeviceSource::Path(path) = path else { continue };
        if used.values().any(|used_path| used_path == path) {
            continue;
        }
        let ours = front_superblock(path)
            .filter(|superblock| superblock.node.is_nil() || superblock.node == context.node);
        let ours = ours.filter(|superblock| !context.in_backoff.contains(&superblock.device.0));
        candidates.extend(ours.map(|superblock| Candidate {
            path: path.clone(),
            pool: Some(name.clone()),
            device: superblock.device,
        }));
    }
    let present = used.keys().copied().chain(candidates.iter().map(|candidate| candidate.device.0)).collect();
    if scope == ScanScope::AllBlockDevices && !context.expected.is_subset(&present) {
        let scanned = candidates.iter().map(|candidate| candidate.path.clone()).collect();
        for path in scan_block_devices(context, &present, &scanned) {
            if let Some(superblock) = front_superblock(&path) {
                candidates.push(Candidate { path, pool: None, device: superblock.device });
            }
        }
    }
    candidates
}

fn display_path(source: &DeviceSource) -> PathBuf {
    match source {
        DeviceSource::Path(path) => path.clone(),
        DeviceSource::Memory { bytes } => PathBuf::from(format!("memory:{bytes} B")),
    }
}

/// Drops all devices whose ID is not unique.
fn without_duplicates(found: Vec<Device>) -> Vec<Device> {
    let mut by_id: BTreeMap<Uuid, Vec<Device>> = BTreeMap::new();
    for device in found {
        by_id.entry(device.superblock.device.0).or_default().push(device);
    }
    let mut used = Vec::new();
    for mut same in by_id.into_values() {
        if let [first, second, ..] = same.as_slice() {
            let error = DeviceError::DuplicateId {
                device: first.superblock.device,
                first: first.path.clone(),
                second: second.path.clone(),
            };
            tracing::error!(%error, "skipping devices with duplicate ID");
            continue;
        }
        used.append(&mut same);
    }
    used
}

pub(super) async fn create_in_memory(
    cores: &CoresHandle,
    bytes: u64,
    pool: &Name,
    context: &DiscoveryContext,
) -> Result<Device, DeviceError> {
    let device = AnyDevice::Memory(MemoryDisk::new(bytes / BLOCK_BYTES as u64));
    let options = FormatOptions {
        device: DeviceId(Uuid::new_v4()),
        cluster: None,
        node: context.node,
        pool: context.pools.get(pool).copied().unwrap_or_default(),
        lanes: LANES,
        label: Label::default(),
        formatted_at: SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs(),
        torn: TornBlocks::Refuse,
        existing: ExistingData::Refuse,
    };
    let opened = device.clone();
    let formatted = cores.run_on(CoreId(0), move || async move {
        let disk = opened.open()?;
        Ok::<_, DeviceError>(format(&ReactorWorld, &disk, &options).await?)
    });
    let superblock = formatted.await??;
    Ok(Device { superblock, path: PathBuf::from("memory"), device })
}

/// Locks and opens the device at `path`. An unowned device is claimed for `pool`.
pub(super) async fn open_path(
    cores: &CoresHandle,
    path: &Path,
    pool: Option<&Name>,
    context: &DiscoveryContext,
    deadline: Instant,
) -> Result<Device, DeviceError> {
    let file = lock_with_retry(path, deadline).await?;
    let device = AnyDevice::File(file);
    let (opened, task_context) = (device.clone(), context.clone());
    let pool = pool.and_then(|name| context.pools.get(name)).copied();
    let superblock =
        cores.run_on(CoreId(0), move || async move { claim(&opened, pool, &task_context).await }).await??;
    Ok(Device { superblock, path: path.to_owned(), device })
}

/// Opens a device exclusively, retrying until `deadline` while it is busy.
async fn lock_with_retry(path: &Path, deadline: Instant) -> Result<FileDevice, ClaimError> {
    loop {
        match FileDevice::claim(path) {
            Err(ClaimError::InUse { .. }) if Instant::now() < deadline => {
                tokio::time::sleep(BUSY_RETRY_INTERVAL).await;
            }
            outcome => return outcome,
        }
    }
}

/// Waits until a device's exclusive lock is released. The kernel keeps it briefly after the last lane closes.
pub(super) async fn wait_until_released(path: &Path) {
    if let Err(error @ ClaimError::InUse { .. }) = lock_with_retry(path, Instant::now() + BUSY_TIMEOUT).await
    {
        tracing::warn!(path = %path.display(), %error, "detached device is still locked");
    }
}

/// Validates a device's ownership, and claims it, repairs its superblock or extends its layout as needed.
async fn claim(
    device: &AnyDevice,
    pool: Option<Uuid>,
    context: &DiscoveryContext,
) -> Result<Superblock, DeviceError> {
    let (world, disk) = (ReactorWorld, device.open()?);
    let opened = open(&world, &disk).await?;
    let needs_restoring = opened.needs_restoring();
    let mut superblock = opened.superblock;
    let id = superblock.device;
    if superblock.node.is_nil() {
        let pool = pool.ok_or_else(|| context.other_pool(&superblock))?;
        superblock = restore(&world, &disk, &Superblock { node: context.node, pool, ..superblock }).await?;
        tracing::info!(device = %id, %pool, "claimed new device");
    } else if superblock.node != context.node {
        return Err(DeviceError::OtherNode { device: id, node: superblock.node });
    } else if context.removed.contains(&id.0) {
        return Err(DeviceError::Removed { device: id });
    } else if !context.pools.values().any(|pool| *pool == superblock.pool) {
        return Err(context.other_pool(&superblock));
    } else if needs_restoring {
        superblock = restore(&world, &disk, &superblock).await?;
        tracing::warn!(device = %id, "repaired corrupt superblock copies");
    }
    if let Some(configured) = pool.filter(|pool| *pool != superblock.pool) {
        let name = |pool| context.names.get(&pool).map_or("?", String::as_str);
        tracing::warn!(
            device = %id, configured = name(configured), pool = name(superblock.pool),
            "ignoring configured pool: device already belongs to a different pool"
        );
    }
    if opened.grown_by > 0 {
        match grow(&world, &disk, &superblock).await {
            Ok(grown) if grown == superblock => {}
            Ok(grown) => {
                superblock = grown;
                tracing::info!(device = %id, blocks = superblock.layout.device_blocks(), "device has grown");
            }
            Err(GrowError::Full(reason)) => {
                tracing::warn!(device = %id, %reason, "cannot use the device's additional capacity")
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(superblock)
}

/// Scans all block devices and returns the paths of missing devices.
fn scan_block_devices(
    context: &DiscoveryContext,
    present: &BTreeSet<Uuid>,
    scanned: &BTreeSet<PathBuf>,
) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir("/sys/class/block") else { return Vec::new() };
    let paths = entries.flatten().map(|entry| Path::new("/dev").join(entry.file_name()));
    let missing = |path: &PathBuf| {
        !scanned.contains(path)
            && front_superblock(path).is_some_and(|superblock| {
                let id = superblock.device.0;
                context.expected.contains(&id)
                    && !present.contains(&id)
                    && !context.in_backoff.contains(&id)
                    && superblock.node == context.node
            })
    };
    paths.filter(missing).collect()
}

/// Reads the first valid superblock copy at the start of a device, without locking it.
fn front_superblock(path: &Path) -> Option<Superblock> {
    let mut bytes = vec![0; 2 * BLOCK_BYTES];
    fs::File::open(path).and_then(|mut file| file.read_exact(&mut bytes)).ok()?;
    (0..2).find_map(|copy| Superblock::decode(&bytes[copy * BLOCK_BYTES..][..BLOCK_BYTES], copy as u64).ok())
}
