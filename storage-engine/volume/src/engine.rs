//! The storage engine's state on the control thread, and its access to the data cores.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use ashlar_io::sync::Notify;
use ashlar_io::{DriveInfo, Instant};
use ashlar_store::format::Superblock;
use ashlar_store::lane::SpaceLimit;
use ashlar_store::qos::Contention;
use futures_util::future::join_all;
use tokio::sync::Mutex;
use uuid::Uuid;

use crate::backup_progress::BackupProgress;
use crate::data_core::DataCore;
use crate::journal_positions::JournalPositions;
use crate::mover::Mover;
use crate::placement::PlacementMap;
use crate::platform::{CoreStopped, DeviceOf, Platform};
use crate::scrubber::Scrubber;
use crate::settings::EngineSettings;
use crate::shard_sizes::SizeCache;
use crate::state::{MetadataStore, State, StateError};
use crate::task::CancelSignal;

/// A locked device of this node.
#[derive(Clone)]
pub(crate) struct Device<P: Platform> {
    pub(crate) superblock: Superblock,
    pub(crate) path: PathBuf,
    pub(crate) is_volatile: bool,
    /// See [`Engine::cache_id`].
    pub(crate) cache_id: Option<String>,
    /// The latest report of the drive, if it gives any.
    pub(crate) drive: Option<DriveInfo>,
    pub(crate) handle: DeviceOf<P>,
}

impl<P: Platform> Device<P> {
    pub(crate) fn id(&self) -> Uuid {
        self.superblock.device.0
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
            self.cache_id = None;
        }
        self.drive = Some(drive);
    }
}

/// A node's devices, shard placement and metadata.
pub struct Engine<P: Platform> {
    pub(crate) platform: P,
    pub(crate) settings: EngineSettings,
    pub(crate) node: Uuid,
    pub(crate) metadata: MetadataStore,
    /// Attached devices by ID.
    pub(crate) devices: RefCell<BTreeMap<Uuid, Device<P>>>,
    /// Errors of devices that are present but failed to open.
    pub(crate) faults: RefCell<BTreeMap<Uuid, String>>,
    /// The path of the device that is being added, which hotplug would find locked.
    pub(crate) adding: RefCell<Weak<PathBuf>>,
    /// The lock also serializes opening and freeing replicas with attaching and detaching devices. It is never held
    /// while waiting for the control plane.
    pub(crate) placement: Mutex<PlacementMap>,
    pub(crate) journal_positions: JournalPositions,
    pub(crate) mover: Mover,
    /// The limits that are in effect, by pool.
    pub(crate) space_limits: RefCell<BTreeMap<Uuid, SpaceLimit>>,
    /// Guarded by `placement`.
    pub(crate) size_cache: RefCell<SizeCache>,
    pub(crate) scrubber: Scrubber,
    /// All working lanes allow layers (SNAPSHOTS F1).
    pub(crate) has_layers: Cell<bool>,
    pub(crate) devices_changed: Notify,
    pub(crate) backups: BackupProgress,
    /// Tracks whether several volumes are active on this primary.
    pub(crate) contention: Arc<Contention>,
    pub(crate) started: Instant,
    pub(crate) stopped: CancelSignal,
}

impl<P: Platform> Engine<P> {
    pub fn platform(&self) -> &P {
        &self.platform
    }

    /// Returns the node ID.
    pub fn node(&self) -> Uuid {
        self.node
    }

    /// Returns the metadata store.
    pub fn metadata(&self) -> &MetadataStore {
        &self.metadata
    }

    /// Returns the durable node state.
    ///
    /// # Errors
    /// Fails if the node is shutting down.
    pub fn state(&self) -> Result<Arc<State>, StateError> {
        self.metadata.state()
    }

    /// Returns the IDs of the pools that are configured or were created at runtime, by name.
    ///
    /// # Errors
    /// Fails if the node is shutting down.
    pub fn pools(&self) -> Result<BTreeMap<String, Uuid>, StateError> {
        let state = self.state()?;
        let mut pools = state.pools.clone();
        pools
            .retain(|name, _| self.settings.pools.contains_key(name) || state.added_pools.contains_key(name));
        Ok(pools)
    }

    /// Returns a pool's configured device class.
    pub fn class(&self, pool: &str) -> Option<&str> {
        self.settings.pools.get(pool)?.class.as_deref()
    }

    /// Returns whether a device is attached.
    pub fn is_attached(&self, device: Uuid) -> bool {
        self.devices.borrow().contains_key(&device)
    }

    /// Returns the [`Platform::cache_id`] that a device had when it was attached, or `None` if it is not attached. The
    /// ID of a device without a volatile write cache never changes.
    pub fn cache_id(&self, device: Uuid) -> Option<String> {
        self.devices.borrow().get(&device)?.cache_id.clone()
    }

    /// Returns [`EngineSettings::replica_wait`].
    pub fn replica_wait(&self) -> Option<Duration> {
        self.settings.replica_wait
    }

    /// Waits until a device has been attached, detached or removed since the last call. Supports one waiter.
    pub async fn devices_changed(&self) {
        self.devices_changed.notified().await;
    }

    /// Runs a task on all data cores concurrently, and waits for all of them.
    ///
    /// # Errors
    /// Fails if the node is shutting down.
    pub async fn on_all_cores<T, F, Fut>(&self, task: F) -> Result<Vec<T>, CoreStopped>
    where
        T: Send + 'static,
        F: FnOnce(Rc<DataCore<P::Core>>) -> Fut + Clone + Send + 'static,
        Fut: Future<Output = T> + 'static,
    {
        let tasks = (0..self.platform.core_count()).map(|core| self.platform.run_on(core, task.clone()));
        join_all(tasks).await.into_iter().collect()
    }

    /// Spawns a task on the control thread that runs until [`Engine::stop`].
    pub fn spawn(self: &Rc<Self>, task: impl Future<Output = ()> + 'static) {
        let engine = Rc::clone(self);
        let task = Box::pin(task);
        self.platform.spawn(async move {
            engine.stopped.run(task).await;
        });
    }

    /// Cancels all background tasks. The data cores are shut down separately.
    pub fn stop(&self) {
        self.stopped.cancel();
    }
}
