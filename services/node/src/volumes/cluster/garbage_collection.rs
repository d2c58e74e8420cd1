//! Garbage collection of deleted volumes and of replicas that have moved elsewhere (PROTOCOL R10, CONTROL C11).

use std::collections::{BTreeMap, BTreeSet};

use ashlar_control::Command;
use ashlar_control::ids::{NodeId, PoolId, ReplicaId, VolumeId};
use ashlar_control::state::State;
use ashlar_store::SegmentId;
use imbl::OrdMap;
use uuid::Uuid;

use super::lifecycle::{ClusterVolumeError, ClusterVolumes, volume_error};
use super::per_core;
use crate::state::{ReplicaState, SegmentState, State as Records};
use crate::volumes::state_updates;

/// Replicas that the control plane has marked for deletion, by pool.
type ObsoleteReplicas = BTreeMap<PoolId, BTreeSet<ReplicaId>>;

/// An obsolete replica of a volume that still exists.
struct ReplacedReplica {
    segment: SegmentId,
    replica: ReplicaState,
}

fn obsolete_in_pools(state: &State, pools: &BTreeSet<Uuid>) -> ObsoleteReplicas {
    let in_pools = state.tombstones.iter().filter(|(pool, _)| pools.contains(&pool.0));
    in_pools.map(|(pool, obsolete)| (*pool, obsolete.keys().copied().collect())).collect()
}

fn is_obsolete(obsolete: &ObsoleteReplicas, replica: Uuid) -> bool {
    obsolete.values().any(|obsolete| obsolete.contains(&ReplicaId(replica)))
}

/// Returns local replicas that their volume no longer lists. They may never have been marked for deletion, if the node
/// was removed and then rejoined. A volume's replica list is authoritative except during control plane recovery
/// (PROTOCOL R10).
fn find_orphans(state: &State, node: NodeId, stored: &OrdMap<Uuid, Vec<SegmentState>>) -> BTreeSet<Uuid> {
    let mut orphans = BTreeSet::new();
    for (id, segments) in stored {
        let Some(volume) = state.volumes.get(&VolumeId(*id)) else { continue };
        if state.may_be_stale(VolumeId(*id), node) {
            continue;
        }
        for (assigned, segment) in volume.segments.iter().zip(segments) {
            let replicas = segment.replicas.iter().map(|replica| replica.id);
            orphans.extend(replicas.filter(|id| !assigned.replicas.contains_key(&ReplicaId(*id))));
        }
    }
    orphans
}

/// Returns the volumes that have metadata on this node (configuration, fencing or scrub records) but no replica.
fn metadata_only(records: &Records) -> BTreeSet<Uuid> {
    let all = records.volume_records.keys().chain(records.takeovers.keys()).chain(records.scrubs.keys());
    let has_no_data =
        |id: &Uuid| !records.cluster_replicas.contains_key(id) && !records.foreign_volumes.contains_key(id);
    all.copied().filter(has_no_data).collect()
}

/// Filters `volumes` to the deleted ones. Returns none while control plane recovery is waiting for this node.
fn deleted(state: &State, node: NodeId, mut volumes: BTreeSet<Uuid>) -> BTreeSet<Uuid> {
    let is_known = |id| state.volumes.contains_key(&id) || state.adoptions.contains_key(&id);
    volumes.retain(|id| !state.awaits_report(node) && !is_known(VolumeId(*id)));
    volumes
}

fn defer(obsolete: &mut ObsoleteReplicas, replica: Uuid) {
    obsolete.values_mut().for_each(|obsolete| {
        obsolete.remove(&ReplicaId(replica));
    });
}

/// Returns the replicas of a volume that match `is_obsolete`.
fn replaced(
    volume: Uuid,
    segments: &[SegmentState],
    is_obsolete: impl Fn(Uuid) -> bool,
) -> Vec<ReplacedReplica> {
    let mut all = Vec::new();
    for (index, segment) in (0..).zip(segments) {
        let matching = segment.replicas.iter().filter(|replica| is_obsolete(replica.id));
        let segment = SegmentId { volume, index };
        all.extend(matching.map(|replica| ReplacedReplica { segment, replica: replica.clone() }));
    }
    all
}

