//! Keeps the backup on every attached device up to date, and lets other tasks wait for it.

use std::cell::{Cell, LazyCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_io::sync::Notify;
use ashlar_io::{BLOCK_BYTES, Bug, DeviceId, DiskErrorKind, Instant};
use ashlar_store::device::{CatalogError, WrittenCatalog};
use ashlar_store::format::CatalogHeader;
use ashlar_store::format::catalog::CatalogTooLarge;
use futures_util::FutureExt as _;
use futures_util::future::{join, join_all};

use super::catalog::{Update, UpdateError, WRITE_TIMEOUT, write_update};
use crate::devices::{Device, Devices};
use crate::error::EngineError;
use crate::lanes::Lanes;
use crate::platform::Platform;
use crate::state::backup_format::{capacity, compress, encode_changes};
use crate::state::{MetadataStore, State};
use crate::task::until;

/// Minimum delay between backups that no task waits for, to batch changes.
const BATCH_DELAY: Duration = Duration::from_millis(200);

/// After a backup, wait this multiple of its duration, so that a large state does not starve other work.
const IDLE_FACTOR: u32 = 9;

/// Age at which a slot is rewritten instead of extended, which repairs any damage to it.
const SLOT_AGE_MAX: Duration = Duration::from_mins(10);

/// How the backups on the devices cover a revision of the node state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackupCoverage {
    /// A restore would include the revision, or the node has no writable device.
    Complete,
    /// The state is too large, so the previous backup was marked as outdated. A restore would be refused.
    MarkOnly,
}

/// A write of the whole state to a slot.
#[derive(Clone, Copy)]
struct Rewrite {
    at: Instant,
    bytes: u64,
}

/// What this process has written to one slot of a catalog.
#[derive(Clone)]
struct SlotContents {
    state: Arc<State>,
    header: CatalogHeader,
    rewritten: Rewrite,
}

impl SlotContents {
    /// Returns the update that appends the changes up to `state`, unless it is time for a rewrite.
    fn extension(&self, state: &State, capacity: u64, now: Instant) -> Option<Update> {
        let changes = encode_changes(&self.state, state).ok()?;
        let total = self.header.body_blocks() * BLOCK_BYTES as u64 + changes.len() as u64;
        let fits = total <= capacity.min(2 * self.rewritten.bytes);
        if fits && now.since(self.rewritten.at) < SLOT_AGE_MAX {
            Some(Update::Extend(self.header, changes))
        } else {
            None
        }
    }
}

/// The result of the last write to a device's catalog.
#[derive(Clone)]
enum LastWrite {
    /// A slot is `None` if its backup is marked as outdated or its contents are unknown.
    Succeeded {
        revision: u64,
        newer: Option<SlotContents>,
        older: Option<SlotContents>,
    },
    /// A thin disk had no space for it. It is repeated at once.
    Refused,
    Failed,
}

/// The backups of the node state. Progress is counted in revisions of that state.
pub struct Backups<P: Platform> {
    platform: P,
    metadata: MetadataStore,
    devices: Rc<Devices<P>>,
    lanes: Rc<Lanes<P>>,
    /// The last revision whose writes have all succeeded, failed or timed out.
    attempted: Cell<u64>,
    /// The last revision that any device has stored.
    stored: Cell<u64>,
    /// The last revision for which any device has marked its backup as outdated.
    marked: Cell<u64>,
    /// Notified when `attempted` is updated.
    finished: Notify,
    /// Notified by tasks that wait for a backup.
    wanted: Notify,
    /// The devices whose catalog was too small for the last backup.
    overflows: RefCell<BTreeMap<DeviceId, CatalogTooLarge>>,
}

impl<P: Platform> Backups<P> {
    pub(crate) fn new(
        platform: P,
        metadata: MetadataStore,
        devices: Rc<Devices<P>>,
        lanes: Rc<Lanes<P>>,
    ) -> Self {
        Self {
            platform,
            metadata,
            devices,
            lanes,
            attempted: Cell::new(0),
            stored: Cell::new(0),
            marked: Cell::new(0),
            finished: Notify::new(),
            wanted: Notify::new(),
            overflows: RefCell::default(),
        }
    }

