//! The storage engine's control interface: startup, and opening and closing standalone volumes on all cores.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ashlar_reactor::{CoreId, CoresHandle, Error as ReactorError};
use ashlar_replication::layout::{SEGMENT_BYTES, SHARDS_PER_SEGMENT};
use ashlar_replication::{Layout, LayoutError};
use ashlar_store::format::Root;
use ashlar_store::{SegmentId, ShardId};
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, Notify};
use uuid::Uuid;

use super::core_state::{self, SegmentPlan};
use super::device_discovery::{self, Device, DeviceError, PoolDevices};
use super::health_log::{self, HealthLog};
use super::in_sync_set::{LocalMembership, in_sync_set_of};
use super::io_gate::ShardRoute;
use super::placement::PlacementMap;
use super::state_backup::{self, MissingDevices, RecoverError};
use super::state_updates::RemovalBlocker;
use super::{device_admin, hotplug, lanes, scrub_scheduler, state_updates};
use crate::config::{Config, Name, Replicas, VolumeSettings};
use crate::state::{MetadataStore, State, StateDirectory, StateError, VolumeState};

/// Error in a volume or device operation.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EngineError {
    /// The node state could not be read or written.
    #[error(transparent)]
    State(#[from] StateError),
    /// The node state is missing and could not be restored from the devices.
    #[error(transparent)]
    Recover(#[from] RecoverError),
    /// A data core could not be reached.
    #[error("failed to reach data core: {0}")]
    Core(#[from] ReactorError),
    /// The volume geometry is invalid.
    #[error(transparent)]
    Layout(#[from] LayoutError),
    /// There are fewer pools with devices than replicas.
    #[error("volume requires {requested} pools with usable devices, but the node has {available}")]
    TooFewPools {
        /// Number of replicas requested.
        requested: usize,
        /// Number of pools with usable devices.
        available: usize,
    },
    /// A core failed to open its shards.
    #[error("core {core}: {reason}; run `ashlar device list` to check device health")]
    CoreOpen {
        /// The core.
        core: CoreId,
        /// The cause of the failure.
        reason: String,
    },
    /// The state directory was rolled back, and the control plane data in it could not be marked as outdated.
    #[error("failed to mark the state directory as rolled back: {0}")]
    RollbackMarker(#[source] std::io::Error),
    /// The volume would overfill the shard tables of a pool's devices.
    #[error(
        "cannot size volume {name} to {requested} bytes: a pool would hold {shards} shards, more than 90% \
         of its limit of {limit}"
    )]
    TooManyShards {
        /// The volume.
        name: Name,
        /// Requested size in bytes.
        requested: u64,
        /// Resulting number of shards in the pool.
        shards: u64,
        /// Capacity of the pool's shard tables.
        limit: u64,
    },
    /// The requested size is smaller than the current size.
    #[error("volume {name} has {current} bytes and cannot shrink to {requested}")]
    Shrink {
        /// The volume.
        name: Name,
        /// Current size in bytes.
        current: u64,
        /// Requested size in bytes.
        requested: u64,
    },
    /// The volume cannot be deleted while it is exported.
    #[error(
        "volume {0} is exported; remove its [[volume]] from the configuration and reload ashlard (SIGHUP) first"
    )]
    VolumeExported(Uuid),
    /// The device is unknown or has already been removed.
    #[error("device {0} not found")]
    UnknownDevice(Uuid),
    /// There is no such pool.
    #[error("pool {0} not found on this node; define it with [[pool]] in the configuration")]
    UnknownPool(String),
    /// A device cannot be used.
    #[error(transparent)]
    Device(#[from] DeviceError),
    /// The device is in use.
    #[error("device {0} is in use")]
    DeviceInUse(Uuid),
    /// A control plane request was rejected or failed.
    #[error("{}", .0.message())]
    Cluster(Box<tonic::Status>),
    /// The device is still required.
    #[error(transparent)]
    DeviceRequired(#[from] RemovalBlocker),
    /// There is no such volume.
    #[error("volume {0} not found")]
    UnknownVolume(Uuid),
}

/// Class of pools that do not configure one.
const DEFAULT_CLASS: &str = "any";

/// The node's storage engine, which owns its devices, shard placement and standalone volumes.
pub struct Engine {
    pub(super) cores: CoresHandle,
    pub(super) metadata: MetadataStore,
    pub(super) membership: LocalMembership,
    /// Device locations from the configuration file.
    pub(super) configured_devices: PoolDevices,
    pools: BTreeMap<Name, Uuid>,
    classes: BTreeMap<Name, Name>,
    /// Attached devices by ID.
    devices: Mutex<BTreeMap<Uuid, Device>>,
    /// Errors of devices that are present but fully or partly unusable.
    faults: Mutex<BTreeMap<Uuid, String>>,
    /// Attached devices that have not yet been made available to volumes.
    pub(super) newly_attached: Mutex<Vec<Device>>,
    /// Shard placement. The lock also serializes opening and closing volumes with attaching and detaching devices.
    pub(super) placement: AsyncMutex<PlacementMap>,
    /// State of each exported standalone volume.
    exported: Mutex<BTreeMap<Uuid, ExportState>>,
    /// Rate-limiting state for volume health messages.
    pub(super) health_log: AsyncMutex<HealthLog>,
    /// Whether standalone volumes advertise a volatile write cache. Fixed at startup.
    pub(super) volatile: bool,
    /// Delay before a missing device is marked lost, or `None` if disabled.
    pub(super) rebuild_after: Option<Duration>,
    pub(super) started: Instant,
    /// Notified when a device is attached, so that failed opens can be retried.
    device_attached: Notify,
}

/// State of an exported standalone volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExportState {
    /// Requests are served.
    Open,
    /// Requests are held, because the volume is reopening or its last in-sync device is missing.
    Suspended,
}

impl fmt::Debug for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Engine").field("devices", &self.devices.lock().len()).finish_non_exhaustive()
    }
}

