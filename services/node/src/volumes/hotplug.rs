//! Device hotplug: detaches failed devices, attaches new and returning ones, and rebuilds the data of devices that stay
//! missing (PROTOCOL R4, S18).
//!
//! Detaching drops every reference to a device. It can be locked again only after that, which guarantees that no old
//! I/O is in flight. A returning device is therefore opened exactly as at startup.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Weak;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ashlar_reactor::world::AnyDevice;
use ashlar_store::SegmentId;
use uuid::Uuid;

use super::device_discovery::{self, Device, ScanScope};
use super::engine::{Engine, EngineError, ExportState};
use super::lanes::Usability;
use super::placement::PlacementMap;
use super::state_updates::{LostReplicas, RemovalBlocker};
use super::{core_state, lanes, state_updates};
use crate::config::Name;
use crate::state::{DeviceState, Presence};

/// Interval between device checks. Together with the probe timeout, this detects a dead device within 5 s.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout for deleting a stale segment from a returning device.
const FREE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long to wait for in-flight I/O on a detached device before continuing.
const SUSPEND_TIMEOUT: Duration = Duration::from_secs(5);

/// Number of polls between scans of all block devices.
const POLLS_PER_FULL_SCAN: u64 = 10;

/// Initial and maximum backoff before reattaching a failed device. The delay doubles with each failure.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(300));

/// Usage threshold for the nearly-full warning.
const NEARLY_FULL_PERCENT: u64 = 90;

/// State carried between polls.
#[derive(Debug, Default)]
struct HotplugState {
    polls: u64,
    /// The last error logged for each unusable path.
    logged: BTreeMap<PathBuf, String>,
    /// Failure time and current backoff of each failed device.
    backoff: BTreeMap<Uuid, (tokio::time::Instant, Duration)>,
    /// The last logged reason why each missing device cannot be marked lost.
    blockers: BTreeMap<Uuid, RemovalBlocker>,
    /// Devices for which the nearly-full warning has been logged.
    nearly_full: BTreeSet<String>,
}

impl HotplugState {
    /// Starts a device's backoff period, doubling the previous delay.
    fn back_off(&mut self, device: Uuid) {
        let delay = self.backoff.get(&device).map_or(BACKOFF.0, |(_, delay)| (*delay * 2).min(BACKOFF.1));
        self.backoff.insert(device, (tokio::time::Instant::now(), delay));
    }
}

/// Returns the current Unix time in seconds.
pub(super) fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// Polls devices until the engine is dropped.
pub(super) async fn run(engine: Weak<Engine>) {
    let mut hotplug = HotplugState::default();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(engine) = engine.upgrade() else { return };
        if let Err(error) = engine.poll_devices(&mut hotplug).await {
            // Expected during shutdown. Other failures are retried on the next poll.
            tracing::debug!(%error, "failed to poll devices");
        }
    }
}

impl Engine {
    async fn poll_devices(&self, hotplug: &mut HotplugState) -> Result<(), EngineError> {
        for (device, reason) in self.failed_devices().await {
            hotplug.back_off(device);
            let path = self.devices().get(&device).map(|device| device.path.clone()).unwrap_or_default();
            tracing::error!(%device, path = %path.display(), reason, "device failed; detaching it");
            self.detach_device(device, reason).await?;
        }
        let names: Vec<Name> = self.pools().keys().cloned().collect();
        let mut owner =
            self.metadata.update(move |state| state_updates::discovery_context(state, names)).await?;
        let used = self.devices();
        let used: BTreeMap<_, _> = used.into_iter().map(|(id, device)| (id, device.path)).collect();
        let backoff = hotplug.backoff.iter().filter(|(_, (since, delay))| since.elapsed() < *delay);
        owner.in_backoff = backoff.map(|(id, _)| *id).collect();
        hotplug.polls += 1;
        let scope = match hotplug.polls % POLLS_PER_FULL_SCAN {
            0 => ScanScope::AllBlockDevices,
            _ => ScanScope::Configured,
        };
        if scope == ScanScope::AllBlockDevices {
            self.warn_if_nearly_full(&mut hotplug.nearly_full).await?;
        }
        let sources = self.device_sources()?;
        let found =
            device_discovery::rescan(&self.cores, &sources, &owner, &used, scope, &mut hotplug.logged).await;
        if !found.is_empty() {
            let found_ids: Vec<Uuid> = found.iter().map(|device| device.superblock.device.0).collect();
            self.attach_devices(found).await?;
            let used = self.devices();
            found_ids.into_iter().filter(|id| !used.contains_key(id)).for_each(|id| hotplug.back_off(id));
            self.notify_new_devices();
        } else if !self.newly_attached.lock().is_empty() {
            self.refresh_volumes(&mut *self.placement.lock().await).await?;
            self.free_deleted().await?;
            self.notify_new_devices();
        }
        self.rebuild_overdue(hotplug).await
    }

