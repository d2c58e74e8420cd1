//! Backs up the node state to the devices, in case the state directory is lost (PROTOCOL R4, R10).
//!
//! Each device's catalog is updated asynchronously after a change, so a backup can list a replica as in sync that
//! missed the latest writes. This is harmless when all devices are present, because opening a volume compares its
//! replicas. A restore therefore requires all expected devices, unless the operator declares the missing ones lost.
//!
//! A backup that lacks a snapshot would hide all later writes. If the state does not fit, the previous backup is
//! therefore marked as outdated, which a restore also accepts only with the operator's consent (SNAPSHOTS F8).

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::io::Read as _;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::Bug;
use ashlar_store::device::{CatalogError, open, read_catalog, write_catalog};
use ashlar_store::format::catalog::{CatalogTooLarge, capacity_bytes};
use ashlar_store::format::{Slot, Superblock};
use flate2::Compression;
use flate2::bufread::{GzDecoder, GzEncoder};
use futures_util::FutureExt as _;
use futures_util::future::{join, join_all};
use uuid::Uuid;

use crate::backup_progress::{BackupCoverage, LastWrite};
use crate::data_core::CorePlatform as _;
use crate::device_discovery::{BUSY_TIMEOUT, lock};
use crate::engine::{Device, Engine};
use crate::error::{EngineError, RecoverError};
use crate::platform::Platform;
use crate::settings::{EngineSettings, MissingDevices};
use crate::state::{Presence, State};
use crate::task::until;

/// Minimum delay between backups that no task waits for, to batch changes.
const BATCH_DELAY: Duration = Duration::from_millis(200);

/// After a backup, wait this multiple of its duration, so that a large state does not starve other work.
const IDLE_FACTOR: u32 = 9;

/// Timeout for writing a backup. A slower device will also fail its health probe.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// A revision increment larger than any revision reached in normal operation.
const REVISION_JUMP: u64 = 1 << 40;

/// Maximum size of a backup after decompression: 64 times the largest catalog.
const DECOMPRESSED_BYTES_MAX: u64 = 1 << 30;

/// First byte of the mark that precedes an outdated backup. The rest is the revision that did not fit.
const MARK_TAG: u8 = b'!';

const MARK_BYTES: usize = 1 + size_of::<u64>();

/// Returns the maximum size of a backup, which leaves space for a mark.
fn capacity(superblock: &Superblock) -> u64 {
    capacity_bytes(superblock.layout.catalog(Slot::Even)).saturating_sub(MARK_BYTES as u64)
}

/// Splits a catalog into the revision in its mark, if it has one, and the backup.
fn split_mark(catalog: &[u8]) -> (Option<u64>, &[u8]) {
    match catalog.split_first_chunk::<MARK_BYTES>() {
        Some(([MARK_TAG, revision @ ..], backup)) => (Some(u64::from_le_bytes(*revision)), backup),
        _ => (None, catalog),
    }
}

/// Returns `catalog` with a mark for `revision`.
fn with_mark(catalog: &[u8], revision: u64, capacity: u64) -> Vec<u8> {
    let (_, backup) = split_mark(catalog);
    // Version 0.3 left no space for the mark, but did not compress.
    let backup = if backup.len() as u64 > capacity { &compress(backup) } else { backup };
    [&[MARK_TAG][..], &revision.to_le_bytes(), backup].concat()
}

fn compress(json: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    GzEncoder::new(json, Compression::fast()).read_to_end(&mut bytes).expect("reading memory cannot fail");
    bytes
}

/// Decodes a backup, which is compressed if it would not have fit otherwise (SNAPSHOTS F8).
fn decode(bytes: &[u8]) -> Option<State> {
    if bytes.starts_with(b"{") {
        return serde_json::from_slice(bytes).ok();
    }
    let mut json = Vec::new();
    GzDecoder::new(bytes).take(DECOMPRESSED_BYTES_MAX).read_to_end(&mut json).ok()?;
    serde_json::from_slice(&json).ok()
}

/// A device's owner and the state backup found on it.
#[derive(Debug)]
pub struct DeviceBackup {
    /// The device's path.
    pub path: PathBuf,
    /// Device ID.
    pub device: Uuid,
    /// The owner according to the superblock.
    pub node: Uuid,
    /// The pool according to the superblock.
    pub pool: Uuid,
    /// The backup, if it is valid. During an import, it is still that of the previous owner.
    pub state: Option<State>,
    /// The revision of a newer state that did not fit the device.
    outdated_by: Option<u64>,
}

