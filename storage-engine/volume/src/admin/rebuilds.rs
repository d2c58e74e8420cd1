//! Gives up on missing devices, so that their replicas are rebuilt on the rest of their pool (PROTOCOL R4).

use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{Bug, DeviceId, Instant};
use ashlar_store::SegmentId;

use crate::backup::Backups;
use crate::devices::{Devices, ReadOnly};
use crate::error::EngineError;
use crate::placement::Placement;
use crate::platform::Platform;
use crate::state::{DeviceState, LostReplicas, MetadataStore, Presence, StateError};

/// Decides when a missing device is overdue, and reassigns its replicas.
pub struct Rebuilds<P: Platform> {
    platform: P,
    metadata: MetadataStore,
    devices: Rc<Devices<P>>,
    placement: Rc<Placement>,
    backups: Rc<Backups<P>>,
    rebuild_after: Option<Duration>,
    started: Instant,
}

impl<P: Platform> Rebuilds<P> {
    pub(crate) fn new(
        platform: P,
        metadata: MetadataStore,
        devices: Rc<Devices<P>>,
        placement: Rc<Placement>,
        backups: Rc<Backups<P>>,
        rebuild_after: Option<Duration>,
    ) -> Self {
        let started = platform.now();
        Self { platform, metadata, devices, placement, backups, rebuild_after, started }
    }

    /// Returns what is left of the rebuild delay, or `None` if the device is not missing or rebuilds are disabled.
    pub fn remaining_delay(&self, device: &DeviceState) -> Option<Duration> {
        let Presence::Missing { since_s } = device.presence else { return None };
        // A time in the future was taken from a wrong clock, and would otherwise delay the rebuild until then.
        let missing_for = Duration::from_secs(self.platform.unix_time_s().abs_diff(since_s));
        // Also require enough uptime: during boot, the wall clock can jump and devices can appear late.
        let uptime = self.platform.now().since(self.started);
        Some(self.rebuild_after?.saturating_sub(missing_for.min(uptime)))
    }

    /// Returns the missing devices whose rebuild delay has expired or whose path now holds a different device.
    ///
    /// # Errors
    /// Fails if the node is shutting down.
    pub fn overdue_devices(&self) -> Result<Vec<DeviceId>, StateError> {
        let is_overdue = |device: &DeviceState| {
            self.remaining_delay(device).is_some_and(|remaining| {
                remaining.is_zero() || self.devices.device_at(&device.path).is_some()
            })
        };
        let state = self.metadata.state()?;
        let overdue = state.devices.iter().filter(|(_, device)| is_overdue(device));
        Ok(overdue.map(|(id, _)| *id).collect())
    }

    /// Returns the devices that have been read-only for the rebuild delay (PROTOCOL S35).
    pub fn overdue_read_only_devices(&self) -> Vec<DeviceId> {
        let Some(delay) = self.rebuild_after else { return Vec::new() };
        let is_overdue = |cause: &ReadOnly| self.platform.now().since(cause.since) >= delay;
        let attached = self.devices.attached();
        let overdue = attached.iter().filter(|(_, device)| device.read_only.as_ref().is_some_and(is_overdue));
        overdue.map(|(id, _)| *id).collect()
    }

    /// Returns whether a device is missing, and will be rebuilt unless it returns within the rebuild delay.
    ///
    /// # Errors
    /// Fails if the node is shutting down.
    pub fn is_awaited(&self, device: DeviceId) -> Result<bool, StateError> {
        let has_delay = self.rebuild_after.is_some();
        Ok(has_delay && !self.devices.is_attached(device) && !self.overdue_devices()?.contains(&device))
    }

    /// Reassigns the `lost` replicas of a missing device to the rest of its pool. If that leaves nothing on the device,
    /// it is marked permanently lost.
    ///
    /// # Errors
    /// Fails with [`EngineError::DeviceInUse`] if the device has returned since the replicas were declared lost.
    pub async fn rebuild_device(&self, device: DeviceId, lost: LostReplicas) -> Result<(), EngineError> {
        let mut map = self.placement.lock().await;
        if self.devices.is_attached(device) {
            return Err(EngineError::DeviceInUse(device));
        }
        let usable = map.usable_devices();
        let mut interrupted = self.devices.interrupted_replicas();
        interrupted.retain(|entry| entry.device == device && lost.replicas.contains(&entry.replica));
        let segments =
            self.metadata.update(move |state| state.reassign_replicas(device, &lost, &usable)).await?;
        let segments = segments.ok_or(EngineError::DeviceInUse(device))?;
        // These replicas are rebuilt without the device, so what it has lost no longer concerns them if it returns.
        if !self.platform.bug(Bug::DistrustRebuiltReplica) {
            self.devices.release_replicas(&interrupted);
        }
        // An import must know that the device is stale before its shards are created elsewhere (PROTOCOL R22). The
        // updated state already allows that, so the lock must be held. Backup writes time out, which bounds the wait.
        self.backups.wait_for_backup().await;
        if self.metadata.state()?.devices.get(&device).is_some_and(|record| record.presence.is_removed()) {
            tracing::warn!(%device, "marked missing device as lost; rebuilding its data within its pool");
            map.remove_device(device);
            self.devices.notify_changed();
            return Ok(());
        }
        tracing::warn!(
            %device, segments = segments.len(),
            "rebuilding data of missing device within its pool, except for last in-sync replicas"
        );
        for (volume, index) in segments {
            map.remove_segment_from_device(device, SegmentId { volume, index });
        }
        Ok(())
    }
}