    /// Warns once when a device becomes nearly full, since thin volumes can exceed its capacity.
    async fn warn_if_nearly_full(&self, logged: &mut BTreeSet<String>) -> Result<(), EngineError> {
        for device in self.device_statuses().await? {
            let capacity = device.used_bytes + device.free_bytes;
            if device.used_bytes < capacity / 100 * NEARLY_FULL_PERCENT {
                logged.remove(&device.id);
            } else if capacity > 0 && logged.insert(device.id.clone()) {
                let (pool, free) = (&device.pool, device.free_bytes);
                tracing::warn!(device = device.id, %pool, free_bytes = free, "device is nearly full");
            }
        }
        Ok(())
    }

    /// Checks all attached devices and returns the failed ones with the reason.
    async fn failed_devices(&self) -> Vec<(Uuid, String)> {
        let devices = self.devices();
        let probes = devices.into_iter().map(|(id, device)| async move {
            let reason = match self.check_size(&device).await {
                Some(reason) => Some(reason),
                None => self.probe_device(id).await,
            };
            reason.map(|reason| (id, reason))
        });
        futures_util::future::join_all(probes).await.into_iter().flatten().collect()
    }

    /// Returns a failure reason if the device has shrunk or disappeared.
    async fn check_size(&self, device: &Device) -> Option<String> {
        let AnyDevice::File(file) = device.device.clone() else { return None };
        let expected = device.superblock.layout.device_blocks() * ashlar_io::BLOCK_BYTES as u64;
        let check = tokio::task::spawn_blocking(move || (file.is_at_path(), file.current_size_bytes()));
        let (in_place, bytes) = check.await.ok()?;
        match bytes {
            _ if !in_place => Some("device file was deleted or moved".to_owned()),
            Ok(bytes) if bytes >= expected => None,
            Ok(bytes) => Some(format!("device shrank from {expected} to {bytes} bytes")),
            Err(error) => Some(error.to_string()),
        }
    }

    /// Returns a failure reason if one of the device's lanes has stopped or the device does not respond.
    async fn probe_device(&self, device: Uuid) -> Option<String> {
        let per_core =
            self.cores.ids().map(|core| self.cores.run_on(core, move || core_state::probe(device)));
        let results = futures_util::future::join_all(per_core.collect::<Vec<_>>()).await;
        results.into_iter().find_map(|result| result.ok().flatten())
    }

    /// Stops a device's lanes on all cores.
    async fn stop_lanes(&self, device: Uuid, reason: &str) -> Result<(), EngineError> {
        let per_core = self.cores.ids().map(|core| {
            let reason = reason.to_owned();
            self.cores.run_on(core, move || core_state::stop_lanes(device, reason))
        });
        for result in futures_util::future::join_all(per_core.collect::<Vec<_>>()).await {
            result?;
        }
        Ok(())
    }

    /// Drops all references to a device and suspends the volumes that depend on it.
    pub(super) async fn detach_device(&self, device: Uuid, reason: String) -> Result<(), EngineError> {
        // Stop the lanes before locking the map, because the lock holder may be blocked on this device.
        self.stop_lanes(device, &reason).await?;
        let mut map = self.placement.lock().await;
        map.devices.remove(&device);
        // Remove the device now, so that affected volumes report it as missing right away.
        self.update_devices(|devices| devices.remove(&device));
        let per_core = self.cores.ids().map(|core| {
            let reason = reason.clone();
            self.cores.run_on(core, move || core_state::detach_device(device, reason))
        });
        let mut waiting = BTreeSet::new();
        for last in futures_util::future::join_all(per_core.collect::<Vec<_>>()).await {
            waiting.extend(last?);
        }
        for volume in &waiting {
            tracing::error!(%volume, %device, "volume suspended: its last in-sync replica is on a missing device");
        }
        // I/O on a hung device may never complete. Continuing after the timeout is safe: the device cannot be
        // reattached until the I/O completes, and these volumes cannot be opened without it.
        let suspended =
            futures_util::future::join_all(waiting.into_iter().map(|volume| self.suspend(volume)));
        if tokio::time::timeout(SUSPEND_TIMEOUT, suspended).await.is_err() {
            tracing::warn!(%device, "I/O is still in flight on detached device");
        }
        self.set_fault(device, None);
        self.record_presence(Vec::new()).await
    }