impl ClusterVolumes {
    /// Frees obsolete replicas and reports them as freed to the control plane. Defers deleted volumes that are still
    /// `in_use`, and volumes that `primary_epochs` shows open in an outdated epoch.
    ///
    /// # Errors
    /// Fails if the metadata store or a core fails, or without a quorum.
    pub async fn free_obsolete(
        &self,
        in_use: impl Fn() -> BTreeSet<VolumeId>,
        primary_epochs: impl Fn() -> BTreeMap<VolumeId, u32>,
    ) -> Result<(), ClusterVolumeError> {
        let pools: BTreeSet<Uuid> = self.engine.pools().values().copied().collect();
        let local = pools.clone();
        let node = self.as_primary()?.node;
        let all = self.engine.metadata.state().map_err(volume_error)?.cluster_replicas.clone();
        let snapshot = all.clone();
        let has_garbage = self.plane.read_local(move |state: &State| {
            !state.awaits_report(node)
                && (!obsolete_in_pools(state, &local).is_empty()
                    || !find_orphans(state, node, &all).is_empty())
        });
        if !has_garbage.await.map_err(|status| volume_error(status.message()))? {
            return Ok(());
        }
        // Use a linearizable read: absence from the possibly stale local state proves nothing.
        let read = self.plane.read(move |state: &State| {
            let epochs = state.volumes.iter().map(|(id, volume)| (id.0, Some(volume.primary_epoch)));
            let existing = state.adoptions.keys().map(|id| (id.0, None)).chain(epochs);
            let existing = existing.collect::<BTreeMap<_, _>>();
            (obsolete_in_pools(state, &pools), existing, find_orphans(state, node, &snapshot))
        });
        let (mut obsolete, existing, orphans) =
            read.await.map_err(|status| volume_error(status.message()))?;
        // Wait for `open_replicas` calls that saw the older state. Later calls see the deletion.
        drop(self.open_barrier.write().await);
        let stored = self.engine.metadata.state().map_err(volume_error)?.cluster_replicas.clone();
        let (in_use, primary_epochs) = (in_use(), primary_epochs());
        for (id, segments) in stored {
            let mut replicas = segments.iter().flat_map(|segment| &segment.replicas);
            if let Some(epoch) = existing.get(&id) {
                // A primary that has not learned of its demotion may still read its local replica (PROTOCOL R10).
                let is_stale_primary =
                    primary_epochs.get(&VolumeId(id)).is_some_and(|open_epoch| Some(*open_epoch) != *epoch);
                let is_garbage = |replica| is_obsolete(&obsolete, replica) || orphans.contains(&replica);
                for entry in replaced(id, &segments, is_garbage) {
                    if is_stale_primary || !self.free_replaced(&entry).await? {
                        // Report the replica only after it has really been freed.
                        defer(&mut obsolete, entry.replica.id);
                    }
                }
            } else if in_use.contains(&VolumeId(id)) {
                replicas.for_each(|replica| defer(&mut obsolete, replica.id));
            } else if replicas.any(|replica| is_obsolete(&obsolete, replica.id)) {
                self.purge_volumes([id].into()).await?;
                tracing::info!(%id, "released local replicas of deleted volume");
            }
        }
        self.engine.free_deleted().await.map_err(volume_error)?;
        for (pool, replicas) in obsolete.into_iter().filter(|(_, replicas)| !replicas.is_empty()) {
            let freed = self.plane.propose(Command::ClearTombstones { pool, replicas }).await;
            freed.map_err(|status| volume_error(status.message()))?.map_err(volume_error)?;
        }
        Ok(())
    }

    /// Purges the metadata of deleted volumes that have no local replicas and are not `in_use`. A control plane
    /// restored later would otherwise try to recover them.
    ///
    /// # Errors
    /// Fails if the metadata store or a core fails, or without a quorum.
    pub async fn purge_deleted(
        &self,
        in_use: impl Fn() -> BTreeSet<VolumeId>,
    ) -> Result<(), ClusterVolumeError> {
        let incarnation = || self.plane.identity().map(|identity| identity.incarnation);
        let (node, Some(initial_incarnation)) = (self.as_primary()?.node, incarnation()) else {
            return Ok(());
        };
        let metadata_only = metadata_only(&*self.engine.metadata.state().map_err(volume_error)?);
        let candidates = self.plane.read_local(move |state| deleted(state, node, metadata_only)).await;
        let candidates = candidates.map_err(|status| volume_error(status.message()))?;
        if candidates.is_empty() {
            return Ok(());
        }
        // Confirm with a linearizable read and wait for concurrent opens, as in `free_obsolete`.
        let deleted = self.plane.read(move |state| deleted(state, node, candidates)).await;
        let deleted = deleted.map_err(|status| volume_error(status.message()))?;
        drop(self.open_barrier.write().await);
        // A control plane restored in the meantime may lack volumes that were never deleted.
        if incarnation() != Some(initial_incarnation) {
            return Ok(());
        }
        let mut purgeable = self::metadata_only(&*self.engine.metadata.state().map_err(volume_error)?);
        let in_use = in_use();
        purgeable.retain(|id| deleted.contains(id) && !in_use.contains(&VolumeId(*id)));
        self.purge_volumes(purgeable).await
    }

