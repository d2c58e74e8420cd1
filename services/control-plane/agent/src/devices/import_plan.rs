//! Decides whether the devices of another node's pool can be imported, and with which records (PROTOCOL R22).
//!
//! The state backup on the devices is written asynchronously and may lack the last changes. The control plane therefore
//! decides which replicas the pool has, and a replica is assumed to have shards on every device that it may have used.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_control::ids::{DeviceId, NodeId, PoolId, VolumeId};
use ashlar_control::recovery::{self, ReportStatus};
use ashlar_control::state::State;
use ashlar_io::{Bug, SegmentIndex};
use ashlar_store::SegmentId;
use ashlar_volume::state::{Presence, ReplicaState, State as NodeState};
use ashlar_volume::{DeviceBackup, ImportedPool};

use crate::error::ImportError;
use crate::replicas::garbage_collection::exists;

/// The consequences of an import that the operator accepts.
#[derive(Debug, Clone, Copy, Default)]
pub struct ImportOptions {
    /// Some devices of the pool are absent. Replicas that may have data on them stay unavailable.
    pub accept_missing_devices: bool,
    /// Replicas that their volumes no longer use are freed.
    pub discard_obsolete: bool,
}

/// Returns the name that a pool has after an import.
pub(crate) fn imported_name(pool: PoolId) -> String {
    format!("imported-{:08x}", pool.0.as_fields().0)
}

/// The devices that were given for one pool, which this node does not have.
pub(crate) struct ImportRequest<'a> {
    /// A linearizable read from after the devices were read.
    pub(crate) state: &'a State,
    /// The control plane incarnation of `state`.
    pub(crate) incarnation: u64,
    pub(crate) local: NodeId,
    pub(crate) live_nodes: &'a BTreeSet<NodeId>,
    pub(crate) pool: PoolId,
    /// Not empty.
    pub(crate) found: &'a [DeviceBackup],
    pub(crate) options: ImportOptions,
    pub(crate) bug: &'a dyn Fn(Bug) -> bool,
}