/// Handle to an exported volume. Remains valid while the volume is reopened.
#[derive(Debug, Clone)]
pub struct VolumeHandle {
    pub(super) id: Uuid,
    pub(super) bytes: u64,
    pub(super) volatile: bool,
}

impl VolumeHandle {
    /// Returns the volume ID.
    pub fn id(&self) -> Uuid {
        self.id
    }

    /// Returns the size in bytes at the time the handle was created.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}

impl Engine {
    /// Loads the node state, discovers devices and opens their lanes. Unusable devices are logged and skipped.
    ///
    /// # Errors
    /// Fails if the state cannot be loaded or restored, or a core is unreachable.
    pub async fn start(
        cores: CoresHandle,
        config: &Config,
        missing: MissingDevices,
    ) -> Result<Arc<Engine>, EngineError> {
        let directory = StateDirectory::lock(&config.state_directory)?;
        let found = match directory.load()? {
            Some(existing) => {
                if let Some(newer) = state_backup::find_newer(
                    &cores,
                    &device_admin::device_sources(&config.pools, &existing),
                    &existing,
                )
                .await
                {
                    tracing::error!(
                        directory = %config.state_directory.display(), revision = existing.revision,
                        newer = newer.revision,
                        "node state is older than the backup on the devices; restoring the backup"
                    );
                    let control = config.state_directory.join(crate::cluster::CONTROL_DIRECTORY);
                    ashlar_control_server::mark_rolled_back(&control).map_err(EngineError::RollbackMarker)?;
                    directory.save(&newer)?;
                }
                None
            }
            None => {
                state_backup::recover(&cores, &config.pools, config.state_directory.clone(), missing).await?
            }
        };
        let metadata =
            MetadataStore::start(directory, || found.unwrap_or_else(|| State::new(Uuid::new_v4())))?;
        let names: Vec<Name> = config.pools.keys().cloned().collect();
        let context = metadata.update(move |state| state_updates::discovery_context(state, names)).await?;
        let state = metadata.state()?;
        let devices =
            device_discovery::find(&cores, &device_admin::device_sources(&config.pools, &state), &context)
                .await;
        for core in cores.ids() {
            cores.run_on(core, || async { core_state::init() }).await?;
        }
        let health_log = HealthLog::at_start(&state);
        let engine = Arc::new(Engine {
            health_log: AsyncMutex::new(health_log),
            membership: LocalMembership::new(metadata.clone(), cores.clone()),
            configured_devices: config.pools.clone(),
            pools: context.pools,
            classes: config.classes.clone(),
            devices: Mutex::default(),
            faults: Mutex::default(),
            newly_attached: Mutex::default(),
            placement: AsyncMutex::new(PlacementMap {
                cores: cores.count() as u32,
                ..PlacementMap::default()
            }),
            exported: Mutex::default(),
            // With no devices to inspect, advertising a volatile cache is the safe choice.
            volatile: devices.is_empty() || devices.iter().any(Device::is_volatile),
            rebuild_after: config.rebuild_after,
            started: Instant::now(),
            device_attached: Notify::new(),
            cores,
            metadata,
        });
        engine.attach_devices(devices).await?;
        if let Some(settings) = config.scrub {
            tokio::spawn(scrub_scheduler::run(Arc::downgrade(&engine), settings));
        }
        tokio::spawn(health_log::run(Arc::downgrade(&engine)));
        tokio::spawn(state_backup::run(Arc::downgrade(&engine)));
        tokio::spawn(hotplug::run(Arc::downgrade(&engine)));
        Ok(engine)
    }

