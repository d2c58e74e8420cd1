//! Adds and removes devices at runtime. The changes persist across restarts.

use std::path::Path;
use std::time::Instant;

use uuid::Uuid;

use super::device_discovery::{self, DeviceError, PoolDevices};
use super::engine::{Engine, EngineError};
use super::state_updates;
use crate::config::{DeviceSource, Name};
use crate::state::{Presence, State};

/// Returns the configured device locations plus those added through the API.
pub(super) fn device_sources(configured: &PoolDevices, state: &State) -> PoolDevices {
    let mut sources = configured.clone();
    for (path, pool) in &state.added_devices {
        let source = DeviceSource::Path(path.clone());
        // Ignore devices whose pool is no longer configured.
        let pool_sources =
            sources.iter_mut().find(|(name, _)| name.as_str() == pool).map(|(_, sources)| sources);
        if let Some(pool_sources) = pool_sources.filter(|sources| !sources.contains(&source)) {
            pool_sources.push(source);
        }
    }
    sources
}

impl Engine {
    /// Returns all current device locations.
    pub(super) fn device_sources(&self) -> Result<PoolDevices, EngineError> {
        Ok(device_sources(&self.configured_devices, &*self.metadata.state()?))
    }

    /// Adds a formatted device to a pool and returns its ID. Idempotent.
    ///
    /// # Errors
    /// Fails if the pool does not exist or the device is unusable.
    pub async fn add_device(&self, path: &Path, pool: &str) -> Result<Uuid, EngineError> {
        let name = self.pools().keys().find(|name| name.as_str() == pool).cloned();
        let name = name.ok_or_else(|| EngineError::UnknownPool(pool.to_owned()))?;
        let used = self.devices();
        if let Some((id, _)) = used.iter().find(|(_, device)| device.path == path) {
            return Ok(*id);
        }
        let names: Vec<Name> = self.pools().keys().cloned().collect();
        let context = self.metadata.update(move |state| {
            let mut context = state_updates::discovery_context(state, names);
            // A retired device is empty, so it can be added again without formatting.
            let is_retired =
                |id: &Uuid| state.devices.get(id).is_some_and(|device| device.presence == Presence::Retired);
            context.removed.retain(|id| !is_retired(id));
            context
        });
        let context = context.await?;
        let device =
            device_discovery::open_path(&self.cores, path, Some(&name), &context, Instant::now()).await?;
        let id = device.superblock.device;
        if let Some(duplicate) = used.get(&id.0) {
            let (first, second) = (duplicate.path.clone(), path.to_owned());
            return Err(DeviceError::DuplicateId { device: id, first, second }.into());
        }
        if device.is_volatile() && !self.volatile {
            return Err(DeviceError::Volatile { device: id }.into());
        }
        self.attach_devices(vec![device]).await?;
        if !self.devices().contains_key(&id.0) {
            let reason = self.faults().remove(&id.0).unwrap_or_else(|| "failed to open lanes".to_owned());
            return Err(DeviceError::Unusable { device: id, reason }.into());
        }
        let device_path = path.to_owned();
        self.metadata.update(move |state| state.added_devices.insert(device_path, name.to_string())).await?;
        self.notify_new_devices();
        Ok(id.0)
    }

    /// Removes an empty device from its pool and waits for its lock to be released. Returns false if the device may
    /// still hold data.
    ///
    /// # Errors
    /// Fails if the state cannot be written or a core is unreachable.
    pub(super) async fn retire_device(&self, id: Uuid) -> Result<bool, EngineError> {
        let mut map = self.placement.lock().await;
        if !self.metadata.update(move |state| state_updates::retire(state, id)).await? {
            return Ok(false);
        }
        // Prevent new placements on the device.
        map.remove_device(id);
        drop(map);
        let device_path = self.devices().remove(&id).map(|device| device.path);
        self.detach_device(id, "device was removed".to_owned()).await?;
        if let Some(device_path) = device_path {
            device_discovery::wait_until_released(&device_path).await;
        }
        tracing::info!(device = %id, "removed device from pool");
        Ok(true)
    }

    /// Returns whether a device is attached, after waiting for any detach in progress.
    pub(super) async fn is_attached(&self, id: Uuid) -> bool {
        let _map = self.placement.lock().await;
        self.devices().contains_key(&id)
    }

    /// Removes a device: retires it if it is attached and empty, or marks it lost if it is missing.
    ///
    /// # Errors
    /// Fails if the device is unknown, in use or still required.
    pub async fn remove_device(&self, id: Uuid) -> Result<(), EngineError> {
        if self.is_attached(id).await {
            return if self.retire_device(id).await? { Ok(()) } else { Err(EngineError::DeviceInUse(id)) };
        }
        self.mark_device_lost(id).await
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;

    #[test]
    fn added_devices_are_merged_with_configured_devices() {
        let name = |name| Name::parse(name).expect("parse name");
        let source = |path: &str| DeviceSource::Path(PathBuf::from(path));
        let configured = PoolDevices::from([(name("fast"), vec![source("/a")])]);
        let mut state = State::new(Uuid::nil());
        for (path, pool) in [("/a", "fast"), ("/b", "fast"), ("/c", "gone")] {
            state.added_devices.insert(PathBuf::from(path), pool.to_owned());
        }
        let all = PoolDevices::from([(name("fast"), vec![source("/a"), source("/b")])]);
        assert_eq!(device_sources(&configured, &state), all);
    }
}