/// Reads the backups on the configured devices and on `added`. Discovery later reports unreadable devices.
pub(crate) async fn read_all<P: Platform>(
    platform: &P,
    settings: &EngineSettings,
    added: &[&PathBuf],
) -> Vec<DeviceBackup> {
    let configured = settings.pools.values().flat_map(|pool| &pool.devices);
    let (mut found, deadline) = (Vec::new(), platform.now() + BUSY_TIMEOUT);
    for path in configured.chain(added.iter().copied()).collect::<BTreeSet<_>>() {
        let Ok(device) = lock(platform, path, deadline).await else { continue };
        let path = path.clone();
        let read = platform.run_on(0, move |core| async move {
            let disk = core.platform.open_disk(&device).ok()?;
            let superblock = open(core.world(), &disk).await.ok()?.superblock;
            let catalog = read_catalog(core.world(), &disk, &superblock).await.ok();
            let (outdated_by, backup) = split_mark(catalog.as_ref().map_or(&[], |catalog| &catalog.bytes));
            let state = decode(backup).map(|state| State { is_restored: true, ..state });
            Some(DeviceBackup {
                path,
                device: superblock.device.0,
                node: superblock.node,
                pool: superblock.pool,
                state,
                outdated_by,
            })
        });
        found.extend(read.await.ok().flatten().filter(|backup| !backup.node.is_nil()));
    }
    found
}

/// Returns the newest backup if it is newer than `current`. That happens if the state directory was rolled back or its
/// disk lost synced writes.
pub(crate) async fn find_newer<P: Platform>(
    platform: &P,
    settings: &EngineSettings,
    current: &State,
) -> Option<State> {
    let found = read_all(platform, settings, &Vec::from_iter(current.added_devices.keys())).await;
    newest(&found, current.node).filter(|newest| newest.revision > current.revision).cloned()
}

fn newest(found: &[DeviceBackup], node: Uuid) -> Option<&State> {
    let states = found.iter().filter(|backup| backup.node == node).filter_map(|backup| backup.state.as_ref());
    // A device whose import was interrupted has the backup of another node.
    states.filter(|state| state.node == node).max_by_key(|state| state.revision)
}

/// Records the current paths of devices that are not configured, as if they had been added through the API.
fn record_paths(state: &mut State, settings: &EngineSettings, found: &[DeviceBackup]) {
    let mut paths = Vec::new();
    for DeviceBackup { path, device, .. } in found {
        let Some(known) = state.devices.get(device).filter(|known| !known.presence.is_removed()) else {
            continue;
        };
        state.added_devices.remove(&known.path);
        if !settings.pools.values().any(|pool| pool.devices.contains(path)) {
            let name = state.pool_name(known.pool);
            state
                .added_pools
                .extend((!settings.pools.contains_key(&name)).then(|| (name.clone(), known.pool)));
            paths.push((path.clone(), name));
        }
    }
    // Insert last, because two devices may have swapped paths.
    state.added_devices.extend(paths);
}

/// Restores the state from the newest backup. Returns `None` if no device belongs to a node yet.
pub(crate) async fn recover<P: Platform>(
    platform: &P,
    settings: &EngineSettings,
) -> Result<Option<State>, RecoverError> {
    let named = Vec::from_iter(&settings.restore.devices);
    let mut found = read_all(platform, settings, &named).await;
    if let Some(path) = named.into_iter().find(|path| found.iter().all(|backup| backup.path != **path)) {
        return Err(RecoverError::Unusable(path.clone()));
    }
    let Some(node) = found.first().map(|backup| backup.node) else { return Ok(None) };
    if let Some(other) = found.iter().find(|backup| backup.node != node) {
        return Err(RecoverError::MultipleNodes(node, other.node));
    }
    let mut present: BTreeSet<Uuid> = found.iter().map(|backup| backup.device).collect();
    // The backup knows the paths of further devices, which may have a newer backup.
    let added = Vec::from_iter(newest(&found, node).into_iter().flat_map(|state| state.added_devices.keys()));
    let others = read_all(platform, &EngineSettings::default(), &added).await;
    found.extend(others.into_iter().filter(|backup| backup.node == node && present.insert(backup.device)));
    let mut state = newest(&found, node).cloned().ok_or(RecoverError::NoBackup(node))?;
    record_paths(&mut state, settings, &found);
    let missing = state
        .devices
        .iter()
        .filter(|(id, device)| device.presence == Presence::Present && !present.contains(id));
    let abandoned: Vec<Uuid> = missing.clone().map(|(id, _)| *id).collect();
    let missing: Vec<String> =
        missing.map(|(id, device)| format!("{id} ({})", device.path.display())).collect();
    state.abandoned_devices.extend(abandoned);
    let is_outdated = found.iter().any(|backup| backup.outdated_by > Some(state.revision));
    match settings.restore.missing_devices {
        _ if missing.is_empty() && !is_outdated => {}
        MissingDevices::Reject if is_outdated => return Err(RecoverError::Outdated(node)),
        MissingDevices::Reject => return Err(RecoverError::Missing(missing)),
        // Make future revisions outrank all marks, and the backup on a missing device, in case that device returns.
        MissingDevices::Accept => state.revision += REVISION_JUMP,
    }
    tracing::warn!(
        revision = state.revision,
        volumes = state.replicas.len(),
        missing = missing.len(),
        is_outdated,
        "node state not found; restored it from the backup on the devices"
    );
    Ok(Some(state))
}