    /// Returns the node ID, or `None` if the metadata store has stopped.
    pub fn node(&self) -> Option<Uuid> {
        self.metadata.state().ok().map(|state| state.node)
    }

    /// Rejects a size that would overfill the devices' shard tables. Volumes cannot shrink, so such a volume could
    /// never be opened again.
    fn check_shards(
        &self,
        map: &PlacementMap,
        name: &Name,
        bytes: u64,
        pools: &[Uuid],
    ) -> Result<(), EngineError> {
        let state = self.metadata.state()?;
        let existing = state.volume(name.as_str()).map(|(_, volume)| volume);
        if existing.is_some_and(|volume| bytes <= volume.bytes) {
            return Ok(());
        }
        let first = existing.and_then(|volume| volume.segments.first());
        let pools =
            first.map_or(pools.to_vec(), |first| first.replicas.iter().map(|replica| replica.pool).collect());
        let segments = Layout::new(bytes, SEGMENT_BYTES, SHARDS_PER_SEGMENT)?.segments();
        let new = u64::from(segments) - existing.map_or(0, |volume| volume.segments.len() as u64);
        let devices = self.devices();
        for pool in pools {
            let pool_devices = map.devices.iter().filter(|(_, capacity)| capacity.pool == pool);
            let (mut shards, mut limit) = (new * u64::from(SHARDS_PER_SEGMENT), 0);
            for (id, capacity) in pool_devices {
                let layout = devices.get(id).map(|device| device.superblock.layout);
                limit += layout.map_or(0, |layout| u64::from(capacity.lanes) * Root::shards_max(&layout));
                shards += capacity.shards;
            }
            // The limit is unknown without devices. Keep a 10% margin, because shards are not spread perfectly evenly.
            if limit > 0 && shards > limit - limit / 10 {
                return Err(EngineError::TooManyShards {
                    name: name.clone(),
                    requested: bytes,
                    shards,
                    limit,
                });
            }
        }
        Ok(())
    }

