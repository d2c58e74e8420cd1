//! Loads the node state at startup, from the backups on the devices if it is missing or outdated.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use ashlar_io::{Bug, CoreId, DeviceId, Instant, NodeId, PoolId};
use ashlar_store::device::{open, read_catalog};

use crate::data_core::CorePlatform as _;
use crate::devices::{BUSY_TIMEOUT, lock};
use crate::error::{DeviceError, EngineError, RecoverError};
use crate::platform::Platform;
use crate::settings::{EngineSettings, MissingDevices};
use crate::state;
use crate::state::backup_format::{decode, split_mark};
use crate::state::{KeyValueStore, Presence, State, VolumeRecord};

/// A revision increment larger than any revision reached in normal operation.
const REVISION_JUMP: u64 = 1 << 40;

/// A device's owner and the state backup found on it.
#[derive(Debug)]
pub struct DeviceBackup {
    pub path: PathBuf,
    pub device: DeviceId,
    /// The owner according to the superblock.
    pub node: NodeId,
    /// The pool according to the superblock.
    pub pool: PoolId,
    /// The backup, if it is valid. During an import, it is still that of the previous owner.
    pub state: Option<State>,
    /// The revision of a newer state that did not fit the device.
    outdated_by: Option<u64>,
}

/// Returns the state to start with, which is then durable in `store`. Calls `on_rollback` before it replaces a state
/// that is older than its backup, and `amend_outdated` for each record of an outdated backup.
pub(crate) async fn load_state<P: Platform>(
    platform: &P,
    store: &impl KeyValueStore,
    settings: &EngineSettings,
    on_rollback: impl FnOnce() -> io::Result<()>,
    amend_outdated: fn(&mut VolumeRecord),
) -> Result<State, EngineError> {
    // A start at which no device was readable leaves an unused state, which must not prevent a later restore.
    let is_used = |state: &State| {
        state.cluster.is_some() || !state.devices.is_empty() || !state.added_devices.is_empty()
    };
    let initial = match state::load(store)? {
        Some(current) if is_used(&current) => {
            if !settings.restore.devices.is_empty() {
                tracing::warn!(
                    "ignoring --restore-from, because the node has state; move the state directory aside to restore"
                );
            }
            let Some(newer) = find_newer(platform, settings, &current, amend_outdated).await else {
                return Ok(current);
            };
            tracing::error!(
                revision = current.revision,
                newer = newer.revision,
                "node state is older than the backup on the devices; restoring the backup"
            );
            on_rollback().map_err(EngineError::RollbackMarker)?;
            newer
        }
        unused => {
            let restored = match recover(platform, settings, amend_outdated).await {
                // The first start was interrupted right after it claimed a device.
                Err(RecoverError::NoBackup(node))
                    if unused.as_ref().is_some_and(|state| state.node == node) =>
                {
                    None
                }
                restored => restored?,
            };
            restored.or(unused).unwrap_or_else(|| State::new(NodeId(platform.new_id())))
        }
    };
    state::save(store, &initial).await?;
    Ok(initial)
}

/// Reads the backups on the configured devices and on `added`. Discovery later reports unreadable devices.
async fn read_all<P: Platform>(
    platform: &P,
    settings: &EngineSettings,
    added: &[&PathBuf],
) -> Vec<DeviceBackup> {
    let configured = settings.pools.values().flat_map(|pool| &pool.devices);
    let mut found = Vec::new();
    let deadline = platform.now() + BUSY_TIMEOUT;
    for path in configured.chain(added.iter().copied()).collect::<BTreeSet<_>>() {
        if let Ok(backup) = read_device(platform, path, deadline).await {
            found.push(backup);
        }
    }
    found
}

/// Reads the owner and the backup of a device without changing it. Waits until `deadline` while the device is locked.
pub(crate) async fn read_device<P: Platform>(
    platform: &P,
    path: &Path,
    deadline: Instant,
) -> Result<DeviceBackup, DeviceError> {
    let device = lock(platform, path, deadline).await?;
    let path = path.to_owned();
    let read = platform.run_on(CoreId::FIRST, move |core| async move {
        let disk = core.platform.open_disk(&device)?;
        let superblock = open(core.world(), &disk).await?.superblock;
        if superblock.node.0.is_nil() {
            return Err(DeviceError::Unowned(superblock.device));
        }
        let catalog = read_catalog(core.world(), &disk, &superblock).await.ok();
        let (outdated_by, backup) = split_mark(catalog.as_ref().map_or(&[], |catalog| &catalog.bytes));
        let state = decode(backup).map(|state| State { is_restored: true, ..state });
        Ok(DeviceBackup {
            path,
            device: superblock.device,
            node: superblock.node,
            pool: superblock.pool,
            state,
            outdated_by,
        })
    });
    read.await?
}