impl ImportRequest<'_> {
    pub(crate) fn plan(&self) -> Result<ImportedPool, ImportError> {
        let mut previous = self.newest_backup()?.clone();
        self.check_owner()?;
        let devices = self.devices(&previous)?;
        let mut replicas = self.replicas(&previous, &devices)?;
        // A restored control plane can revive a volume, whose data must then not be freed.
        let deleted = std::mem::take(&mut previous.deleted).into_iter();
        previous.deleted = deleted.filter(|(id, _)| !self.state.volumes.contains_key(id)).collect();
        let unfreed = self.unfreed_volumes(&previous, &replicas);
        replicas.retain(|segment, _| !unfreed.contains(&segment.volume));
        previous.deleted.extend(unfreed.into_iter().map(|volume| (volume, devices.clone())));
        Ok(ImportedPool { id: self.pool, name: imported_name(self.pool), devices, replicas, previous })
    }

    /// Returns the deleted volumes that may have data in the pool. Garbage collection cannot be relied on for them,
    /// because the previous owner clears their tombstones even while the devices are missing.
    fn unfreed_volumes(
        &self,
        backup: &NodeState,
        replicas: &BTreeMap<SegmentId, ReplicaState>,
    ) -> BTreeSet<VolumeId> {
        let tombstones = self.state.tombstones.get(&self.pool).into_iter().flatten();
        // The absence of a volume proves its deletion only if this control plane has known it (PROTOCOL R10). After a
        // restore, the pool's owner has reported every volume in the backup that it had not deleted already.
        let owner = self.state.node_of(self.pool).filter(|owner| *owner == backup.node);
        let status = owner.and_then(|owner| self.state.node_reports.as_ref()?.get(&owner));
        let was_reported = status == Some(&ReportStatus::Reported)
            && recovery::unreported_nodes(self.state).is_empty()
            && !(self.bug)(Bug::ImportKeepsDeletedVolume);
        let recorded = replicas.keys().map(|segment| segment.volume).filter(|volume| {
            !backup.foreign_volumes.contains_key(volume)
                && backup
                    .volume_records
                    .get(volume)
                    .is_some_and(|record| was_reported || record.as_of.0 == self.incarnation)
        });
        let candidates = tombstones.map(|(_, tombstone)| tombstone.volume).chain(recorded);
        candidates.filter(|volume| !exists(self.state, *volume)).collect()
    }

    fn name(&self) -> String {
        self.state.pool_name(self.pool)
    }

    /// Returns whether the control plane lists a device as missing, or `None` if it does not list it.
    fn is_missing(&self, device: DeviceId) -> Option<bool> {
        Some(self.state.devices.get(&device)?.is_missing)
    }

    /// Returns the last owner's newest backup, after checking that no device is stale.
    fn newest_backup(&self) -> Result<&NodeState, ImportError> {
        let owner = self.state.node_of(self.pool);
        let backups = self.found.iter().filter_map(|device| device.state.as_ref());
        let newest = backups.max_by_key(|backup| (Some(backup.node) == owner, backup.revision));
        let newest = newest.ok_or_else(|| ImportError::NoMetadata(self.found[0].path.clone()))?;
        if newest.cluster != Some(self.state.cluster) {
            return Err(ImportError::OtherCluster(self.found[0].path.clone()));
        }
        for device in self.found {
            let known = newest.devices.get(&device.device);
            let presence = known.map(|known| known.presence);
            let is_unregistered = self.is_missing(device.device).is_none();
            let is_removed = presence.is_some_and(Presence::is_removed)
                || (is_unregistered && presence != Some(Presence::Present));
            // A device that was absent from an earlier import has no path on record.
            let has_no_path = known.is_some_and(|known| known.path.as_os_str().is_empty());
            // After an interrupted import, the superblock and the backup name different nodes.
            let is_from_owner = owner.is_none_or(|owner| {
                device.node == owner
                    || device.state.as_ref().is_some_and(|backup| backup.node == owner)
                    || (newest.node == owner && has_no_path)
            });
            if is_removed || !is_from_owner {
                return Err(ImportError::Stale(device.path.clone()));
            }
        }
        Ok(newest)
    }

    fn check_owner(&self) -> Result<(), ImportError> {
        let state = self.state;
        let owner = self.state.node_of(self.pool);
        let awaits_report = owner.is_some_and(|owner| recovery::awaits_report(state, owner))
            || recovery::awaits_report(state, self.local);
        let awaits_adoption =
            state.adoptions.values().any(|adoption| adoption.newest.volume.pools().contains(&self.pool));
        if awaits_report || awaits_adoption {
            return Err(ImportError::Recovering(self.name()));
        }
        let is_live = owner.is_some_and(|owner| owner != self.local && self.live_nodes.contains(&owner));
        if is_live && state.devices.values().any(|device| device.pool == self.pool && !device.is_missing) {
            return Err(ImportError::InUse(self.name()));
        }
        Ok(())
    }

    /// Returns all devices of the pool, including absent ones.
    fn devices(&self, backup: &NodeState) -> Result<BTreeSet<DeviceId>, ImportError> {
        let given: BTreeSet<DeviceId> = self.found.iter().map(|device| device.device).collect();
        let registered = self.state.devices.iter().filter(|(_, device)| device.pool == self.pool);
        let mut all: BTreeSet<DeviceId> = registered.map(|(id, _)| *id).chain(given.clone()).collect();
        for (id, device) in backup.devices.iter().filter(|(_, device)| device.pool == self.pool) {
            if device.presence == Presence::Present {
                all.insert(*id);
            } else if device.presence == Presence::Lost {
                all.remove(id);
            }
        }
        // A device that failed earlier does not know that its shards were rebuilt on the absent ones.
        let has_recent_backup = self
            .found
            .iter()
            .any(|device| device.state.is_some() && self.is_missing(device.device) != Some(true));
        if all != given && !(self.options.accept_missing_devices && has_recent_backup) {
            return Err(ImportError::Incomplete(self.name(), &all - &given));
        }
        Ok(if (self.bug)(Bug::ImportIgnoresAbsentDevices) { given } else { all })
    }

    fn replicas(
        &self,
        backup: &NodeState,
        devices: &BTreeSet<DeviceId>,
    ) -> Result<BTreeMap<SegmentId, ReplicaState>, ImportError> {
        let pool = self.pool;
        let mut obsolete = BTreeSet::new();
        let is_still_missing = |id: &DeviceId| {
            self.is_missing(*id) == Some(true)
                && backup.devices.get(id).is_some_and(|device| device.presence != Presence::Present)
                && self.found.iter().all(|given| given.device != *id)
        };
        let stored = backup.all_replicas().filter(|(_, replica)| replica.pool == pool);
        let mut replicas = BTreeMap::from_iter(stored.map(|(segment, replica)| {
            let possible = devices.iter().filter(|id| replica.devices.contains(id) || !is_still_missing(id));
            (segment, ReplicaState { devices: possible.copied().collect(), ..*replica })
        }));
        for (volume, record) in &self.state.volumes {
            for (index, segment) in (0..).map(SegmentIndex).zip(&record.segments) {
                let key = SegmentId { volume: *volume, index };
                let assigned = segment.replicas.iter().find(|(_, replica)| replica.pool == self.pool);
                let stored = replicas.get(&key).map(|stored| stored.id);
                if stored == assigned.map(|(id, _)| *id) || (self.bug)(Bug::ImportTrustsBackup) {
                    continue;
                }
                // Shards do not name their replica. If the assigned one has ever been complete, they belong to it,
                // and freeing its predecessor again would erase them.
                if let Some((id, new)) = assigned
                    && (stored.is_none() || new.in_sync.is_some() || !new.is_blank)
                {
                    let parent = segment.parent();
                    replicas.insert(key, ReplicaState { id: *id, pool, devices: devices.clone(), parent });
                } else {
                    obsolete.insert(record.display_name(*volume));
                }
            }
        }
        if obsolete.is_empty() || self.options.discard_obsolete {
            Ok(replicas)
        } else {
            Err(ImportError::Obsolete(self.name(), obsolete))
        }
    }
}