    /// Opens a standalone volume, creating or growing it as needed.
    ///
    /// # Errors
    /// Fails if the state cannot be updated or a shard has no usable replica.
    pub async fn open(&self, name: &Name, settings: &VolumeSettings) -> Result<VolumeHandle, EngineError> {
        let mut map = self.placement.lock().await;
        let pools = self.pools_for(&settings.replicas, &map);
        self.check_shards(&map, name, settings.bytes, &pools)?;
        let (volume_name, requested, present) = (name.clone(), settings.clone(), map.usable_devices());
        let created = self.metadata.update(move |state| {
            state_updates::create_or_grow(state, &volume_name, &requested, pools, &present)
        });
        let id = created.await??;
        let was_exported = self.exported.lock().contains_key(&id);
        if let Err(error) = self.reopen(&mut map, id).await {
            // An already exported volume stays suspended until its devices return.
            if !was_exported {
                self.close_locked(id).await;
            }
            return Err(error);
        }
        Ok(VolumeHandle { id, bytes: settings.bytes, volatile: self.volatile })
    }

    /// Opens or reopens a volume in a new epoch. Host requests are held meanwhile, and remain held on failure.
    pub(super) async fn reopen(&self, map: &mut PlacementMap, id: Uuid) -> Result<(), EngineError> {
        self.suspend(id).await;
        let present = map.usable_devices();
        let updated =
            self.metadata.update(move |state| state_updates::begin_epoch(state, id, &present)).await?;
        let volume = updated.ok_or(EngineError::UnknownVolume(id))?;
        let layout = Layout::new(volume.bytes, volume.segment_bytes, volume.shards)?;
        let (mut plans, shard_cores) = self.plan(id, &volume, map);
        let opening = self.cores.ids().map(|core| {
            let (route, epoch) =
                (ShardRoute { layout, shard_cores: Arc::clone(&shard_cores) }, volume.primary_epoch);
            let (membership, plan) =
                (self.membership.for_epoch(epoch), plans.remove(&core).unwrap_or_default());
            let opened = self.cores.run_on(core, move || async move {
                let opened = core_state::open_volume(id, route, epoch, membership, plan).await;
                opened.map_err(|error| error.to_string())
            });
            async move { opened.await?.map_err(|reason| EngineError::CoreOpen { core, reason }) }
        });
        let opening: Vec<_> = opening.collect();
        let opened = futures_util::future::join_all(opening).await;
        if let Some(error) = opened.into_iter().find_map(Result::err) {
            self.suspend(id).await;
            return Err(error);
        }
        // A core that was still opening may have missed an in-sync set change made by another core.
        let state = self.metadata.state()?;
        for (index, segment) in
            (0..).zip(state.volumes.get(&id).into_iter().flat_map(|volume| &volume.segments))
        {
            self.membership.broadcast(SegmentId { volume: id, index }, &in_sync_set_of(segment)).await;
        }
        self.exported.lock().insert(id, ExportState::Open);
        tracing::info!(volume = %volume.name, %id, epoch = volume.primary_epoch, "volume opened");
        Ok(())
    }

    /// Holds new requests for a volume and drains those in flight.
    pub(super) async fn suspend(&self, id: Uuid) {
        if let Some(stage) = self.exported.lock().get_mut(&id) {
            *stage = ExportState::Suspended;
        }
        // Discard pending in-sync set votes.
        self.membership.unregister(id);
        let per_core = self.cores.ids().map(|core| self.cores.run_on(core, move || core_state::suspend(id)));
        // An unreachable core is shutting down and cleans up by itself.
        futures_util::future::join_all(per_core.collect::<Vec<_>>()).await;
    }

    /// Closes a volume that is no longer exported.
    pub async fn close(&self, id: Uuid) {
        let _map = self.placement.lock().await;
        self.close_locked(id).await;
    }

    async fn close_locked(&self, id: Uuid) {
        self.suspend(id).await;
        self.exported.lock().remove(&id);
        for core in self.cores.ids() {
            // Fails only if the core is shutting down.
            let _ = self.cores.run_on(core, move || async move { core_state::close_volume(id) }).await;
        }
    }

    /// Returns whether a standalone volume is exported.
    pub(super) fn is_exported(&self, id: Uuid) -> bool {
        self.exported.lock().contains_key(&id)
    }

    /// Returns the exported volumes in the given state.
    pub(super) fn exported(&self, stage: ExportState) -> BTreeSet<Uuid> {
        let exported = self.exported.lock();
        exported.iter().filter(|(_, current)| **current == stage).map(|(id, _)| *id).collect()
    }

