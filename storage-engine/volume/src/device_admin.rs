//! Adds, retires and replaces devices at runtime. The changes persist across restarts.

use std::io::ErrorKind;
use std::path::Path;
use std::rc::Rc;

use ashlar_store::SegmentId;
use uuid::Uuid;

use crate::device_discovery::{BUSY_TIMEOUT, lock};
use crate::engine::{Device, Engine};
use crate::error::{DeviceError, EngineError};
use crate::platform::Platform;
use crate::state::{DeviceState, LostReplicas, Presence, State, StateError};

/// What to do with a device that already belongs to another of the node's pools.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnOtherPool {
    /// Leave it in that pool.
    Keep,
    /// Fail with [`DeviceError::PoolMismatch`].
    Refuse,
}

fn is_retired(state: &State, device: &Uuid) -> bool {
    state.devices.get(device).is_some_and(|device| device.presence == Presence::Retired)
}

impl<P: Platform> Engine<P> {
    /// Returns the ID of a pool, assigning one if the name is new.
    pub(crate) async fn pool_id(&self, name: &str) -> Result<Uuid, StateError> {
        let name = name.to_owned();
        let new = self.platform.new_id();
        self.metadata.update(move |state| *state.pools.entry(name).or_insert(new)).await
    }

    /// Returns the attached devices whose drives report a defect.
    pub fn failing_devices(&self) -> Vec<Uuid> {
        let is_failing = |device: &Device<P>| Some(device.drive.as_ref()?.smart?.is_failing());
        self.devices
            .borrow()
            .values()
            .filter(|device| is_failing(device) == Some(true))
            .map(Device::id)
            .collect()
    }

    /// Fails if the device at `path` belongs to a pool of this node other than `requested`.
    async fn check_pool(&self, path: &Path, requested: &str) -> Result<(), EngineError> {
        let attached = self
            .devices
            .borrow()
            .values()
            .find(|device| device.path == path)
            .map(|device| (device.id(), device.superblock.pool));
        let owned = match attached {
            Some(attached) => Some(attached),
            None => {
                let superblock = self.platform.peek_superblock(path).await;
                superblock.filter(|found| found.node == self.node).map(|found| (found.device.0, found.pool))
            }
        };
        let Some((device, pool)) = owned else { return Ok(()) };
        let pool = self.state()?.pool_name(pool);
        if pool == requested {
            return Ok(());
        }
        Err(DeviceError::PoolMismatch { device, pool, requested: requested.to_owned() }.into())
    }

    /// Adds a formatted device to a pool, creating the pool if needed, and returns the device ID. A device never
    /// changes pools until it is reformatted, even after its removal. Idempotent.
    ///
    /// # Errors
    /// Fails if the device is unusable or belongs to another node, or as `on_other_pool` specifies.
    pub async fn add_device(
        &self,
        path: &Path,
        pool: &str,
        on_other_pool: OnOtherPool,
    ) -> Result<Uuid, EngineError> {
        if on_other_pool == OnOtherPool::Refuse {
            self.check_pool(path, pool).await?;
        }
        if let Some(device) = self.devices.borrow().values().find(|device| device.path == path) {
            return Ok(device.id());
        }
        let adding = Rc::new(path.to_owned());
        self.adding.replace(Rc::downgrade(&adding));
        let pool = self.pool_id(pool).await?;
        let mut rules = self.claim_rules()?;
        let state = self.state()?;
        rules.pools.insert(pool);
        // A retired device is empty, so it can be added again without formatting.
        rules.removed.retain(|id| !is_retired(&state, id));
        let device = self.open_device(path, Some(pool), &rules, self.platform.now()).await?;
        let id = device.id();
        let pool = device.superblock.pool;
        let path = path.to_owned();
        if let Some(duplicate) = self.devices.borrow().get(&id) {
            return Err(DeviceError::DuplicateId(id, duplicate.path.clone(), path).into());
        }
        // Persist the path first: once attached, the device can receive data that must be found after a crash.
        let name = state.pool_name(pool);
        let is_configured = self.settings.pools.contains_key(&name);
        let record = move |state: &mut State| {
            if is_retired(state, &id) {
                state.devices.remove(&id);
            }
            state.added_pools.extend((!is_configured).then(|| (name.clone(), pool)));
            state.added_devices.insert(path, name);
        };
        self.metadata.update(record).await?;
        let path = device.path.clone();
        self.attach_devices(vec![device]).await?;
        if self.is_attached(id) {
            return Ok(id);
        }
        self.metadata.update(move |state| state.added_devices.remove(&path)).await?;
        let fault = self.faults.borrow().get(&id).cloned();
        Err(fault.map_or(DeviceError::Removed(id), |fault| DeviceError::Unusable(id, fault)).into())
    }

