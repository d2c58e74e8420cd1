//! Backs up the node state to the devices, in case the state directory is lost (PROTOCOL R4, R10).
//!
//! Each device's catalog is updated asynchronously after a change, so a backup can list a replica as in sync that
//! missed the latest writes. This is harmless when all devices are present, because opening a volume compares its
//! replicas. A restore therefore requires all expected devices, unless the operator declares the missing ones lost.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::io::Read as _;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use ashlar_store::device::{CatalogError, open, read_catalog, write_catalog};
use ashlar_store::format::Slot;
use ashlar_store::format::catalog::{CatalogTooLarge, capacity_bytes};
use flate2::Compression;
use flate2::bufread::{GzDecoder, GzEncoder};
use futures_util::future::join_all;
use uuid::Uuid;

use crate::data_core::CorePlatform as _;
use crate::device_discovery::{BUSY_TIMEOUT, lock};
use crate::engine::{Device, Engine};
use crate::error::{EngineError, RecoverError};
use crate::platform::Platform;
use crate::settings::{EngineSettings, MissingDevices};
use crate::state::{Presence, State};
use crate::task::until;

/// Minimum delay between backups, to batch changes.
const BATCH_DELAY: Duration = Duration::from_millis(200);

/// After a backup, wait this multiple of its duration, so that a large state does not starve other work.
const IDLE_FACTOR: u32 = 9;

/// Timeout for writing a backup. A slower device will also fail its health probe.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// A revision increment larger than any revision reached in normal operation.
const REVISION_JUMP: u64 = 1 << 40;

/// Maximum size of a backup after decompression: 64 times the largest catalog.
const DECOMPRESSED_BYTES_MAX: u64 = 1 << 30;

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
            let state = catalog.and_then(|catalog| decode(&catalog.bytes));
            let state = state.map(|state: State| State { is_restored: true, ..state });
            Some(DeviceBackup {
                path,
                device: superblock.device.0,
                node: superblock.node,
                pool: superblock.pool,
                state,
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
    match settings.restore.missing_devices {
        _ if missing.is_empty() => {}
        MissingDevices::Reject => return Err(RecoverError::Missing(missing)),
        // Make future revisions outrank the backup on a missing device, in case that device returns.
        MissingDevices::Accept => state.revision += REVISION_JUMP,
    }
    tracing::warn!(
        revision = state.revision,
        volumes = state.replicas.len(),
        missing = missing.len(),
        "node state not found; restored it from the backup on the devices"
    );
    Ok(Some(state))
}

/// The backup last written to a device.
#[derive(Debug, Clone, Copy)]
struct BackupVersion {
    revision: u64,
    /// Catalog generation, unless the write failed.
    generation: Option<u64>,
}

impl<P: Platform> Engine<P> {
    /// Checks that the state fits the catalogs of all attached devices.
    ///
    /// # Errors
    /// Fails with [`EngineError::BackupTooLarge`].
    pub fn check_backup_size(&self) -> Result<(), EngineError> {
        let overflows = self.backup_overflows.borrow();
        let first = overflows.iter().find(|(id, _)| self.is_attached(**id));
        first.map_or(Ok(()), |(id, cause)| Err(EngineError::BackupTooLarge(*id, *cause)))
    }

    /// Waits until the current state has been written to the devices, or the attempt has failed.
    pub async fn wait_for_backup(&self) {
        let revision = self.state().map_or(0, |state| state.revision);
        while self.backup_revision.get() < revision {
            self.backup_wanted.notify_one();
            self.backup_finished.notified().await;
        }
    }
}

/// Keeps the backup on every attached device up to date.
pub(crate) async fn run<P: Platform>(engine: Rc<Engine<P>>) {
    let mut written: BTreeMap<Uuid, BackupVersion> = BTreeMap::new();
    while let Ok(state) = engine.state() {
        let (start, revision) = (engine.platform.now(), state.revision);
        written.retain(|id, _| engine.is_attached(*id));
        let is_outdated =
            |device: &&Device<P>| written.get(&device.id()).is_none_or(|last| last.revision != revision);
        let outdated: Vec<_> = engine.devices.borrow().values().filter(is_outdated).cloned().collect();
        if !outdated.is_empty()
            && let Ok(json) = serde_json::to_vec(&state)
        {
            let compressed = LazyCell::new(|| compress(&json));
            let writes = outdated.into_iter().map(|device| {
                let capacity = capacity_bytes(device.superblock.layout.catalog(Slot::Even));
                let backup = if json.len() as u64 > capacity { &*compressed } else { &json };
                let (bytes, mut overflows) = (backup.len() as u64, engine.backup_overflows.borrow_mut());
                match bytes > capacity {
                    true => overflows.insert(device.id(), CatalogTooLarge { bytes, capacity }),
                    false => overflows.remove(&device.id()),
                };
                let generation = written.get(&device.id()).and_then(|last| last.generation);
                write(&engine.platform, device, generation, backup.clone())
            });
            for (id, generation) in join_all(writes).await.into_iter().flatten() {
                written.insert(id, BackupVersion { revision, generation });
            }
        }
        engine.backup_revision.set(revision);
        engine.backup_finished.notify_all();
        let idle = engine.platform.now().since(start) * IDLE_FACTOR;
        engine.platform.sleep(BATCH_DELAY).await;
        // A takeover may be waiting, and would give up on this node (SNAPSHOTS A1).
        if let Some(rest) = idle.min(WRITE_TIMEOUT).checked_sub(BATCH_DELAY) {
            until(engine.backup_wanted.notified(), engine.platform.sleep(rest)).await;
        }
    }
}

/// Writes a backup and returns the device ID and new generation. Returns `None` on a timeout, which is worth a retry.
async fn write<P: Platform>(
    platform: &P,
    Device { superblock, handle, .. }: Device<P>,
    generation: Option<u64>,
    bytes: Vec<u8>,
) -> Option<(Uuid, Option<u64>)> {
    let id = superblock.device.0;
    let write = platform.run_on(0, move |core| async move {
        let disk = core.platform.open_disk(&handle)?;
        let generation = match generation {
            Some(generation) => generation,
            None => match read_catalog(core.world(), &disk, &superblock).await {
                Err(CatalogError::BothBad { .. }) => 0,
                catalog => catalog?.generation,
            },
        };
        let catalog = write_catalog(core.world(), &disk, &superblock, generation, &bytes).await?;
        Ok::<_, Box<dyn Error + Send + Sync>>(catalog.generation)
    });
    let result = until(platform.sleep(WRITE_TIMEOUT), write).await?.ok()?;
    if let Err(error) = &result {
        tracing::warn!(device = %id, %error, "failed to back up node state to device");
    }
    Some((id, result.ok()))
}

#[cfg(test)]
mod tests {
    use ashlar_store::format::Layout;

    use super::*;
    use crate::state::VolumeRecord;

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