    /// Returns the attached devices.
    pub(super) fn devices(&self) -> BTreeMap<Uuid, Device> {
        self.devices.lock().clone()
    }

    /// Modifies the set of attached devices.
    pub(super) fn update_devices<T>(&self, change: impl FnOnce(&mut BTreeMap<Uuid, Device>) -> T) -> T {
        change(&mut self.devices.lock())
    }

    /// Returns the errors of devices that are present but faulty.
    pub(super) fn faults(&self) -> BTreeMap<Uuid, String> {
        self.faults.lock().clone()
    }

    /// Sets or clears a device's error.
    pub(super) fn set_fault(&self, device: Uuid, fault: Option<String>) {
        let mut faults = self.faults.lock();
        match fault {
            Some(fault) => faults.insert(device, fault),
            None => faults.remove(&device),
        };
    }

    /// Waits until a device is attached.
    pub async fn wait_for_new_devices(&self) {
        self.device_attached.notified().await;
    }

    /// Wakes the task waiting in [`Engine::wait_for_new_devices`].
    pub(super) fn notify_new_devices(&self) {
        self.device_attached.notify_one();
    }

    /// Returns the configured pools' IDs by name.
    pub(super) fn pools(&self) -> &BTreeMap<Name, Uuid> {
        &self.pools
    }

    /// Returns a pool's device class.
    pub(super) fn class(&self, pool: &Name) -> String {
        self.classes.get(pool).map_or_else(|| DEFAULT_CLASS.to_owned(), Name::to_string)
    }

    /// Selects pools for a new volume: those configured, or else the largest.
    fn pools_for(&self, replicas: &Replicas, map: &PlacementMap) -> Vec<Uuid> {
        match replicas {
            Replicas::Pools(names) => names.iter().filter_map(|name| self.pools.get(name)).copied().collect(),
            Replicas::Count(count) => {
                let blocks = |pool: Uuid| -> u64 {
                    map.devices
                        .values()
                        .filter(|device| device.pool == pool)
                        .map(|device| device.blocks)
                        .sum()
                };
                let mut pools: Vec<(u64, Uuid)> = self
                    .pools
                    .values()
                    .map(|&pool| (blocks(pool), pool))
                    .filter(|(capacity, _)| *capacity > 0)
                    .collect();
                pools.sort_by_key(|(capacity, pool)| (std::cmp::Reverse(*capacity), *pool));
                pools.into_iter().take(*count).map(|(_, pool)| pool).collect()
            }
        }
    }

    /// Places a volume's shards. Returns each core's segment plans and the owner core of each shard.
    pub(super) fn plan(
        &self,
        id: Uuid,
        volume: &VolumeState,
        map: &mut PlacementMap,
    ) -> (BTreeMap<CoreId, Vec<SegmentPlan>>, Arc<[CoreId]>) {
        let mut plans: BTreeMap<CoreId, Vec<SegmentPlan>> = BTreeMap::new();
        let mut shard_cores = Vec::new();
        for (index, segment) in (0..).zip(&volume.segments) {
            let segment_id = SegmentId { volume: id, index };
            let mut by_core: BTreeMap<CoreId, Vec<_>> = BTreeMap::new();
            for shard in 0..volume.shards {
                let placed = map.place(ShardId { segment: segment_id, index: shard }, segment);
                let core = lanes::owner_core(
                    placed.first().map_or(shard, |(_, (_, lane))| *lane),
                    self.cores.count(),
                );
                shard_cores.push(core);
                by_core.entry(core).or_default().push((shard, placed));
            }
            self.membership.register_voters(
                segment_id,
                volume.primary_epoch,
                by_core.keys().copied().collect(),
            );
            for (core, shards) in by_core {
                let plan = SegmentPlan { index, set: in_sync_set_of(segment), shards };
                plans.entry(core).or_default().push(plan);
            }
        }
        (plans, shard_cores.into())
    }
}
