//! Backs up the node state to the devices, in case the state directory is lost (PROTOCOL R4, R10).
//!
//! Each device's catalog is updated asynchronously after a change, so a backup can list a replica as in sync that
//! missed the latest writes. This is harmless when all devices are present, because opening a volume compares its
//! replicas. A restore therefore requires all expected devices, unless the operator declares the missing ones lost.
//!
//! The two slots of a catalog are written in turn. Each write appends the rows that have changed since the slot was
//! last written, until the slot has doubled in size and starts over with the whole state. The cost of a change thus
//! does not depend on the number of volumes.
//!
//! A backup that lacks a snapshot would hide all later writes. If the state does not fit, the previous backup is
//! therefore marked as outdated, which a restore also accepts only with the operator's consent (SNAPSHOTS F8).

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, Bug, Instant};
use ashlar_store::device::{CatalogError, extend_catalog, open, read_catalog, write_catalog};
use ashlar_store::format::CatalogHeader;
use ashlar_store::format::catalog::CatalogTooLarge;
use futures_util::FutureExt as _;
use futures_util::future::{join, join_all};
use uuid::Uuid;

use crate::backup_progress::BackupCoverage;
use crate::data_core::CorePlatform as _;
use crate::device_discovery::{BUSY_TIMEOUT, lock};
use crate::engine::{Device, Engine};
use crate::error::{EngineError, RecoverError};
use crate::platform::Platform;
use crate::settings::{EngineSettings, MissingDevices};
use crate::state::backup_format::{capacity, compress, decode, encode_changes, split_mark, with_mark};
use crate::state::{Presence, State};
use crate::task::until;

/// Minimum delay between backups that no task waits for, to batch changes.
const BATCH_DELAY: Duration = Duration::from_millis(200);

/// After a backup, wait this multiple of its duration, so that a large state does not starve other work.
const IDLE_FACTOR: u32 = 9;

/// Timeout for writing a backup. A slower device will also fail its health probe.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// Age at which a slot is rewritten instead of extended, which repairs any damage to it.
const EXTEND_FOR: Duration = Duration::from_mins(10);

/// A revision increment larger than any revision reached in normal operation.
const REVISION_JUMP: u64 = 1 << 40;