    /// Returns the size of the largest backup that a writable device can store. One device suffices for a restore.
    pub fn capacity_bytes(&self) -> Option<u64> {
        let attached = self.devices.attached();
        let writable = attached.values().filter(|device| device.read_only.is_none());
        writable.map(|device| capacity(&device.superblock)).max()
    }

    /// Checks that the state fits the catalogs of all attached devices.
    ///
    /// # Errors
    /// Fails with [`EngineError::BackupTooLarge`].
    pub fn check_backup_size(&self) -> Result<(), EngineError> {
        let overflows = self.overflows.borrow();
        let first = overflows.iter().find(|(id, _)| self.devices.is_attached(**id));
        match first {
            Some((id, cause)) => Err(EngineError::BackupTooLarge(*id, *cause)),
            None => Ok(()),
        }
    }

    /// Waits until the current state has been written to the devices, or the attempt has failed.
    pub async fn wait_for_backup(&self) {
        if let Ok(state) = self.metadata.state() {
            self.wait_for_attempt(state.revision).await;
        }
    }

    /// Waits until a restore can no longer silently miss `revision` of the node state. One device suffices, because a
    /// restore reads all of them.
    ///
    /// # Errors
    /// Fails with [`EngineError::BackupFailed`] if the write failed on every writable device.
    pub async fn require_backup(&self, revision: u64) -> Result<BackupCoverage, EngineError> {
        self.wait_for_attempt(revision).await;
        if self.stored.get().max(self.marked.get()) < revision {
            // A device may have been attached since that attempt.
            self.wait_for_backup().await;
        }
        if self.stored.get() >= revision
            || self.devices.attached().values().all(|device| device.read_only.is_some())
            || self.platform.bug(Bug::SnapshotWithoutBackup)
        {
            Ok(BackupCoverage::Complete)
        } else if self.marked.get() >= revision {
            Ok(BackupCoverage::MarkOnly)
        } else {
            Err(EngineError::BackupFailed)
        }
    }

    async fn wait_for_attempt(&self, revision: u64) {
        while self.attempted.get() < revision {
            self.wanted.notify_one();
            self.finished.notified().await;
        }
    }

    /// Keeps the backup on every attached device up to date.
    pub(crate) async fn run(self: Rc<Self>) {
        let platform = &self.platform;
        let mut written: BTreeMap<DeviceId, LastWrite> = BTreeMap::new();
        while let Ok(state) = self.metadata.state() {
            let start = platform.now();
            written.retain(|id, _| self.devices.is_attached(*id) && !self.devices.is_read_only(*id));
            let is_outdated = |device: &&Device<P>| match written.get(&device.id()) {
                _ if device.read_only.is_some() => false,
                Some(LastWrite::Succeeded { revision, .. }) => *revision != state.revision,
                Some(LastWrite::Refused | LastWrite::Failed) | None => true,
            };
            let outdated: Vec<_> = self.devices.attached().values().filter(is_outdated).cloned().collect();

            // The whole state is encoded at most once, and only if a device needs a rewrite.
            let json = LazyCell::new(|| serde_json::to_vec(&state).ok());
            let compressed = LazyCell::new(|| json.as_deref().map(compress));
            let encode = |capacity| match json.as_ref()? {
                json if json.len() as u64 <= capacity => Some(json.clone()),
                _ => compressed.clone(),
            };
            let writes = outdated.into_iter().map(async |device| {
                let id = device.id();
                let last = written.get(&id).cloned();
                let result = self.back_up(device, last, &state, &encode).await;
                (id, result.unwrap_or(LastWrite::Failed))
            });
            let results = join_all(writes).await;
            written.extend(results);

            debug_assert!(
                self.attempted.get() <= state.revision,
                "the revision of the node state never decreases"
            );
            debug_assert!(
                self.stored.get().max(self.marked.get()) <= state.revision,
                "no backup is newer than the durable state"
            );
            self.attempted.set(state.revision);
            self.finished.notify_all();

            let elapsed = platform.now().since(start);
            // A waiting snapshot or takeover shortens the pause, but leaves time for other work (SNAPSHOTS A1).
            let wanted = join(platform.sleep(elapsed.min(BATCH_DELAY)), self.wanted.notified());
            let pause = (elapsed * IDLE_FACTOR).clamp(BATCH_DELAY, WRITE_TIMEOUT);
            until(wanted.map(drop), platform.sleep(pause)).await;
        }
    }

