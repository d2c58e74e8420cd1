//! Attaches and detaches devices, under the placement lock.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{Bug, DeviceId};
use ashlar_store::format::Root;
use futures_util::future::join_all;

use super::recovery::Recovery;
use crate::backup::allocate_catalog;
use crate::devices::{ClaimRules, Device, Devices, InterruptedReplica, Pools};
use crate::error::EngineError;
use crate::ids::{LaneId, LaneIndex};
use crate::lanes::{Lanes, OpenedLanes};
use crate::placement::{DeviceCapacity, Placement, PlacementMap};
use crate::platform::{CoreStopped, Platform};
use crate::state::{DeviceState, MetadataStore, Presence};
use crate::task::until;

/// How long devices that are to be attached wait for the placement lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// How long the detachment of a full device waits for its last flush.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Keeps the lanes, the placement map, the device registry and the node state in agreement about each device.
pub(crate) struct Attacher<P: Platform> {
    platform: P,
    metadata: MetadataStore,
    pools: Rc<Pools>,
    devices: Rc<Devices<P>>,
    placement: Rc<Placement>,
    lanes: Rc<Lanes<P>>,
    recovery: Recovery<P>,
}

impl<P: Platform> Attacher<P> {
    pub(crate) fn new(
        platform: P,
        metadata: MetadataStore,
        pools: Rc<Pools>,
        devices: Rc<Devices<P>>,
        placement: Rc<Placement>,
        lanes: Rc<Lanes<P>>,
        recovery: Recovery<P>,
    ) -> Self {
        Self { platform, metadata, pools, devices, placement, lanes, recovery }
    }

    pub(crate) async fn detach_device(&self, device: DeviceId, reason: String) -> Result<(), CoreStopped> {
        // Stop the lanes before locking, because the lock holder may be blocked on this device.
        self.lanes.stop(device, reason.clone()).await?;
        let may_have_lost_writes = self.may_have_lost_writes(device).await?;
        if may_have_lost_writes {
            self.lanes.record_cache_failure(device);
        }
        let mut map = self.placement.lock().await;
        if may_have_lost_writes {
            self.interrupt_replicas(&map, device);
        }
        map.detach(device);
        self.devices.remove(device);
        self.devices.notify_changed();
        self.lanes.close(device, reason).await?;
        map.record_lanes_changed();
        self.lanes.update_budgets(&mut map).await
    }

    /// Returns false if a device whose lanes have stopped has no volatile cache, or has flushed all of it.
    async fn may_have_lost_writes(&self, id: DeviceId) -> Result<bool, CoreStopped> {
        let Some(device) = self.devices.get(id) else { return Ok(false) };
        if !self.devices.can_lose_writes(id) || self.platform.bug(Bug::TrustReopenedDevice) {
            return Ok(false);
        }
        if device.is_unprotected {
            return Ok(true);
        }
        let secured = until(self.platform.sleep(FLUSH_TIMEOUT), self.lanes.secure_cache(&device)).await;
        Ok(secured.transpose()? != Some(true))
    }

    /// Notes the replicas that may lose writes with the cache of a device that has failed (PROTOCOL R3).
    fn interrupt_replicas(&self, map: &PlacementMap, device: DeviceId) {
        let Some(failed) = self.devices.get(device) else { return };
        let Ok(state) = self.metadata.state() else { return };
        for segment in map.segments_on(device) {
            let stored =
                state.segment_replicas(segment).iter().filter(|replica| replica.pool == failed.pool());
            self.devices.interrupt_replicas(stored.map(|replica| InterruptedReplica {
                replica: replica.id,
                device,
                segment,
            }));
        }
    }

