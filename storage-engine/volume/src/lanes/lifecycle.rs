//! Opens and closes the lanes of devices, and keeps their shares of the node's memory up to date.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_io::{CoreId, DeviceId, DiskError, DiskErrorKind, DiskOperation};
use ashlar_store::ShardId;
use ashlar_store::lane::{
    Access, LaneConfig, LaneError, LaneLocation, OpenError, RefusedWrite, ShardStage, SlabMap,
};
use ashlar_store::qos::BackgroundShare;
use futures_util::future::join_all;

use super::broadcast::stop_lanes;
use super::budgets;
use super::cache_failures::CacheFailures;
use super::journal_positions::{JournalPositions, PositionRecorder};
use crate::core_allocator::NewDevice;
use crate::data_core::CorePlatform as _;
use crate::devices::{Device, ReadOnly};
use crate::ids::{LaneId, LaneIndex};
use crate::placement::{PlacementMap, measure_space};
use crate::platform::{CoreStopped, Platform};

/// Why the lanes of a device could not be opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AttachError {
    #[error(transparent)]
    Open(#[from] std::io::Error),
    #[error(transparent)]
    Slabs(#[from] LaneError),
    #[error("failed to open lane {0}: {1}")]
    Lane(LaneIndex, OpenError),
}

/// The open lanes of one device. Both vectors are indexed by lane.
pub(crate) struct OpenedLanes {
    pub(crate) cores: Vec<CoreId>,
    pub(crate) shards: Vec<Vec<(ShardId, ShardStage)>>,
}

/// Runs the lanes of the attached devices on the data cores.
pub struct Lanes<P: Platform> {
    platform: P,
    positions: Rc<PositionRecorder<P>>,
    cache_failures: CacheFailures,
    index_bytes: Option<u64>,
    /// The slab map with which each device was last opened for writing. It knows whether a write was refused.
    last_writable: RefCell<BTreeMap<DeviceId, Arc<SlabMap>>>,
}

impl<P: Platform> Lanes<P> {
    pub(crate) fn new(
        platform: P,
        positions: Rc<PositionRecorder<P>>,
        cache_failures: CacheFailures,
        index_bytes: Option<u64>,
    ) -> Self {
        Self { platform, positions, cache_failures, index_bytes, last_writable: RefCell::default() }
    }

    /// Returns the memory that the snapshot indexes of all lanes may use together, in bytes.
    pub fn index_limit_bytes(&self) -> u64 {
        self.index_bytes.unwrap_or(self.platform.cache_bytes() / 2)
    }

    /// Returns the journal position of each lane after the next poll, which happens twice a second. Another poll would
    /// wake every core. Only one task may wait at a time.
    pub async fn next_journal_positions(&self) -> JournalPositions {
        self.positions.next().await
    }

    /// Finds out whether a device that is about to be opened takes no writes (PROTOCOL S35).
    pub(crate) async fn detect_read_only(&self, device: &Device<P>) -> Result<Option<ReadOnly>, CoreStopped> {
        let since = self.platform.now();
        let mut error = None;
        if !self.platform.refresh_device(&device.handle).await.is_ok_and(|state| state.is_read_only) {
            // A device that cannot be read either has failed in some other way.
            error = self.repeat_refused(device).await?.filter(|error| error.operation != DiskOperation::Read);
            if error.is_none() {
                return Ok(None);
            }
        }
        // Read-only lanes never flush, so this is the last chance for what is in the cache.
        let is_flushed = self.repeat(device, RefusedWrite::default()).await?.is_none();
        Ok(Some(ReadOnly { since, error, is_flushed }))
    }

    /// Returns whether a device whose lanes have been stopped is known to have every write that they acknowledged.
    pub(crate) async fn secure_cache(&self, device: &Device<P>) -> Result<bool, CoreStopped> {
        if let Some(read_only) = &device.read_only {
            return Ok(read_only.is_flushed);
        }
        let is_only_full =
            self.last_writable.borrow().get(&device.id()).is_some_and(|slabs| slabs.is_only_full());
        if !is_only_full || self.repeat(device, RefusedWrite::default()).await?.is_some() {
            return Ok(false);
        }
        // A device that was unplugged also reports a lack of space.
        let state = self.platform.refresh_device(&device.handle).await;
        Ok(state.is_ok_and(|state| state.blocks >= device.superblock.layout.device_blocks()))
    }

    /// Makes the cache ID of a device change, shortly.
    pub(crate) fn record_cache_failure(&self, device: DeviceId) {
        self.cache_failures.record(device);
    }

    /// Makes a lane of a device write a checkpoint, so that it stops if the device takes no writes (PROTOCOL S35).
    pub(crate) async fn test_writes(&self, device: DeviceId) -> Result<(), CoreStopped> {
        let cores = self.platform.core_allocator().base_lane_cores(device);
        let Some(core) = cores.first() else { return Ok(()) };
        let requested = self.platform.run_on(*core, move |core| async move {
            if let Some(lane) = core.lanes_of(device).first() {
                lane.request_checkpoint();
            }
        });
        requested.await
    }

    /// Repeats the write that has last stopped the lanes of a device, if any has, and returns its error.
    pub(crate) async fn repeat_refused(&self, device: &Device<P>) -> Result<Option<DiskError>, CoreStopped> {
        let refused = self.last_writable.borrow().get(&device.id()).and_then(|slabs| slabs.refused_write());
        let Some(refused) = refused else { return Ok(None) };
        self.platform.forget_failed_flush(&device.handle);
        self.repeat(device, refused).await
    }

    async fn repeat(
        &self,
        device: &Device<P>,
        write: RefusedWrite,
    ) -> Result<Option<DiskError>, CoreStopped> {
        let handle = device.handle.clone();
        let repeat = self.platform.run_on(CoreId::FIRST, move |core| async move {
            match core.platform.open_disk(&handle) {
                Ok(disk) => write.repeat(core.world(), &disk).await.err(),
                // Like a failed read, this does not show that the device refuses writes, or that it takes them.
                Err(error) => Some(DiskError {
                    operation: DiskOperation::Read,
                    block: 0,
                    kind: DiskErrorKind::Other,
                    cause: error.to_string(),
                }),
            }
        });
        repeat.await
    }

    /// Recovers all lanes of `devices` in parallel, and returns the results in the same order. A device that fails must
    /// be passed to [`Self::abandon`].
    pub(crate) async fn open(
        &self,
        devices: &[Device<P>],
    ) -> Vec<Result<Result<OpenedLanes, AttachError>, CoreStopped>> {
        let allocator = self.platform.core_allocator();
        let new = devices.iter().map(|device| NewDevice {
            id: device.id(),
            pool: device.pool(),
            numa_node: self.platform.numa_node(&device.handle),
            lanes: device.superblock.layout.lanes() as usize,
        });
        let cores = allocator.assign_lanes(&Vec::from_iter(new));
        let lanes = allocator.lane_counts().into_iter().sum();
        let config = budgets::initial_config(self.platform.cache_bytes(), self.index_limit_bytes(), lanes);
        join_all(devices.iter().zip(cores).map(|(device, cores)| self.open_device(device, cores, config)))
            .await
    }

    /// Opens each lane of a device on its core. The inner error is the first fault.
    async fn open_device(
        &self,
        device: &Device<P>,
        cores: Vec<CoreId>,
        config: LaneConfig,
    ) -> Result<Result<OpenedLanes, AttachError>, CoreStopped> {
        let superblock = &device.superblock;
        let handle = device.handle.clone();
        let id = superblock.device;
        let layout = superblock.layout;
        let first_core = *cores.first().expect("a valid layout has at least one lane");
        let access = match &device.read_only {
            Some(cause) => Access::ReadOnly { is_flushed: cause.is_flushed },
            None => Access::ReadWrite,
        };
        let slabs = self.platform.run_on(first_core, move |core| async move {
            let disk = core.platform.open_disk(&handle)?;
            Ok(SlabMap::open(core.world(), &disk, id, &layout, access).await?)
        });
        let slabs = match slabs.await? {
            Ok(slabs) => Arc::new(slabs),
            Err(reason) => return Ok(Err(reason)),
        };
        if access == Access::ReadWrite {
            self.last_writable.borrow_mut().insert(id, Arc::clone(&slabs));
        }
        if device.uses_cache {
            let failures = self.cache_failures.clone();
            slabs.on_possible_reset(move || failures.record(id));
        }
        let config = LaneConfig { non_atomic_writes: superblock.non_atomic_writes, ..config };
        let opening = LaneIndex::all().zip(&cores).map(|(index, core)| {
            let handle = device.handle.clone();
            let slabs = Arc::clone(&slabs);
            let config = LaneConfig {
                reached: self.positions.reached(LaneId { device: device.id(), index }),
                ..config
            };
            let location = LaneLocation { device: id, layout, lane: index.0 };
            self.platform.run_on(*core, move |core| async move {
                let opened = core.open_lane(handle, location, slabs, config).await;
                opened.map_err(|error| AttachError::Lane(index, error))
            })
        });
        let shards: Result<Result<_, _>, _> = join_all(opening).await.into_iter().collect();
        Ok(shards?.map(|shards| OpenedLanes { cores, shards }))
    }

    /// Drops those lanes that did open on a device that has failed to open.
    pub(crate) async fn abandon(&self, device: DeviceId, reason: String) -> Result<(), CoreStopped> {
        stop_lanes(&self.platform, device, reason.clone()).await?;
        self.platform.on_all_cores(move |core| async move { core.detach_device(device, &reason) }).await?;
        self.platform.core_allocator().release_lanes(device);
        Ok(())
    }

    /// Stops the lanes of an attached device, and notes their final journal positions.
    pub(crate) async fn stop(&self, device: DeviceId, reason: String) -> Result<(), CoreStopped> {
        stop_lanes(&self.platform, device, reason).await?;
        self.positions.update().await
    }

    /// Drops the lanes after [`Self::stop`], and starts evicting their replicas.
    pub(crate) async fn close(&self, device: DeviceId, reason: String) -> Result<(), CoreStopped> {
        self.platform.core_allocator().release_lanes(device);
        self.platform.on_all_cores(move |core| async move { core.detach_device(device, &reason) }).await?;
        Ok(())
    }

    /// Measures the usage of all lanes and resizes their caches. Runs when devices change, and periodically.
    pub(crate) async fn update_budgets(&self, map: &mut PlacementMap) -> Result<(), CoreStopped> {
        self.platform.lanes_changed();
        let used = measure_space(&self.platform, map).await?;
        let indexes = self.platform.on_all_cores(|core| async move { core.index_sizes() }).await?;
        let indexes = indexes.into_iter().flatten().collect();
        let cache_pages = Arc::new(budgets::divide_cache(self.platform.cache_bytes(), &used));
        let index_bytes = Arc::new(budgets::divide_index(self.index_limit_bytes(), &indexes));
        debug_assert!(
            index_bytes.values().sum::<usize>() as u64 <= self.index_limit_bytes(),
            "the shares of the lanes stay within the limit"
        );
        self.platform
            .on_all_cores(|core| async move { core.resize_caches(&cache_pages, &index_bytes) })
            .await?;
        Ok(())
    }

    /// Sets the share of background I/O on the network, and on the devices that are attached now.
    ///
    /// # Errors
    /// Fails if the node is shutting down.
    pub async fn set_background_share(&self, share: BackgroundShare) -> Result<(), CoreStopped> {
        self.platform.on_all_cores(move |core| async move { core.set_background_share(share) }).await?;
        Ok(())
    }
}