    /// Opens the lanes of `devices` and makes their replicas available to volumes.
    pub(super) async fn attach_devices(&self, devices: Vec<Device>) -> Result<(), EngineError> {
        if devices.is_empty() {
            return self.record_presence(devices).await;
        }
        let mut map = self.placement.lock().await;
        let open: u64 = map.devices.values().map(|device| u64::from(device.lanes)).sum();
        let new: u64 = devices.iter().map(|device| u64::from(device.superblock.layout.lanes())).sum();
        let config = lanes::config(open + new);
        for device in &devices {
            let id = device.superblock.device;
            if device.is_volatile() && !self.volatile {
                tracing::error!(
                    device = %id, path = %device.path.display(),
                    "skipping device with a volatile write cache, because none was advertised to hosts; \
                     restart the node to use it"
                );
                continue;
            }
            let fault = match lanes::open(&self.cores, device, config, &mut map).await? {
                Usability::Unusable(reason) => Some(reason),
                usable => {
                    self.update_devices(|used| used.insert(id.0, device.clone()));
                    self.newly_attached.lock().push(device.clone());
                    if let Err(error) = self.delete_stale_segments(&mut map, id.0).await {
                        tracing::warn!(device = %id, %error, "failed to delete stale segments");
                        // Stale data remains, so block new placements on this device.
                        map.devices
                            .get_mut(&id.0)
                            .into_iter()
                            .for_each(|capacity| capacity.is_usable = false);
                    }
                    match usable {
                        Usability::Partial(reason) => Some(reason),
                        _ => None,
                    }
                }
            };
            self.set_fault(id.0, fault);
        }
        self.refresh_volumes(&mut map).await?;
        drop(map);
        self.free_deleted().await
    }

    /// Reopens suspended volumes and attaches replicas after devices appear. Failures are retried on the next poll.
    async fn refresh_volumes(&self, map: &mut PlacementMap) -> Result<(), EngineError> {
        let devices = self.newly_attached.lock().clone();
        self.record_presence(devices).await?;
        for volume in self.exported(ExportState::Suspended) {
            if let Err(error) = self.reopen(map, volume).await {
                tracing::warn!(%volume, %error, "failed to reopen suspended volume");
            }
        }
        let present = map.usable_devices();
        self.metadata.update(move |state| state_updates::assign_devices(state, &present)).await?;
        for volume in self.exported(ExportState::Open) {
            self.attach_replicas(map, volume).await?;
        }
        self.newly_attached.lock().clear();
        Ok(())
    }

    /// Deletes from a returning device the segments that were reassigned to other devices of its pool.
    async fn delete_stale_segments(&self, map: &mut PlacementMap, device: Uuid) -> Result<(), EngineError> {
        let Some(lost) = self.metadata.state()?.stale_segments.get(&device).cloned() else { return Ok(()) };
        let mut is_usable = map.devices.get(&device).is_some_and(|capacity| capacity.is_usable);
        for (volume, index) in lost {
            map.remove_segment_from_device(device, SegmentId { volume, index });
            // This task also does the health probes, so it needs its own timeout to detect a hang.
            let freed = match tokio::time::timeout(FREE_TIMEOUT, self.free(device, volume, Some(index))).await
            {
                Ok(freed) => freed?,
                Err(_) => {
                    let reason = format!("device did not respond within {} s", FREE_TIMEOUT.as_secs());
                    // Stop the lanes so that the remaining deletions fail immediately.
                    self.stop_lanes(device, &reason).await?;
                    Err(reason)
                }
            };
            if let Err(error) = freed {
                tracing::warn!(%volume, %device, error, "failed to delete stale segment");
                is_usable = false;
            }
        }
        if is_usable {
            self.metadata.update(move |state| state.stale_segments.remove(&device)).await?;
        } else if let Some(capacity) = map.devices.get_mut(&device) {
            // Block new placements, which could mistake the stale data for their own.
            capacity.is_usable = false;
        }
        Ok(())
    }

    /// Reassigns the given replicas from a missing device to the rest of its pool. The device keeps its other replicas.
    pub(super) async fn rebuild_lost_replicas(
        &self,
        device: Uuid,
        lost: LostReplicas,
    ) -> Result<(), EngineError> {
        let mut map = self.placement.lock().await;
        if self.devices().contains_key(&device) {
            return Err(EngineError::DeviceInUse(device));
        }
        let present = map.usable_devices();
        let segments = self
            .metadata
            .update(move |state| state_updates::reassign_lost_replicas(state, device, &lost, &present));
        let segments = segments.await??;
        tracing::warn!(
            %device, segments = segments.len(),
            "rebuilding data of missing device within its pool, except for last in-sync replicas"
        );
        segments
            .into_iter()
            .for_each(|(volume, index)| map.remove_segment_from_device(device, SegmentId { volume, index }));
        Ok(())
    }