    /// Opens the lanes of `devices`, and persists which devices are present and missing.
    pub(crate) async fn attach_devices(&self, mut devices: Vec<Device<P>>) -> Result<(), EngineError> {
        // Only hotplug can release a lock holder that is blocked on a hung device, so a poll must not wait for the
        // lock.
        let mut map = match self.placement.try_lock() {
            Some(map) => map,
            None if devices.is_empty() => return Ok(()),
            None => until(self.platform.sleep(LOCK_TIMEOUT), self.placement.lock())
                .await
                .ok_or(EngineError::Busy)?,
        };
        debug_assert!(
            map.devices().keys().all(|id| self.devices.is_attached(*id)),
            "while the placement lock is free, shards are placed only on attached devices"
        );
        // A device may have been marked lost, or its pool released, since it was opened.
        let ClaimRules { pools, removed, .. } = self.pools.claim_rules()?;
        devices.retain(|device| pools.contains(&device.pool()));
        devices.retain(|device| !removed.contains(&device.id()) && !self.devices.is_attached(device.id()));
        if !devices.is_empty() {
            self.recover_devices(devices, &mut map).await?;
        }
        let record = |device: &Device<P>| DeviceState {
            pool: device.pool(),
            path: device.path.clone(),
            is_volatile: device.is_volatile,
            presence: Presence::Present,
        };
        let attached: BTreeMap<_, _> =
            self.devices.attached().iter().map(|(id, device)| (*id, record(device))).collect();
        let state = self.metadata.state()?;
        let now_s = self.platform.unix_time_s();
        let recorded = state.devices.iter().filter(|(_, device)| device.presence == Presence::Present);
        if !recorded.eq(&attached) {
            self.metadata.update(move |state| state.set_attached(attached, now_s)).await?;
            self.devices.notify_changed();
        }
        Ok(())
    }

    /// A later poll tries to attach the device again, because the cause may be transient.
    fn record_fault(&self, device: &Device<P>, reason: &str) {
        tracing::error!(device = %device.id(), path = %device.path.display(), reason, "failed to open device");
        // Otherwise the failure says nothing about the device (CONTROL C16).
        if self.platform.resource_shortage().is_none() {
            self.devices.record_fault(device.id(), reason.to_owned());
        }
    }

    /// Recovers all lanes of `devices` in parallel, and attaches the devices that are usable.
    async fn recover_devices(
        &self,
        mut devices: Vec<Device<P>>,
        map: &mut PlacementMap,
    ) -> Result<(), EngineError> {
        // Pool by pool, so that each pool spreads over the cores and the replicas of a shard can share one.
        devices.sort_by_key(Device::pool);
        let detected = join_all(devices.iter().map(|device| self.lanes.detect_read_only(device))).await;
        for (device, read_only) in devices.iter_mut().zip(detected) {
            device.read_only = read_only?;
            if let Some(cause) = &device.read_only {
                tracing::error!(device = %device.id(), %cause, "device takes no writes; opening it read-only");
                if !cause.is_flushed {
                    let id = device.id();
                    self.metadata.update(move |state| state.record_cache_failure(id)).await?;
                }
            }
        }
        join_all(devices.iter().map(|device| allocate_catalog(&self.platform, device))).await;
        let opened = self.lanes.open(&devices).await;
        for (device, opened) in devices.into_iter().zip(opened) {
            let id = device.id();
            match opened? {
                Ok(lanes) => {
                    record_lanes(map, &device, lanes);
                    self.devices.insert(device);
                    self.recovery.recover_device(map, id).await?;
                }
                Err(error) => {
                    let reason = error.to_string();
                    self.record_fault(&device, &reason);
                    self.lanes.abandon(id, reason).await?;
                }
            }
        }
        self.recovery.finish(map).await?;
        map.record_lanes_changed();
        Ok(self.lanes.update_budgets(map).await?)
    }
}

/// Adds a device and the shards that were found on it to `map`.
fn record_lanes<P: Platform>(map: &mut PlacementMap, device: &Device<P>, lanes: OpenedLanes) {
    let superblock = &device.superblock;
    let capacity = DeviceCapacity {
        pool: device.pool(),
        lane_cores: lanes.cores,
        space: device.space(),
        shards_max: Root::shards_max(&superblock.layout),
        is_read_only: device.read_only.is_some(),
    };
    map.attach(device.id(), capacity);
    for (index, shards) in LaneIndex::all().zip(lanes.shards) {
        for (shard, stage) in shards {
            map.record_stage(shard, LaneId { device: device.id(), index }, stage);
        }
    }
}
