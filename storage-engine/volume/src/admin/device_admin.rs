//! Adds and retires devices at runtime.

use std::io::ErrorKind;
use std::path::Path;
use std::rc::Rc;

use ashlar_io::{DeviceId, PoolId};
use futures_util::future::try_join_all;

use crate::devices::{BUSY_TIMEOUT, Devices, Discovery, Pools, lock};
use crate::error::{DeviceError, EngineError};
use crate::hotplug::Attacher;
use crate::placement::Placement;
use crate::platform::Platform;
use crate::state::{MetadataStore, Presence, State};

/// What to do with a device that already belongs to another of the node's pools.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnOtherPool {
    /// Leave it in that pool.
    Keep,
    /// Fail with [`DeviceError::PoolMismatch`].
    Refuse,
}

fn is_retired(state: &State, device: &DeviceId) -> bool {
    state.devices.get(device).is_some_and(|device| device.presence == Presence::Retired)
}

/// Changes which devices belong to the pools of this node.
pub struct DeviceAdmin<P: Platform> {
    platform: P,
    metadata: MetadataStore,
    pools: Rc<Pools>,
    devices: Rc<Devices<P>>,
    discovery: Rc<Discovery<P>>,
    placement: Rc<Placement>,
    attacher: Rc<Attacher<P>>,
}

impl<P: Platform> DeviceAdmin<P> {
    pub(crate) fn new(
        platform: P,
        metadata: MetadataStore,
        pools: Rc<Pools>,
        devices: Rc<Devices<P>>,
        discovery: Rc<Discovery<P>>,
        placement: Rc<Placement>,
        attacher: Rc<Attacher<P>>,
    ) -> Self {
        Self { platform, metadata, pools, devices, discovery, placement, attacher }
    }

    /// Detaches all devices, which ends every access to their replicas. The next poll attaches them again.
    ///
    /// # Errors
    /// Fails if the node is shutting down.
    pub async fn reopen_all(&self, reason: &str) -> Result<(), EngineError> {
        let attached = Vec::from_iter(self.devices.attached().keys().copied());
        try_join_all(attached.into_iter().map(|id| self.attacher.detach_device(id, reason.to_owned())))
            .await?;
        Ok(())
    }

    /// Fails if the device at `path` belongs to a pool of this node other than `requested`.
    async fn check_pool(&self, path: &Path, requested: &str) -> Result<(), EngineError> {
        let superblock = match self.devices.device_at(path).and_then(|id| self.devices.get(id)) {
            Some(attached) => Some(attached.superblock),
            None => self.platform.peek_superblock(path).await.ok(),
        };
        let Some(superblock) = superblock else { return Ok(()) };
        let state = self.metadata.state()?;
        let pool = state.pool_name(superblock.pool);
        if superblock.node != state.node || pool == requested {
            return Ok(());
        }
        Err(DeviceError::PoolMismatch { device: superblock.device, pool, requested: requested.to_owned() }
            .into())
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
    ) -> Result<DeviceId, EngineError> {
        if on_other_pool == OnOtherPool::Refuse {
            self.check_pool(path, pool).await?;
        }
        if let Some(id) = self.devices.device_at(path) {
            return Ok(id);
        }
        let _reservation = self.discovery.reserve(path);
        let pool = self.pools.register(pool, PoolId(self.platform.new_id())).await?;
        let mut rules = self.pools.claim_rules()?;
        let state = self.metadata.state()?;
        rules.pools.insert(pool);
        // A retired device is empty, so it can be added again without formatting.
        rules.removed.retain(|id| !is_retired(&state, id));
        let device = self.discovery.open_device(path, Some(pool), &rules, self.platform.now()).await?;
        let id = device.id();
        let pool = device.pool();
        let path = path.to_owned();
        if let Some(duplicate) = self.devices.get(id) {
            return Err(DeviceError::DuplicateId(id, duplicate.path, path).into());
        }
        // Persist the path first: once attached, the device can receive data that must be found after a crash.
        let name = state.pool_name(pool);
        let is_configured = self.pools.is_configured(&name);
        let record = move |state: &mut State| {
            if is_retired(state, &id) {
                state.devices.remove(&id);
            }
            if !is_configured {
                state.added_pools.insert(name.clone(), pool);
            }
            state.added_devices.insert(path, name);
        };
        self.metadata.update(record).await?;
        let path = device.path.clone();
        self.attacher.attach_devices(vec![device]).await?;
        if self.devices.is_attached(id) {
            return Ok(id);
        }
        self.metadata.update(move |state| state.added_devices.remove(&path)).await?;
        let fault = self.devices.fault(id);
        Err(fault.map_or(DeviceError::Removed(id), |fault| DeviceError::Unusable(id, fault)).into())
    }

    /// Removes an empty device from its pool and waits for its lock to be released.
    ///
    /// # Errors
    /// Fails with [`EngineError::DeviceInUse`] if the device may still hold data.
    pub async fn retire_device(&self, id: DeviceId) -> Result<(), EngineError> {
        let mut map = self.placement.lock().await;
        let state = self.metadata.state()?;
        // A device that is no longer read-only, or is missing, may have yet to delete what has left it.
        let keeps_old_data = map.is_read_only(id) || state.deferred_steps.contains_key(&id);
        let remove = if keeps_old_data { State::discard_device } else { State::retire_device };
        if !self.metadata.update(move |state| remove(state, id)).await? {
            return Err(EngineError::DeviceInUse(id));
        }
        map.remove_device(id);
        let path = self.devices.remove(id);
        drop(map);
        self.attacher.detach_device(id, "device was removed".to_owned()).await?;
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
}