    /// Attaches newly available lanes to the replicas of an open standalone volume.
    async fn attach_replicas(&self, map: &mut PlacementMap, id: Uuid) -> Result<(), EngineError> {
        let state = self.metadata.state()?;
        let Some(volume) = state.volumes.get(&id) else { return Ok(()) };
        let (plans, _) = self.plan(id, volume, map);
        for (core, plan) in plans {
            let added = self.cores.run_on(core, move || async move {
                core_state::add_peers(id, plan).await.map_err(|error| error.to_string())
            });
            if let Err(error) = added.await? {
                tracing::error!(volume = %volume.name, %core, error, "failed to open replica");
            }
        }
        Ok(())
    }

    /// Persists which devices are present or missing. `new` lists the newly attached devices.
    async fn record_presence(&self, new: Vec<Device>) -> Result<(), EngineError> {
        let present: BTreeSet<Uuid> = self.devices().into_keys().collect();
        let update = self.metadata.update(move |state| {
            for device in new.iter().filter(|device| present.contains(&device.superblock.device.0)) {
                // In-memory devices can never return, so they are not recorded.
                if matches!(device.device, AnyDevice::File(_)) {
                    let superblock = &device.superblock;
                    state_updates::mark_present(state, superblock.device.0, superblock.pool, &device.path);
                }
            }
            state_updates::mark_missing(state, &present, now_s());
        });
        Ok(update.await?)
    }

    /// Returns the missing devices whose rebuild delay has expired or whose path now holds a different device.
    pub(super) fn overdue_devices(&self) -> Result<Vec<Uuid>, EngineError> {
        let Some(after) = self.rebuild_after else { return Ok(Vec::new()) };
        let paths: BTreeSet<PathBuf> = self.devices().into_values().map(|device| device.path).collect();
        let now_s = now_s();
        let is_overdue = |device: &DeviceState| match device.presence {
            Presence::Missing { since_s } => {
                // Also require enough uptime: during boot, the wall clock can jump and devices can appear late.
                let has_expired =
                    now_s.saturating_sub(since_s) >= after.as_secs() && self.started.elapsed() >= after;
                paths.contains(&device.path) || has_expired
            }
            Presence::Present | Presence::Lost | Presence::Retired => false,
        };
        let state = self.metadata.state()?;
        Ok(state.devices.iter().filter(|(_, device)| is_overdue(device)).map(|(id, _)| *id).collect())
    }

    /// Marks overdue devices as lost. Devices with cluster replicas are left to `cluster::device_drain`.
    async fn rebuild_overdue(&self, hotplug: &mut HotplugState) -> Result<(), EngineError> {
        let state = self.metadata.state()?;
        for id in self.overdue_devices()? {
            if !state_updates::cluster_replicas_on(&state, id).is_empty() {
                continue;
            }
            match self.mark_device_lost(id).await {
                Err(EngineError::DeviceRequired(blocker)) => {
                    if hotplug.blockers.get(&id) != Some(&blocker) {
                        tracing::warn!(device = %id, reason = %blocker, "cannot mark missing device as lost");
                        hotplug.blockers.insert(id, blocker);
                    }
                }
                outcome => outcome?,
            }
        }
        Ok(())
    }

    /// Returns whether `pool` has a usable device other than `device`.
    pub(super) async fn has_other_device(&self, pool: Uuid, device: Uuid) -> bool {
        let present = self.placement.lock().await.usable_devices();
        present.get(&pool).is_some_and(|others| others.iter().any(|other| *other != device))
    }

    /// Marks a missing device as permanently lost and rebuilds its data on the other devices of its pool.
    ///
    /// # Errors
    /// Fails if the device is attached, unknown or still required.
    pub async fn mark_device_lost(&self, id: Uuid) -> Result<(), EngineError> {
        self.mark_device_lost_with(id, None).await
    }

    /// Like [`Engine::mark_device_lost`], given the cluster replicas that the control plane has already declared lost.
    pub(super) async fn mark_device_lost_with(
        &self,
        id: Uuid,
        lost: Option<LostReplicas>,
    ) -> Result<(), EngineError> {
        let mut map = self.placement.lock().await;
        if self.devices().contains_key(&id) {
            return Err(EngineError::DeviceInUse(id));
        }
        let (present, open) = (map.usable_devices(), self.exported(ExportState::Open));
        let result = self.metadata.update(move |state| {
            let device = state.devices.get(&id).filter(|device| !device.presence.is_removed());
            let path = device.map(|device| device.path.clone()).ok_or(EngineError::UnknownDevice(id))?;
            Ok((path, state_updates::mark_lost(state, id, (&present, &open), lost.as_ref())?))
        });
        let (path, volumes) = result.await?.map_err(|error: EngineError| error)?;
        tracing::warn!(
            device = %id, path = %path.display(), volumes = volumes.len(),
            "marked missing device as lost; rebuilding its data within its pool"
        );
        map.remove_device(id);
        for volume in self.exported(ExportState::Open).intersection(&volumes) {
            self.attach_replicas(&mut map, *volume).await?;
        }
        Ok(())
    }
}