    /// Removes an empty device from its pool and waits for its lock to be released.
    ///
    /// # Errors
    /// Fails with [`EngineError::DeviceInUse`] if the device may still hold data.
    pub async fn retire_device(&self, id: Uuid) -> Result<(), EngineError> {
        let mut map = self.placement.lock().await;
        if !self.metadata.update(move |state| state.retire_device(id)).await? {
            return Err(EngineError::DeviceInUse(id));
        }
        map.remove_device(id);
        let path = self.devices.borrow_mut().remove(&id).map(|device| device.path);
        drop(map);
        self.detach_device(id, "device was removed".to_owned()).await?;
        // The kernel keeps the lock briefly after the last lane closes.
        if let Some(path) = path
            && let Err(error) = lock(&self.platform, &path, self.platform.now() + BUSY_TIMEOUT).await
            && error.kind() == ErrorKind::ResourceBusy
        {
            tracing::warn!(path = %path.display(), %error, "detached device is still locked");
        }
        tracing::info!(device = %id, "removed device from pool");
        Ok(())
    }

    /// Returns the missing devices whose rebuild delay has expired or whose path now holds a different device.
    ///
    /// # Errors
    /// Fails if the node is shutting down.
    pub fn overdue_devices(&self) -> Result<Vec<Uuid>, StateError> {
        let is_overdue = |device: &DeviceState| {
            let (Presence::Missing { since_s }, Some(delay)) = (device.presence, self.settings.rebuild_after)
            else {
                return false;
            };
            // Also require enough uptime: during boot, the wall clock can jump and devices can appear late.
            // A time in the future was taken from a wrong clock, and would otherwise delay the rebuild until then.
            let has_expired = self.platform.unix_time_s().abs_diff(since_s) >= delay.as_secs()
                && self.platform.now().since(self.started) >= delay;
            has_expired || self.devices.borrow().values().any(|attached| attached.path == device.path)
        };
        Ok(self.state()?.devices.iter().filter(|(_, device)| is_overdue(device)).map(|(id, _)| *id).collect())
    }

    /// Returns whether a device is missing, and will be rebuilt unless it returns within the rebuild delay.
    ///
    /// # Errors
    /// Fails if the node is shutting down.
    pub fn is_awaited(&self, device: Uuid) -> Result<bool, StateError> {
        let has_delay = self.settings.rebuild_after.is_some();
        Ok(has_delay && !self.is_attached(device) && !self.overdue_devices()?.contains(&device))
    }

    /// Returns whether a pool has a device that can take new shards.
    pub async fn has_usable_device(&self, pool: Uuid) -> bool {
        self.placement.lock().await.usable_devices().contains_key(&pool)
    }

    /// Reassigns the `lost` replicas of a missing device to the rest of its pool. If that leaves nothing on the device,
    /// it is marked permanently lost.
    ///
    /// # Errors
    /// Fails with [`EngineError::DeviceInUse`] if the device has returned since the replicas were declared lost.
    pub async fn rebuild_device(&self, device: Uuid, lost: LostReplicas) -> Result<(), EngineError> {
        let mut map = self.placement.lock().await;
        if self.is_attached(device) {
            return Err(EngineError::DeviceInUse(device));
        }
        let usable = map.usable_devices();
        let segments =
            self.metadata.update(move |state| state.reassign_replicas(device, &lost, &usable)).await?;
        let segments = segments.ok_or(EngineError::DeviceInUse(device))?;
        // An import must know that the device is stale before its shards are created elsewhere (PROTOCOL R22). The
        // updated state already allows that, so the lock must be held. Backup writes time out, which bounds the wait.
        self.wait_for_backup().await;
        if self.claim_rules()?.removed.contains(&device) {
            tracing::warn!(%device, "marked missing device as lost; rebuilding its data within its pool");
            map.remove_device(device);
            self.devices_changed.notify_one();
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