/// A device's owner and the state backup found on it.
#[derive(Debug)]
pub struct DeviceBackup {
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
    let mut found = Vec::new();
    let deadline = platform.now() + BUSY_TIMEOUT;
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

/// What this process has written to one slot of a catalog.
#[derive(Clone)]
struct SlotContents {
    state: Arc<State>,
    header: CatalogHeader,
    /// When the whole state was written, and its size in bytes.
    rewritten: (Instant, u64),
}

/// The result of the last write to a device's catalog.
#[derive(Clone)]
enum LastWrite {
    /// A slot is `None` if it has a mark or is unknown.
    Succeeded {
        revision: u64,
        newer: Option<SlotContents>,
        older: Option<SlotContents>,
    },
    Failed,
}

/// A write to a catalog.
enum Update {
    /// Appends changes to the older slot.
    Extend(CatalogHeader, Vec<u8>),
    /// Writes the whole state.
    Rewrite(Vec<u8>),
    /// Marks the previous backup as outdated by this revision.
    Mark(u64),
}

impl SlotContents {
    /// Returns the update that appends the changes up to `state`, unless it is time for a rewrite.
    fn extension(&self, state: &State, capacity: u64, now: Instant) -> Option<Update> {
        let changes = encode_changes(&self.state, state).ok()?;
        let (time, bytes) = self.rewritten;
        let total = self.header.body_blocks() * BLOCK_BYTES as u64 + changes.len() as u64;
        (total <= capacity.min(2 * bytes) && now.since(time) < EXTEND_FOR)
            .then_some(Update::Extend(self.header, changes))
    }
}

/// Keeps the backup on every attached device up to date.
pub(crate) async fn run<P: Platform>(engine: Rc<Engine<P>>) {
    let platform = &engine.platform;
    let progress = &engine.backups;
    let mut written: BTreeMap<Uuid, LastWrite> = BTreeMap::new();
    while let Ok(state) = engine.state() {
        let start = platform.now();
        written.retain(|id, _| engine.is_attached(*id));
        let is_outdated = |device: &&Device<P>| match written.get(&device.id()) {
            Some(LastWrite::Succeeded { revision, .. }) => *revision != state.revision,
            Some(LastWrite::Failed) | None => true,
        };
        let outdated: Vec<_> = engine.devices.borrow().values().filter(is_outdated).cloned().collect();
        let json = LazyCell::new(|| serde_json::to_vec(&state).ok());
        let compressed = LazyCell::new(|| json.as_deref().map(compress));
        let encode = |capacity| match json.as_ref()? {
            json if json.len() as u64 <= capacity => Some(json.clone()),
            _ => compressed.clone(),
        };
        let writes = outdated.into_iter().map(async |device| {
            let id = device.id();
            let last = written.get(&device.id()).cloned();
            (id, back_up(&engine, device, last, (&state, &encode)).await.unwrap_or(LastWrite::Failed))
        });
        let results = join_all(writes).await;
        written.extend(results);
        progress.attempted.set(state.revision);
        progress.finished.notify_all();
        let elapsed = platform.now().since(start);
        // A snapshot or takeover that waits (SNAPSHOTS A1) shortens the pause, but leaves time for other work.
        let wanted = join(platform.sleep(elapsed.min(BATCH_DELAY)), progress.wanted.notified());
        until(wanted.map(drop), platform.sleep((elapsed * IDLE_FACTOR).clamp(BATCH_DELAY, WRITE_TIMEOUT)))
            .await;
    }
}

/// Writes `state` to one device. `encode` returns the whole state, compressed if it exceeds the given capacity.
async fn back_up<P: Platform>(
    engine: &Engine<P>,
    device: Device<P>,
    last: Option<LastWrite>,
    (state, encode): (&Arc<State>, impl Fn(u64) -> Option<Vec<u8>>),
) -> Option<LastWrite> {
    let id = device.id();
    let capacity = capacity(&device.superblock);
    let revision = state.revision;
    let progress = &engine.backups;
    let now = engine.platform.now();
    let has_failed = matches!(last, Some(LastWrite::Failed));
    let (newer, older) = match last {
        Some(LastWrite::Succeeded { newer, older, .. }) => (newer, older),
        Some(LastWrite::Failed) | None => (None, None),
    };
    let (update, rewritten) = match older
        .and_then(|older| Some((older.extension(state, capacity, now)?, older.rewritten)))
    {
        Some(extension) => extension,
        None => {
            let backup = encode(capacity)?;
            let bytes = backup.len() as u64;
            (if bytes > capacity { Update::Mark(revision) } else { Update::Rewrite(backup) }, (now, bytes))
        }
    };
    let is_mark = matches!(update, Update::Mark(_));
    match is_mark {
        true => progress.overflows.borrow_mut().insert(id, CatalogTooLarge { bytes: rewritten.1, capacity }),
        false => progress.overflows.borrow_mut().remove(&id),
    };
    let generation = newer.as_ref().map(|newer| newer.header.generation);
    match write(&engine.platform, device, generation, update).await? {
        Ok(_) if is_mark => {
            progress.marked.set(revision);
            Some(LastWrite::Succeeded { revision, newer: None, older: None })
        }
        Ok(header) => {
            progress.stored.set(revision);
            let contents = SlotContents { state: Arc::clone(state), header, rewritten };
            Some(LastWrite::Succeeded { revision, newer: Some(contents), older: newer })
        }
        Err(error) => {
            if !has_failed {
                tracing::warn!(device = %id, %error, "failed to back up node state to device");
            }
            None
        }
    }
}

/// Writes to a catalog whose newest generation is `generation`, if that is known. Returns `None` after a timeout.
async fn write<P: Platform>(
    platform: &P,
    Device { superblock, handle, .. }: Device<P>,
    generation: Option<u64>,
    update: Update,
) -> Option<Result<CatalogHeader, Box<dyn Error + Send + Sync>>> {
    let write = platform.run_on(0, move |core| async move {
        let world = core.world();
        let disk = core.platform.open_disk(&handle)?;
        let read = async || match read_catalog(world, &disk, &superblock).await {
            Err(CatalogError::BothBad { .. }) => Ok((0, Vec::new())),
            catalog => catalog.map(|catalog| (catalog.generation, catalog.bytes)),
        };
        let (generation, bytes) = match (update, generation) {
            (Update::Extend(older, changes), _) => {
                return Ok(extend_catalog(world, &disk, &superblock, older, &changes).await?);
            }
            (Update::Rewrite(backup), Some(generation)) => (generation, backup),
            (Update::Rewrite(backup), None) => match read().await {
                // Only a write heals unreadable slots. Both are written, since either may have a higher generation.
                Err(CatalogError::Disk(_)) => {
                    (write_catalog(world, &disk, &superblock, 0, &backup).await?.generation, backup)
                }
                found => (found?.0, backup),
            },
            (Update::Mark(revision), _) => {
                let (generation, previous) = read().await?;
                (generation, with_mark(&previous, revision, capacity(&superblock)))
            }
        };
        Ok(write_catalog(world, &disk, &superblock, generation, &bytes).await?)
    });
    until(platform.sleep(WRITE_TIMEOUT), write).await?.ok()
}
