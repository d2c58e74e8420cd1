//! Device hotplug: detaches failed devices and attaches new and returning ones (PROTOCOL R4, S18).
//!
//! Detaching drops every reference to a device. It can be locked again only after that, which guarantees that no old
//! I/O is in flight. A returning device is therefore opened exactly as at startup.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, Instant};
use ashlar_store::format::Root;
use ashlar_store::lane::{LaneConfig, LaneError, LaneLocation, OpenError, ShardStage, SlabMap};
use ashlar_store::{SegmentId, ShardId};
use futures_util::future::join_all;
use uuid::Uuid;

use crate::data_core::CorePlatform as _;
use crate::device_discovery::{ClaimRules, ScanScope};
use crate::engine::{Device, Engine};
use crate::error::EngineError;
use crate::ids::CoreId;
use crate::placement::{DeviceCapacity, PlacementMap};
use crate::platform::{CoreStopped, Platform};
use crate::space::DeviceSpace;
use crate::state::{DeviceState, Presence};
use crate::task::until;

/// Interval between device checks. Together with the probe timeout, this detects a dead device within 5 s.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout for deleting a stale segment from a returning device.
const FREE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
enum AttachError {
    #[error(transparent)]
    Open(#[from] std::io::Error),
    #[error(transparent)]
    Slabs(#[from] LaneError),
    #[error("failed to open lane {0}: {1}")]
    Lane(u32, OpenError),
}

/// Number of polls between scans of all block devices, and between queries of the drives' health.
const POLLS_PER_FULL_SCAN: u64 = 10;

/// Maximum backoff before reattaching a device that keeps failing.
const BACKOFF_MAX: Duration = Duration::from_secs(300);

/// Usage threshold for the nearly-full warning.
const NEARLY_FULL_PERCENT: u64 = 90;

/// State carried between polls.
#[derive(Debug, Default)]
struct Poller {
    /// The last error logged for each unusable path.
    logged: BTreeMap<PathBuf, String>,
    /// Failure time and current backoff of each failed device.
    backoff: BTreeMap<Uuid, (Instant, Duration)>,
    /// Devices for which the nearly-full warning has been logged.
    nearly_full: BTreeSet<String>,
}

pub(crate) async fn run<P: Platform>(engine: Rc<Engine<P>>) {
    let mut poller = Poller::default();
    for poll in 1_u64.. {
        engine.platform.tick(POLL_INTERVAL).await;
        let scope =
            if poll % POLLS_PER_FULL_SCAN == 0 { ScanScope::AllBlockDevices } else { ScanScope::KnownPaths };
        // Fails only at shutdown or if the metadata store cannot write, which it logs. The next poll catches up.
        let _ = poller.poll(&engine, scope).await;
    }
}

impl Poller {
    fn back_off(&mut self, device: Uuid, now: Instant) {
        let delay =
            self.backoff.get(&device).map_or(POLL_INTERVAL, |(_, delay)| (*delay * 2).min(BACKOFF_MAX));
        self.backoff.insert(device, (now, delay));
    }

    async fn poll<P: Platform>(&mut self, engine: &Engine<P>, scope: ScanScope) -> Result<(), EngineError> {
        let devices: Vec<_> = engine.devices.borrow().values().cloned().collect();
        // Detach concurrently: the holder of the placement lock may be blocked on any of the failed devices.
        let checks = devices.into_iter().map(|device| async move {
            let id = device.id();
            let reason = engine.check_device(&device).await?;
            tracing::error!(device = %id, path = %device.path.display(), reason, "device failed; detaching it");
            engine.detach_device(id, reason).await.ok().map(|()| id)
        });
        for failed in join_all(checks).await.into_iter().flatten() {
            self.back_off(failed, engine.platform.now());
        }
        let now = engine.platform.now();
        let skip = self.backoff.iter().filter(|(_, (since, delay))| now.since(*since) < *delay);
        let found = engine.rescan(scope, &skip.map(|(id, _)| *id).collect(), &mut self.logged).await?;
        let ids: Vec<Uuid> = found.iter().map(Device::id).collect();
        engine.attach_devices(found).await?;
        ids.into_iter().filter(|id| !engine.is_attached(*id)).for_each(|id| self.back_off(id, now));
        if scope == ScanScope::AllBlockDevices {
            engine.query_drives().await;
            if let Ok(mut map) = engine.placement.try_lock() {
                engine.update_budgets(&mut map).await?;
            }
            for device in engine.device_statuses().await? {
                let capacity = device.used_bytes + device.free_bytes;
                let free_bytes = device.free_bytes;
                if device.used_bytes < capacity / 100 * NEARLY_FULL_PERCENT {
                    self.nearly_full.remove(&device.id);
                } else if capacity > 0 && self.nearly_full.insert(device.id.clone()) {
                    tracing::warn!(device = device.id, pool = %device.pool, free_bytes, "device is nearly full");
                }
            }
        }
        Ok(())
    }
}

impl<P: Platform> Engine<P> {
    /// Returns the reason if a device has disappeared, shrunk, failed or stopped responding.
    async fn check_device(&self, device: &Device<P>) -> Option<String> {
        let id = device.id();
        let expected = device.superblock.layout.device_blocks() * BLOCK_BYTES as u64;
        match self.platform.device_bytes(&device.handle).await {
            Ok(0) => Some("device was unplugged or truncated".to_owned()),
            Ok(bytes) if bytes < expected => Some(format!("device shrank from {expected} to {bytes} bytes")),
            Ok(_) => {
                let probes = self.on_all_cores(move |core| async move { core.probe(id).await }).await;
                probes.ok()?.into_iter().flatten().next().filter(|_| self.is_attached(id))
            }
            Err(error) => Some(error.to_string()),
        }
    }

    async fn query_drives(&self) {
        let devices = Vec::from_iter(self.devices.borrow().values().cloned());
        let queries = devices.iter().map(|device| self.platform.drive_info(&device.handle));
        for (device, drive) in devices.iter().zip(join_all(queries).await) {
            if let Some((device, drive)) = self.devices.borrow_mut().get_mut(&device.id()).zip(drive) {
                device.record_drive(drive);
            }
        }
    }

    /// Fails all pending and future operations on a device.
    pub(crate) async fn stop_lanes(&self, device: Uuid, reason: String) -> Result<(), CoreStopped> {
        let stopped = self.on_all_cores(move |core| async move {
            core.lanes_of(device).iter().for_each(|lane| lane.stop(&reason));
        });
        stopped.await.map(drop)
    }

    pub(crate) async fn detach_device(&self, device: Uuid, reason: String) -> Result<(), CoreStopped> {
        // Stop the lanes before locking, because the lock holder may be blocked on this device.
        self.stop_lanes(device, reason.clone()).await?;
        self.update_journal_positions().await?;
        let mut map = self.placement.lock().await;
        map.devices.remove(&device);
        self.platform.core_allocator().release_lanes(device);
        self.devices.borrow_mut().remove(&device);
        self.faults.borrow_mut().remove(&device);
        self.devices_changed.notify_one();
        self.on_all_cores(move |core| async move { core.detach_device(device, &reason) }).await?;
        self.size_cache.take();
        self.update_budgets(&mut map).await
    }

    /// Opens the lanes of `devices`, and persists which devices are present and missing.
    pub(crate) async fn attach_devices(&self, mut devices: Vec<Device<P>>) -> Result<(), EngineError> {
        // Only hotplug can release a lock holder that is blocked on a hung device, so a poll must not wait for the
        // lock.
        let mut map = match self.placement.try_lock() {
            Ok(map) => map,
            Err(_) if devices.is_empty() => return Ok(()),
            Err(_) => until(self.platform.sleep(FREE_TIMEOUT), self.placement.lock())
                .await
                .ok_or(EngineError::Busy)?,
        };
        // A device may have been marked lost, or its pool released, since it was opened.
        let ClaimRules { pools, removed, .. } = self.claim_rules()?;
        devices.retain(|device| pools.contains(&device.superblock.pool));
        devices.retain(|device| !removed.contains(&device.id()) && !self.is_attached(device.id()));
        if !devices.is_empty() {
            self.recover_devices(devices, &mut map).await?;
        }
        let record = |device: &Device<P>| DeviceState {
            pool: device.superblock.pool,
            path: device.path.clone(),
            is_volatile: device.is_volatile,
            presence: Presence::Present,
        };
        let attached: BTreeMap<_, _> =
            self.devices.borrow().iter().map(|(id, device)| (*id, record(device))).collect();
        let state = self.state()?;
        let now_s = self.platform.unix_time_s();
        if !state.devices.iter().filter(|(_, device)| device.presence == Presence::Present).eq(&attached) {
            self.metadata.update(move |state| state.set_attached(attached, now_s)).await?;
            self.devices_changed.notify_one();
        }
        Ok(())
    }

    /// Recovers all lanes of `devices` in parallel, and attaches the devices that are usable.
    async fn recover_devices(
        &self,
        mut devices: Vec<Device<P>>,
        map: &mut PlacementMap,
    ) -> Result<(), EngineError> {
        // Pool by pool, so that each pool spreads over the cores and the replicas of a shard can share one.
        devices.sort_by_key(|device| device.superblock.pool);
        let allocator = self.platform.core_allocator();
        let assign = |device: &Device<P>| {
            let numa_node = self.platform.numa_node(&device.handle);
            (0..device.superblock.layout.lanes())
                .map(|_| allocator.assign_lane(device.id(), numa_node))
                .collect()
        };
        let cores: Vec<Vec<CoreId>> = devices.iter().map(assign).collect();
        let config = self.initial_lane_config();
        let opening =
            devices.iter().zip(&cores).map(|(device, cores)| self.open_lanes(device, cores, config));
        let opened = join_all(opening).await;
        for ((device, lane_cores), opened) in devices.into_iter().zip(cores).zip(opened) {
            let id = device.id();
            let pool = device.superblock.pool;
            let lanes = match opened? {
                Ok(lanes) => lanes,
                Err(error) => {
                    let reason = error.to_string();
                    // The device's contents are unknown. A later poll retries, because the cause may be transient.
                    tracing::error!(device = %id, path = %device.path.display(), reason, "failed to open device");
                    self.faults.borrow_mut().insert(id, reason.clone());
                    self.stop_lanes(id, reason.clone()).await?;
                    self.on_all_cores(move |core| async move { core.detach_device(id, &reason) }).await?;
                    allocator.release_lanes(id);
                    continue;
                }
            };
            self.faults.borrow_mut().remove(&id);
            self.mover.exhausted.borrow_mut().remove(&id);
            let space = DeviceSpace::new(&device.superblock);
            let shards_max = Root::shards_max(&device.superblock.layout);
            map.attach(id, DeviceCapacity { pool, lane_cores, space, shards_max });
            for (lane, shards) in (0..).zip(lanes) {
                shards.into_iter().for_each(|(shard, stage)| map.record_stage(shard, (id, lane), stage));
            }
            self.devices.borrow_mut().insert(id, device);
            if let Err(error) = self.delete_stale_segments(map, id).await {
                // New replicas must not mistake the stale data for their own. The next poll detaches the device.
                map.devices.remove(&id);
                self.stop_lanes(id, format!("failed to delete stale segments: {error}")).await?;
            }
            // Only now, or a damaged shard would be retired in favor of its stale predecessor.
            self.record_damage(map).await?;
        }
        self.propagate_layers(map).await?;
        self.recover_moves(map).await?;
        self.size_cache.take();
        Ok(self.update_budgets(map).await?)
    }

    /// Opens each lane of a device on its core. Returns the shards of each lane, or the first fault.
    async fn open_lanes(
        &self,
        device: &Device<P>,
        cores: &[CoreId],
        config: LaneConfig,
    ) -> Result<Result<Vec<Vec<(ShardId, ShardStage)>>, AttachError>, CoreStopped> {
        let superblock = &device.superblock;
        let handle = device.handle.clone();
        let id = superblock.device;
        let layout = superblock.layout;
        let slabs = self.platform.run_on(cores.first().copied().unwrap_or(0), move |core| async move {
            let disk = core.platform.open_disk(&handle)?;
            Ok(SlabMap::read(core.world(), &disk, id, &layout).await?)
        });
        let slabs = match slabs.await? {
            Ok(slabs) => Arc::new(slabs),
            Err(reason) => return Ok(Err(reason)),
        };
        let config = LaneConfig { non_atomic_writes: superblock.non_atomic_writes, ..config };
        let opening = (0..).zip(cores).map(|(lane, core)| {
            let handle = device.handle.clone();
            let slabs = Arc::clone(&slabs);
            let config = LaneConfig { reached: self.journal_positions.get(id.0, lane), ..config };
            self.platform.run_on(*core, move |core| async move {
                let opened =
                    core.open_lane(handle, LaneLocation { device: id, layout, lane }, slabs, config).await;
                opened.map_err(|error| AttachError::Lane(lane, error))
            })
        });
        join_all(opening).await.into_iter().collect()
    }

    /// Deletes from a returning device the segments that were reassigned to other devices of its pool.
    async fn delete_stale_segments(&self, map: &mut PlacementMap, device: Uuid) -> Result<(), EngineError> {
        let Some(stale) = self.state()?.stale_segments.get(&device).cloned() else { return Ok(()) };
        for &(volume, index) in &stale {
            map.remove_segment_from_device(device, SegmentId { volume, index });
        }
        for (volume, index) in stale {
            // This task also does the health probes, so it needs its own timeout to detect a hang.
            let freed =
                until(self.platform.sleep(FREE_TIMEOUT), self.free(device, volume, Some(index))).await;
            freed.ok_or(EngineError::Busy)??;
        }
        if map.is_usable(&device) {
            self.metadata.update(move |state| state.stale_segments.remove(&device)).await?;
        }
        Ok(())
    }
}