    /// Writes `state` to one device. `encode` returns the whole state, compressed if it exceeds the given capacity.
    /// Returns `None` if the write fails.
    async fn back_up(
        &self,
        device: Device<P>,
        last: Option<LastWrite>,
        state: &Arc<State>,
        encode: impl Fn(u64) -> Option<Vec<u8>>,
    ) -> Option<LastWrite> {
        let id = device.id();
        let capacity = capacity(&device.superblock);
        let revision = state.revision;
        let now = self.platform.now();
        let was_failing = matches!(last, Some(LastWrite::Failed));
        let is_retry = matches!(last, Some(LastWrite::Refused | LastWrite::Failed));
        let (newer, older) = match last {
            Some(LastWrite::Succeeded { newer, older, .. }) => (newer, older),
            Some(LastWrite::Refused | LastWrite::Failed) | None => (None, None),
        };
        let (update, rewritten) = if let Some(older) = older
            && let Some(extension) = older.extension(state, capacity, now)
        {
            (extension, older.rewritten)
        } else {
            // A thin disk may have been full before its catalog was allocated. A compressed backup then fits into the
            // blocks of its predecessors (SNAPSHOTS F11).
            let backup = encode(if is_retry { 0 } else { capacity })?;
            let bytes = backup.len() as u64;
            let update = if bytes > capacity { Update::Mark(revision) } else { Update::Rewrite(backup) };
            (update, Rewrite { at: now, bytes })
        };
        let is_mark = matches!(update, Update::Mark(_));
        if is_mark {
            self.overflows.borrow_mut().insert(id, CatalogTooLarge { bytes: rewritten.bytes, capacity });
        } else {
            self.overflows.borrow_mut().remove(&id);
        }
        let generation = newer.as_ref().map(|newer| newer.header.generation);
        let written = write_update(&self.platform, device.clone(), generation, update).await?;
        if let Ok(WrittenCatalog { unwritable: Some(block), .. }) = written {
            self.devices.update(id, |device| device.record_unwritable(block));
        }
        match written {
            Ok(_) if is_mark => {
                self.marked.set(revision);
                Some(LastWrite::Succeeded { revision, newer: None, older: None })
            }
            Ok(WrittenCatalog { header, .. }) => {
                self.stored.set(revision);
                let contents = SlotContents { state: Arc::clone(state), header, rewritten };
                Some(LastWrite::Succeeded { revision, newer: Some(contents), older: newer })
            }
            Err(UpdateError::Catalog(CatalogError::Disk(error)))
                if error.kind == DiskErrorKind::NoSpace && !is_retry =>
            {
                Box::pin(self.back_up(device, Some(LastWrite::Refused), state, encode)).await
            }
            Err(error) => {
                if !was_failing {
                    tracing::warn!(device = %id, %error, "failed to back up node state to device");
                }
                self.examine_device(id, error).await;
                None
            }
        }
    }

    /// Finds out whether a failed write means that the device is failing. If its lanes are idle, nothing else would,
    /// and no volume with snapshots can open until the backup succeeds or the device is read-only.
    async fn examine_device(&self, id: DeviceId, error: UpdateError) {
        if self.platform.bug(Bug::IgnoreFailedCatalogWrite) {
            return;
        }
        match error {
            UpdateError::Catalog(CatalogError::Unwritable(cause)) => {
                self.devices.update(id, |device| device.record_unwritable(cause.block));
            }
            UpdateError::Catalog(CatalogError::Disk(_)) => {
                // Fails only at shutdown.
                let _ = self.lanes.test_writes(id).await;
            }
            UpdateError::Catalog(_) | UpdateError::Open(_) => {}
        }
    }
}
