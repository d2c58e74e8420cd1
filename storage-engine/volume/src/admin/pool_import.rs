//! Takes over the pool of another node, and gives up a pool that another node has taken over (PROTOCOL R22). The agent
//! decides whether that is safe.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use ashlar_io::{CoreId, DeviceId, NodeId, PoolId};
use ashlar_store::SegmentId;
use ashlar_store::device::{open, restore};
use ashlar_store::format::Superblock;

use crate::backup::{DeviceBackup, read_device};
use crate::data_core::CorePlatform as _;
use crate::devices::{BUSY_TIMEOUT, Devices, Pools, lock};
use crate::error::{DeviceError, EngineError};
use crate::hotplug::Attacher;
use crate::lanes::JournalPositions;
use crate::placement::Placement;
use crate::platform::Platform;
use crate::state::{DeviceState, MetadataStore, Presence, ReplicaState, State};

/// The records of a pool, to be merged into the node state.
#[derive(Debug)]
pub struct ImportedPool {
    pub id: PoolId,
    /// The pool's name on this node.
    pub name: String,
    /// All devices of the pool, including absent ones.
    pub devices: BTreeSet<DeviceId>,
    pub replicas: BTreeMap<SegmentId, ReplicaState>,
    /// The previous owner's state, which has the pending deletions.
    pub previous: State,
}

impl ImportedPool {
    fn merge_into(self, state: &mut State, now_s: u64) {
        let Self { id: pool, name, devices, replicas, previous } = self;
        state.pools.insert(name.clone(), pool);
        state.added_pools.insert(name, pool);
        for id in &devices {
            let is_volatile = previous.devices.get(id).is_none_or(|device| device.is_volatile);
            // The previous path may name another device here.
            let path = PathBuf::new();
            let presence = Presence::Missing { since_s: now_s };
            state.devices.insert(*id, DeviceState { pool, path, is_volatile, presence });
            if let Some(stale) = previous.stale_segments.get(id) {
                state.stale_segments.insert(*id, stale.clone());
            }
            if let Some(steps) = previous.deferred_steps.get(id) {
                state.deferred_steps.insert(*id, steps.clone());
            }
            for (volume, _) in previous.deleted.iter().filter(|(_, unfreed)| unfreed.contains(id)) {
                state.deleted.entry(*volume).or_default().insert(*id);
            }
        }
        // The record of a deleted volume may be the only evidence that another replica is stale (PROTOCOL R10).
        for volume in replicas.keys().map(|segment| &segment.volume).chain(previous.deleted.keys()) {
            if let Some(record) = previous.volume_records.get(volume) {
                state.volume_records.entry(*volume).or_insert_with(|| record.clone());
            }
        }
        for (segment @ SegmentId { volume, .. }, replica) in replicas {
            state.insert_replica(segment, replica);
            if let Some(cluster) = previous.foreign_volumes.get(&volume) {
                state.foreign_volumes.insert(volume, *cluster);
            }
        }
    }
}

/// Moves the ownership of devices and their records between nodes.
pub struct PoolImports<P: Platform> {
    node: NodeId,
    platform: P,
    metadata: MetadataStore,
    pools: Rc<Pools>,
    devices: Rc<Devices<P>>,
    placement: Rc<Placement>,
    attacher: Rc<Attacher<P>>,
}

impl<P: Platform> PoolImports<P> {
    pub(crate) fn new(
        node: NodeId,
        platform: P,
        metadata: MetadataStore,
        pools: Rc<Pools>,
        devices: Rc<Devices<P>>,
        placement: Rc<Placement>,
        attacher: Rc<Attacher<P>>,
    ) -> Self {
        Self { node, platform, metadata, pools, devices, placement, attacher }
    }

    /// Reads a device without changing it.
    ///
    /// # Errors
    /// Fails if the device is in use, cannot be opened, or has no owner.
    pub async fn read_backup(&self, path: &Path) -> Result<DeviceBackup, DeviceError> {
        read_device(&self.platform, path, self.platform.now() + BUSY_TIMEOUT).await
    }

    /// Reads how far the lanes of some devices have come.
    ///
    /// # Errors
    /// Fails if a device is in use, or cannot be opened.
    pub async fn read_positions(&self, found: &[DeviceBackup]) -> Result<JournalPositions, DeviceError> {
        let mut positions = JournalPositions::default();
        for DeviceBackup { path, .. } in found {
            let device = lock(&self.platform, path, self.platform.now() + BUSY_TIMEOUT).await?;
            positions.read(&self.platform, device).await?;
        }
        Ok(positions)
    }

    /// Makes this node the owner of a device, after which no other node attaches it.
    ///
    /// # Errors
    /// Fails if the device is in use, has changed since it was read, or cannot be written.
    pub async fn take_ownership(&self, found: &DeviceBackup) -> Result<(), DeviceError> {
        let node = self.node;
        let expected = (found.device, found.node);
        if found.node == node {
            return Ok(());
        }
        let device = lock(&self.platform, &found.path, self.platform.now() + BUSY_TIMEOUT).await?;
        let written = self.platform.run_on(CoreId::FIRST, move |core| async move {
            let disk = core.platform.open_disk(&device)?;
            let superblock = open(core.world(), &disk).await?.superblock;
            if (superblock.device, superblock.node) != expected {
                return Err(DeviceError::OtherNode(superblock.device, superblock.node));
            }
            restore(core.world(), &disk, &Superblock { node, ..superblock }).await?;
            Ok(())
        });
        written.await?
    }

    /// Records a pool, unless it is already on record, and the paths of its devices. Hotplug then attaches them.
    ///
    /// # Errors
    /// Fails if the node state cannot be written.
    pub async fn record_import(
        &self,
        pool: Option<ImportedPool>,
        found: &[DeviceBackup],
    ) -> Result<(), EngineError> {
        let now_s = self.platform.unix_time_s();
        let paths = Vec::from_iter(found.iter().map(|device| (device.path.clone(), device.pool)));
        let record = move |state: &mut State| {
            if let Some(pool) = pool {
                pool.merge_into(state, now_s);
            }
            for (path, pool) in paths {
                let name = state.pool_name(pool);
                state.added_devices.insert(path, name);
            }
        };
        Ok(self.metadata.update(record).await?)
    }

    /// Forgets a pool without changing its devices. If it is configured, an empty pool takes over its name.
    ///
    /// # Errors
    /// Fails if the node state cannot be written.
    pub async fn release_pool(&self, pool: PoolId) -> Result<(), EngineError> {
        let mut map = self.placement.lock().await;
        let name = self.metadata.state()?.pool_name(pool);
        let successor = self.pools.is_configured(&name).then(|| (name, PoolId(self.platform.new_id())));
        let forget = move |state: &mut State| {
            let devices = state.forget_pool(pool);
            if let Some((name, id)) = successor {
                state.pools.insert(name, id);
            }
            devices
        };
        let devices = self.metadata.update(forget).await?;
        for id in &devices {
            map.remove_device(*id);
            self.devices.remove(*id);
        }
        drop(map);
        for id in devices {
            self.attacher.detach_device(id, "its pool was imported by another node".to_owned()).await?;
        }
        Ok(())
    }
}
