//! Backs up the node state to the devices, in case the state directory is lost (PROTOCOL R4, R10).
//!
//! Each device's catalog is updated asynchronously after a change, so a backup can list a replica as in sync that
//! missed the latest writes. This is harmless when all devices are present, because opening a volume compares its
//! replicas. A restore therefore requires all expected devices, unless the operator declares the missing ones lost.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Weak;
use std::time::{Duration, Instant};

use ashlar_reactor::world::{AnyDevice, FileDevice, ReactorWorld};
use ashlar_reactor::{CoreId, CoresHandle};
use ashlar_store::device::{open, read_catalog, write_catalog};
use ashlar_store::format::Superblock;
use uuid::Uuid;

use super::device_discovery::PoolDevices;
use super::engine::Engine;
use crate::config::DeviceSource;
use crate::state::{Presence, State};

/// Minimum delay between backups, to batch changes.
const BATCH_DELAY: Duration = Duration::from_millis(200);

/// After a backup, wait this multiple of its duration, so that a large state does not starve other work.
const IDLE_FACTOR: u32 = 9;

/// Timeout for writing a backup. A slower device will also fail its health probe.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// Policy for restoring the node state when devices are missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MissingDevices {
    /// Fail startup, because the missing devices may have newer data.
    Reject,
    /// Continue, because the operator has declared the devices lost.
    Accept,
}

/// Error restoring the node state from the devices.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecoverError {
    /// The devices belong to different nodes.
    #[error(
        "no node state found in {}, and the configured devices belong to different nodes ({first} and \
         {second}); restore the state from a backup, or configure the devices of only one node",
        directory.display()
    )]
    MultipleNodes {
        /// The state directory.
        directory: PathBuf,
        /// One owner's node ID.
        first: Uuid,
        /// Another owner's node ID.
        second: Uuid,
    },
    /// No device has a valid backup.
    #[error(
        "no node state found in {}, and the devices of node {node} have no valid backup of it; restore \
         the state directory, or reformat the devices, which erases their data",
        directory.display()
    )]
    NoBackup {
        /// The state directory.
        directory: PathBuf,
        /// The node that owns the devices.
        node: Uuid,
    },
    /// The backup lists devices that are missing.
    #[error(
        "no node state found in {}, and its on-device backup lists missing devices that may have newer \
         data: {}. Attach them, or start once with --accept-missing-devices if they are permanently lost",
        directory.display(), missing.join(", ")
    )]
    Missing {
        /// The state directory.
        directory: PathBuf,
        /// ID and last known path of each missing device.
        missing: Vec<String>,
    },
}

/// A revision increment larger than any revision reached in normal operation.
const REVISION_JUMP: u64 = 1 << 40;

/// A device's owner and the state backup found on it.
struct DeviceBackup {
    device: Uuid,
    node: Uuid,
    backup: Option<State>,
}

/// Reads the backups on all accessible devices.
async fn read_all(cores: &CoresHandle, sources: &PoolDevices) -> Vec<DeviceBackup> {
    let mut found: Vec<DeviceBackup> = Vec::new();
    for source in sources.values().flatten() {
        let DeviceSource::Path(path) = source else { continue };
        // Device discovery reports devices that cannot be opened.
        let Ok(file) = FileDevice::claim(path) else { continue };
        let result = cores.run_on(CoreId(0), move || async move { read(&AnyDevice::File(file)).await });
        found.extend(result.await.ok().flatten());
    }
    found
}

/// Returns the newest backup if it is newer than `current`. That happens if the state directory was rolled back or its
/// disk lost synced writes.
pub(super) async fn find_newer(cores: &CoresHandle, sources: &PoolDevices, current: &State) -> Option<State> {
    let backups = read_all(cores, sources).await.into_iter().filter(|device| device.node == current.node);
    let newest = backups.filter_map(|device| device.backup).max_by_key(|state| state.revision)?;
    (newest.revision > current.revision).then_some(newest)
}

/// Restores the state from the newest backup. Returns `None` if no device belongs to a node yet.
pub(super) async fn recover(
    cores: &CoresHandle,
    sources: &PoolDevices,
    directory: PathBuf,
    missing_devices: MissingDevices,
) -> Result<Option<State>, RecoverError> {
    let found = read_all(cores, sources).await;
    let Some(node) = found.first().map(|device| device.node) else { return Ok(None) };
    if let Some(other) = found.iter().find(|device| device.node != node) {
        return Err(RecoverError::MultipleNodes { directory, first: node, second: other.node });
    }
    let present: BTreeSet<Uuid> = found.iter().map(|device| device.device).collect();
    let backups = found.into_iter().filter_map(|device| device.backup);
    let Some(mut state) = backups.max_by_key(|state| state.revision) else {
        return Err(RecoverError::NoBackup { directory, node });
    };
    let expected = state.devices.iter().filter(|(_, device)| device.presence == Presence::Present);
    let missing: Vec<String> = expected
        .filter(|(id, _)| !present.contains(id))
        .map(|(id, device)| format!("{id} ({})", device.path.display()))
        .collect();
    if !missing.is_empty() && missing_devices == MissingDevices::Reject {
        return Err(RecoverError::Missing { directory, missing });
    }
    if !missing.is_empty() {
        // Make future revisions outrank the backup on a missing device, in case that device returns.
        state.revision += REVISION_JUMP;
    }
    tracing::warn!(
        directory = %directory.display(), revision = state.revision,
        volumes = state.volumes.len(), missing = missing.len(),
        "node state not found; restored it from the backup on the devices"
    );
    Ok(Some(state))
}