impl<P: Platform> Engine<P> {
    /// Checks that the state fits the catalogs of all attached devices.
    ///
    /// # Errors
    /// Fails with [`EngineError::BackupTooLarge`].
    pub fn check_backup_size(&self) -> Result<(), EngineError> {
        let overflows = self.backups.overflows.borrow();
        let first = overflows.iter().find(|(id, _)| self.is_attached(**id));
        first.map_or(Ok(()), |(id, cause)| Err(EngineError::BackupTooLarge(*id, *cause)))
    }

    /// Waits until the current state has been written to the devices, or the attempt has failed.
    pub async fn wait_for_backup(&self) {
        self.backups.wait_for_attempt(self.state().map_or(0, |state| state.revision)).await;
    }

    /// Waits until a restore can no longer silently miss `revision` of the node state. One device suffices, because a
    /// restore reads all of them.
    ///
    /// # Errors
    /// Fails with [`EngineError::BackupFailed`] if the write failed on every attached device.
    pub async fn require_backup(&self, revision: u64) -> Result<BackupCoverage, EngineError> {
        self.backups.wait_for_attempt(revision).await;
        if self.backups.stored.get().max(self.backups.marked.get()) < revision {
            // A device may have been attached since that attempt.
            self.wait_for_backup().await;
        }
        if self.backups.stored.get() >= revision
            || self.devices.borrow().is_empty()
            || self.platform.bug(Bug::SnapshotWithoutBackup)
        {
            Ok(BackupCoverage::Complete)
        } else if self.backups.marked.get() >= revision {
            Ok(BackupCoverage::MarkOnly)
        } else {
            Err(EngineError::BackupFailed)
        }
    }
}

/// Keeps the backup on every attached device up to date.
pub(crate) async fn run<P: Platform>(engine: Rc<Engine<P>>) {
    let (platform, progress) = (&engine.platform, &engine.backups);
    let mut written: BTreeMap<Uuid, LastWrite> = BTreeMap::new();
    while let Ok(state) = engine.state() {
        let (start, revision) = (platform.now(), state.revision);
        written.retain(|id, _| engine.is_attached(*id));
        let is_outdated = |device: &&Device<P>| match written.get(&device.id()) {
            Some(LastWrite::Succeeded { revision: last, .. }) => *last != revision,
            Some(LastWrite::Failed) | None => true,
        };
        let outdated: Vec<_> = engine.devices.borrow().values().filter(is_outdated).cloned().collect();
        if !outdated.is_empty()
            && let Ok(json) = serde_json::to_vec(&state)
        {
            let compressed = LazyCell::new(|| compress(&json));
            let writes = outdated.into_iter().map(async |device| {
                let (id, capacity) = (device.id(), capacity(&device.superblock));
                let backup = if json.len() as u64 > capacity { &*compressed } else { &json };
                let bytes = backup.len() as u64;
                let (backup, reached) = if bytes > capacity {
                    progress.overflows.borrow_mut().insert(id, CatalogTooLarge { bytes, capacity });
                    (None, &progress.marked)
                } else {
                    progress.overflows.borrow_mut().remove(&id);
                    (Some(backup.clone()), &progress.stored)
                };
                let result = write(platform, device, written.get(&id).copied(), revision, backup).await;
                if let LastWrite::Succeeded { .. } = result {
                    reached.set(revision);
                }
                (id, result)
            });
            let results = join_all(writes).await;
            written.extend(results);
        }
        progress.attempted.set(revision);
        progress.finished.notify_all();
        let elapsed = platform.now().since(start);
        // A snapshot or takeover that waits (SNAPSHOTS A1) shortens the pause, but leaves time for other work.
        let wanted = join(platform.sleep(elapsed.min(BATCH_DELAY)), progress.wanted.notified());
        until(wanted.map(drop), platform.sleep((elapsed * IDLE_FACTOR).clamp(BATCH_DELAY, WRITE_TIMEOUT)))
            .await;
    }
}