/// Returns the newest backup if it is newer than `current`. That happens if the state directory was rolled back or its
/// disk lost synced writes.
async fn find_newer<P: Platform>(
    platform: &P,
    settings: &EngineSettings,
    current: &State,
    amend_outdated: fn(&mut VolumeRecord),
) -> Option<State> {
    let found = read_all(platform, settings, &Vec::from_iter(current.added_devices.keys())).await;
    let mut newer = newest(&found, current.node).filter(|newest| newest.revision > current.revision)?.clone();
    if is_outdated(&found, &newer) {
        amend_records(&mut newer, amend_outdated);
        newer.revision += REVISION_JUMP;
    }
    Some(newer)
}

fn is_outdated(found: &[DeviceBackup], state: &State) -> bool {
    found.iter().any(|backup| backup.node == state.node && backup.outdated_by > Some(state.revision))
}

fn amend_records(state: &mut State, amend: fn(&mut VolumeRecord)) {
    for (id, mut record) in std::mem::take(&mut state.volume_records) {
        amend(&mut record);
        state.volume_records.insert(id, record);
    }
}

fn newest(found: &[DeviceBackup], node: NodeId) -> Option<&State> {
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
            if !settings.pools.contains_key(&name) {
                state.added_pools.insert(name.clone(), known.pool);
            }
            paths.push((path.clone(), name));
        }
    }
    // Insert last, because two devices may have swapped paths.
    state.added_devices.extend(paths);
}

/// Restores the state from the newest backup. Returns `None` if no device belongs to a node yet.
async fn recover<P: Platform>(
    platform: &P,
    settings: &EngineSettings,
    amend_outdated: fn(&mut VolumeRecord),
) -> Result<Option<State>, RecoverError> {
    let named = Vec::from_iter(&settings.restore.devices);
    let mut found = read_all(platform, settings, &named).await;
    for path in named {
        if found.iter().all(|backup| backup.path != *path) {
            // Once more, to report why it fails.
            let backup = read_device(platform, path, platform.now()).await;
            found.push(backup.map_err(|error| RecoverError::Unusable(path.clone(), error))?);
        }
    }
    let Some(node) = found.first().map(|backup| backup.node) else { return Ok(None) };
    if let Some(other) = found.iter().find(|backup| backup.node != node) {
        return Err(RecoverError::MultipleNodes(node, other.node));
    }
    let mut present: BTreeSet<DeviceId> = found.iter().map(|backup| backup.device).collect();
    // The backup knows the paths of further devices, which may have a newer backup.
    let added = Vec::from_iter(newest(&found, node).into_iter().flat_map(|state| state.added_devices.keys()));
    let others = read_all(platform, &EngineSettings::default(), &added).await;
    for backup in others {
        if backup.node == node && present.insert(backup.device) {
            found.push(backup);
        }
    }
    let mut state = newest(&found, node).cloned().ok_or(RecoverError::NoBackup(node))?;
    record_paths(&mut state, settings, &found);
    let mut missing = Vec::new();
    for (id, device) in &state.devices {
        if device.presence == Presence::Present && !present.contains(id) {
            state.abandoned_devices.insert(*id);
            missing.push(format!("{id} ({})", device.path.display()));
        }
    }
    let is_outdated = is_outdated(&found, &state);
    match settings.restore.missing_devices {
        _ if missing.is_empty() && !is_outdated => {}
        MissingDevices::Reject if is_outdated => return Err(RecoverError::Outdated(node)),
        MissingDevices::Reject => return Err(RecoverError::Missing(missing)),
        // Make future revisions outrank all marks, and the backup on a missing device, in case that device returns.
        MissingDevices::Accept => state.revision += REVISION_JUMP,
    }
    if is_outdated && !platform.bug(Bug::TrustOutdatedSnapshots) {
        amend_records(&mut state, amend_outdated);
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