async fn read(device: &AnyDevice) -> Option<DeviceBackup> {
    let disk = device.open().ok()?;
    let superblock = open(&ReactorWorld, &disk).await.ok()?.superblock;
    if superblock.node.is_nil() {
        return None;
    }
    let catalog = read_catalog(&ReactorWorld, &disk, &superblock).await.ok();
    let backup = catalog.and_then(|catalog| serde_json::from_slice(&catalog.bytes).ok());
    Some(DeviceBackup { device: superblock.device.0, node: superblock.node, backup })
}

/// Writes a backup to every device after each state change, until the engine is dropped.
pub(super) async fn run(engine: Weak<Engine>) {
    let Some(mut states) = engine.upgrade().map(|engine| engine.metadata.subscribe()) else { return };
    let mut written: BTreeMap<Uuid, BackupVersion> = BTreeMap::new();
    loop {
        let Some(strong) = engine.upgrade() else { return };
        let start = Instant::now();
        if let Ok(state) = strong.metadata.state() {
            write_all(&strong, &state, &mut written).await;
        }
        drop(strong);
        let delay = BATCH_DELAY.max(start.elapsed() * IDLE_FACTOR).min(WRITE_TIMEOUT);
        // Also wake up periodically, to cover new devices and writes that timed out.
        let changed = tokio::time::timeout(Duration::from_secs(1), states.changed()).await;
        if changed.is_ok_and(|changed| changed.is_err()) {
            return;
        }
        tokio::time::sleep(delay).await;
    }
}

/// The backup last written to a device.
#[derive(Debug, Clone, Copy)]
struct BackupVersion {
    revision: u64,
    /// Catalog generation.
    generation: u64,
}

async fn write_all(engine: &Engine, state: &State, written: &mut BTreeMap<Uuid, BackupVersion>) {
    let devices = engine.devices();
    written.retain(|id, _| devices.contains_key(id));
    let files = devices.into_iter().filter(|(_, device)| matches!(device.device, AnyDevice::File(_)));
    let outdated =
        files.filter(|(id, _)| written.get(id).is_none_or(|version| version.revision != state.revision));
    let outdated: Vec<_> = outdated.collect();
    if outdated.is_empty() {
        return;
    }
    let Ok(bytes) = serde_json::to_vec(state) else { return };
    let writing = outdated.into_iter().map(|(id, device)| {
        let (handle, superblock, bytes) = (device.device, device.superblock, bytes.clone());
        let current = written.get(&id).map(|version| version.generation);
        let write = engine.cores.run_on(CoreId(0), move || write(handle, superblock, current, bytes));
        async move { (id, tokio::time::timeout(WRITE_TIMEOUT, write).await) }
    });
    for (id, outcome) in futures_util::future::join_all(writing.collect::<Vec<_>>()).await {
        match outcome {
            Ok(Ok(Ok(generation))) => {
                written.insert(id, BackupVersion { revision: state.revision, generation });
            }
            Ok(Ok(Err(error))) => {
                tracing::warn!(device = %id, error, "failed to back up node state to device");
                // A retry would fail the same way, so wait for the next revision.
                let generation = written.get(&id).map_or(0, |version| version.generation);
                written.insert(id, BackupVersion { revision: state.revision, generation });
            }
            // The core is stopping or the device is unresponsive. Both are reported elsewhere.
            Ok(Err(_)) | Err(_) => {}
        }
    }
}

async fn write(
    device: AnyDevice,
    superblock: Superblock,
    generation: Option<u64>,
    bytes: Vec<u8>,
) -> Result<u64, String> {
    let disk = device.open().map_err(|error| error.to_string())?;
    let generation = match generation {
        Some(generation) => generation,
        None => match read_catalog(&ReactorWorld, &disk, &superblock).await {
            Ok(catalog) => catalog.generation,
            Err(error) => return Err(error.to_string()),
        },
    };
    let written = write_catalog(&ReactorWorld, &disk, &superblock, generation, &bytes).await;
    written.map(|catalog| catalog.generation).map_err(|error| error.to_string())
}