/// Writes the backup of `revision`. Without one, marks the device's previous backup as outdated.
async fn write<P: Platform>(
    platform: &P,
    Device { superblock, handle, .. }: Device<P>,
    last: Option<LastWrite>,
    revision: u64,
    backup: Option<Vec<u8>>,
) -> LastWrite {
    let id = superblock.device.0;
    let write = platform.run_on(0, move |core| async move {
        let disk = core.platform.open_disk(&handle)?;
        let (generation, previous) = match last {
            Some(LastWrite::Succeeded { generation, .. }) if backup.is_some() => (generation, Vec::new()),
            _ => match read_catalog(core.world(), &disk, &superblock).await {
                Err(CatalogError::BothBad { .. }) => (0, Vec::new()),
                catalog => catalog.map(|catalog| (catalog.generation, catalog.bytes))?,
            },
        };
        let bytes = backup.unwrap_or_else(|| with_mark(&previous, revision, capacity(&superblock)));
        let catalog = write_catalog(core.world(), &disk, &superblock, generation, &bytes).await?;
        Ok::<_, Box<dyn Error + Send + Sync>>(catalog.generation)
    });
    match until(platform.sleep(WRITE_TIMEOUT), write).await.and_then(Result::ok) {
        Some(Ok(generation)) => LastWrite::Succeeded { revision, generation },
        Some(Err(error)) if !matches!(last, Some(LastWrite::Failed)) => {
            tracing::warn!(device = %id, %error, "failed to back up node state to device");
            LastWrite::Failed
        }
        Some(Err(_)) | None => LastWrite::Failed,
    }
}

#[cfg(test)]
mod tests {
    use ashlar_store::format::Layout;

    use super::*;
    use crate::state::VolumeRecord;

    #[test]
    fn mark_keeps_the_backup_and_always_fits() {
        let state = State::new(Uuid::nil());
        let json = serde_json::to_vec(&state).expect("encode state");
        assert_eq!(split_mark(&json), (None, &json[..]));
        for capacity in [json.len(), json.len() - MARK_BYTES] {
            let catalog = with_mark(&with_mark(&json, 7, capacity as u64), 8, capacity as u64);
            assert!(catalog.starts_with(b"!\x08\0") && catalog.len() <= capacity + MARK_BYTES);
            let (revision, backup) = split_mark(&catalog);
            assert_eq!((revision, decode(backup).as_ref()), (Some(8), Some(&state)));
        }
    }

    #[test]
    fn compression_fits_three_records_with_1024_snapshots_on_a_device_of_1_gib() {
        let snapshot = |number: u128| {
            let id = Uuid::from_u128(number.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835));
            let created_ms = 1_800_000_000_000 + number as u64 * 3_600_017;
            serde_json::json!({
                "id": id, "name": format!("db-hourly-{created_ms}"), "state": "ready", "created_ms": created_ms,
                "bytes": 1 << 30, "group_size": 1, "schedule": "hourly",
            })
        };
        let mut state = State::new(Uuid::nil());
        for volume in 0..3 {
            let spec = serde_json::Value::from_iter((volume * 1024..).take(1024).map(snapshot)).to_string();
            state
                .volume_records
                .insert(Uuid::from_u128(volume), VolumeRecord { as_of: (1, 1), spec: spec.into() });
        }
        let capacity = capacity_bytes(Layout::plan(1 << 18, 4).expect("plan layout").catalog(Slot::Even));
        let json = serde_json::to_vec(&state).expect("encode state");
        let compressed = compress(&json);
        assert!((compressed.len()..json.len()).contains(&(capacity as usize)), "{} bytes", compressed.len());
        assert_eq!(decode(&compressed[..compressed.len() - 1]), None);
        assert_eq!([decode(&json), decode(&compressed)], [Some(state.clone()), Some(state)]);
    }
}