    /// Closes deleted volumes and replaces their metadata with tombstones. Space is freed later.
    async fn purge_volumes(&self, volumes: BTreeSet<Uuid>) -> Result<(), ClusterVolumeError> {
        for core in self.engine.cores.ids() {
            let volumes = volumes.clone();
            let removed =
                self.engine.cores.run_on(core, move || async move { per_core::remove_volumes(&volumes) });
            removed.await.map_err(volume_error)?;
        }
        let purge = move |state: &mut Records| {
            volumes.into_iter().for_each(|id| state_updates::delete_cluster_volume(state, id))
        };
        self.engine.metadata.update(purge).await.map_err(volume_error)
    }

    /// Frees one obsolete replica. Returns false if a device is missing or fails, in which case the next pass retries.
    async fn free_replaced(&self, entry: &ReplacedReplica) -> Result<bool, ClusterVolumeError> {
        // The lock prevents a new replica of this segment from being opened meanwhile.
        let mut map = self.engine.placement.lock().await;
        let ReplacedReplica { segment, replica } = entry;
        let (volume, id) = (segment.volume, replica.id);
        for core in self.engine.cores.ids() {
            let released =
                self.engine.cores.run_on(core, move || async move { per_core::close_replica(volume, id) });
            released.await.map_err(volume_error)?;
        }
        let present = map.usable_devices();
        let is_present =
            |device| present.get(&replica.pool).is_some_and(|existing| existing.contains(device));
        if !replica.devices.iter().all(is_present) {
            return Ok(false);
        }
        for device in &replica.devices {
            let freed = self.engine.free(*device, volume, Some(segment.index)).await.map_err(volume_error)?;
            if let Err(error) = freed {
                tracing::warn!(%volume, %device, error, "failed to free obsolete replica");
                return Ok(false);
            }
        }
        map.remove_replica(*segment, replica.pool);
        self.engine
            .metadata
            .update(move |state| state_updates::remove_cluster_replica(state, volume, id))
            .await
            .map_err(volume_error)?;
        tracing::info!(volume = %volume, replica = %id, "freed obsolete replica");
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{InSync, TakeoverState};

    #[test]
    fn volume_with_local_replicas_is_not_metadata_only() {
        let [stored, taken] = [1, 2].map(Uuid::from_u128);
        let mut records = Records::new(Uuid::nil());
        for id in [stored, taken] {
            records.takeovers.insert(id, TakeoverState { epoch: 1, node: Uuid::nil() });
        }
        records.cluster_replicas.insert(stored, Vec::new());
        assert_eq!(metadata_only(&records), [taken].into());
    }

    #[test]
    fn only_obsolete_replicas_are_selected() {
        let replica = |id: u128, pool: u128| ReplicaState {
            id: Uuid::from_u128(id),
            pool: Uuid::from_u128(pool),
            devices: BTreeSet::new(),
            in_sync: InSync::Yes,
        };
        let segment = |replicas| SegmentState { membership_epoch: 0, replicas };
        let segments =
            [segment(vec![replica(1, 1), replica(2, 2)]), segment(vec![replica(3, 1), replica(4, 1)])];
        let obsolete = ObsoleteReplicas::from([(
            PoolId(Uuid::from_u128(1)),
            [1, 3].map(|id| ReplicaId(Uuid::from_u128(id))).into(),
        )]);
        let found = replaced(Uuid::nil(), &segments, |replica| is_obsolete(&obsolete, replica));
        let found: Vec<_> =
            found.iter().map(|entry| (entry.segment.index, entry.replica.id.as_u128())).collect();
        assert_eq!(found, [(0, 1), (1, 3)]);
    }
}
