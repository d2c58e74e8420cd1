//! Drains and rebuilds local devices that hold cluster replicas.
//!
//! A missing device's data is rebuilt within its pool if possible. Otherwise the control plane places the replicas
//! elsewhere (PROTOCOL R4).

use std::collections::BTreeSet;

use ashlar_control::Command;
use ashlar_control::apply::Rejection;
use ashlar_control::command::ITEMS_MAX;
use ashlar_control::ids::{self, DeviceId, PoolId, ReplicaId, VolumeId};
use ashlar_control::state::State;
use tonic::Status;
use uuid::Uuid;

use super::lifecycle::ClusterVolumes;
use crate::volumes::engine::EngineError;
use crate::volumes::state_updates::{self, LostReplicas, RemovalBlocker};

/// A replica, identified by control plane IDs.
type SegmentReplica = (ids::SegmentId, ReplicaId);

/// Returns all cluster replicas recorded on a device, including obsolete ones.
fn stored_on(state: &crate::state::State, device: Uuid) -> Vec<SegmentReplica> {
    let stored = state_updates::cluster_replicas_on(state, device).into_iter();
    stored
        .map(|(segment, replica)| {
            (ids::SegmentId { volume: VolumeId(segment.volume), index: segment.index }, ReplicaId(replica))
        })
        .collect()
}

fn cluster_error(status: Status) -> EngineError {
    EngineError::Cluster(Box::new(status))
}

/// Checks that none of a missing device's replicas is in sync and that the rest of its pool has capacity for them.
fn check_rebuildable(
    state: &State,
    device: DeviceId,
    pool: PoolId,
    stored: &[SegmentReplica],
) -> Result<(), RemovalBlocker> {
    for (segment, replica) in stored {
        if state.replica(*segment, *replica).is_some_and(|replica| replica.in_sync.is_some()) {
            let volume = state.volumes.get(&segment.volume).map(|volume| volume.name.clone());
            return Err(RemovalBlocker::LastReplica { volume: volume.unwrap_or_default() });
        }
    }
    match state.devices.get(&device) {
        Some(record) if record.is_missing && state.undersized_pools().contains(&pool) => {
            Err(RemovalBlocker::NoCapacity)
        }
        Some(record) if record.is_missing => Ok(()),
        // The pool's remaining capacity is unknown until the device is reported missing.
        _ => Err(RemovalBlocker::NotReported),
    }
}

/// Returns a missing device's out-of-sync replicas, or none if the rest of its pool lacks capacity.
fn rebuildable_replicas(
    state: &State,
    device: DeviceId,
    pool: PoolId,
    mut stored: Vec<SegmentReplica>,
) -> Vec<SegmentReplica> {
    stored.retain(|(segment, replica)| {
        state.replica(*segment, *replica).is_some_and(|replica| replica.in_sync.is_none())
    });
    match check_rebuildable(state, device, pool, &stored) {
        Ok(()) => stored,
        Err(_) => Vec::new(),
    }
}

impl ClusterVolumes {
    /// Returns the replicas on a device that still exist in the control plane.
    async fn assigned_on(&self, device: Uuid) -> Result<Vec<SegmentReplica>, EngineError> {
        let stored = stored_on(&*self.engine.metadata.state()?, device);
        let is_assigned =
            |state: &State, replica: &SegmentReplica| state.replica(replica.0, replica.1).is_some();
        let assigned = self.plane.read(move |state| {
            stored.into_iter().filter(|replica| is_assigned(state, replica)).collect::<Vec<_>>()
        });
        assigned.await.map_err(cluster_error)
    }

    async fn replicas_on(&self, device: Uuid) -> Result<BTreeSet<ReplicaId>, EngineError> {
        Ok(self.assigned_on(device).await?.into_iter().map(|(_, replica)| replica).collect())
    }

    /// Marks overdue devices as lost where their pool can take their data. Otherwise the control plane rebuilds it
    /// elsewhere, and the old data is freed if the device returns.
    async fn rebuild_overdue(&self) -> Result<(), EngineError> {
        let state = self.engine.metadata.state()?;
        for device in self.engine.overdue_devices()? {
            let pool = state.devices.get(&device).map(|device| device.pool).unwrap_or_default();
            if state_updates::cluster_replicas_on(&state, device).is_empty()
                || !self.engine.has_other_device(pool, device).await
            {
                continue;
            }
            match self.mark_device_lost(device).await {
                // The device may return with the last in-sync replica, so drain it instead.
                Err(EngineError::DeviceRequired(RemovalBlocker::LastReplica { .. })) => {
                    self.start_drain(device).await?
                }
                Err(EngineError::DeviceRequired(reason)) => {
                    tracing::debug!(%device, %reason, "cannot mark missing device as lost")
                }
                outcome => outcome?,
            }
        }
        Ok(())
    }

    /// Starts draining a device, unless it is already draining.
    async fn start_drain(&self, device: Uuid) -> Result<(), EngineError> {
        let id = DeviceId(device);
        let record = self
            .plane
            .read_local(move |state| state.devices.get(&id).map(|device| device.draining.is_some()));
        if record.await.map_err(cluster_error)? != Some(false) {
            return Ok(());
        }
        let replicas = self.replicas_on(device).await?;
        if let Err(reason) = self.plane.drain_device(id, replicas).await {
            tracing::debug!(%device, %reason, "failed to start draining missing device");
        }
        Ok(())
    }

    /// Tells the control plane that these replicas have lost their data.
    async fn mark_replicas_lost(&self, replicas: &[SegmentReplica]) -> Result<(), EngineError> {
        for replicas in replicas.chunks(ITEMS_MAX) {
            let lost = self.plane.propose(Command::InvalidateReplicas { replicas: replicas.to_vec() }).await;
            // A rejection means that a replica rejoined its in-sync set after the check.
            lost.map_err(cluster_error)?.map_err(|_: Rejection| RemovalBlocker::NotReported)?;
        }
        Ok(())
    }

    /// Marks a missing device as lost and rebuilds its data within its pool. If it holds a last in-sync replica,
    /// rebuilds only the other replicas and returns an error.
    async fn mark_device_lost(&self, device: Uuid) -> Result<(), EngineError> {
        let state = self.engine.metadata.state()?;
        let record = state.devices.get(&device).ok_or(EngineError::UnknownDevice(device))?;
        let stored = stored_on(&state, device);
        if stored.is_empty() {
            return self.engine.mark_device_lost(device).await;
        }
        let assigned = self.assigned_on(device).await?;
        if !assigned.is_empty() {
            if !self.engine.has_other_device(record.pool, device).await {
                return Err(RemovalBlocker::NoOtherDevice.into());
            }
            let (pool, candidates) = (PoolId(record.pool), assigned.clone());
            let checked = self.plane.read(move |state| {
                let checked = check_rebuildable(state, DeviceId(device), pool, &candidates);
                let rebuildable = match &checked {
                    Err(RemovalBlocker::LastReplica { .. }) => {
                        rebuildable_replicas(state, DeviceId(device), pool, candidates)
                    }
                    _ => Vec::new(),
                };
                (checked, rebuildable)
            });
            let (checked, rebuildable) = checked.await.map_err(cluster_error)?;
            if !rebuildable.is_empty() && !state_updates::has_standalone_volumes(&state, device) {
                self.mark_replicas_lost(&rebuildable).await?;
                let replicas = rebuildable.into_iter().map(|(_, replica)| replica.0).collect();
                self.engine
                    .rebuild_lost_replicas(device, LostReplicas { presence: record.presence, replicas })
                    .await?;
            }
            checked?;
        }
        self.mark_replicas_lost(&assigned).await?;
        let replicas = stored.iter().map(|(_, replica)| replica.0).collect();
        self.engine
            .mark_device_lost_with(device, Some(LostReplicas { presence: record.presence, replicas }))
            .await
    }

    /// Removes a device from its pool. If its replicas must move first, starts the drain and returns without waiting.
    ///
    /// # Errors
    /// Fails if the device is unknown or holds standalone volumes, if capacity is insufficient, or without a quorum.
    pub async fn remove_device(&self, device: Uuid) -> Result<(), EngineError> {
        let state = self.engine.metadata.state()?;
        if !self.engine.is_attached(device).await {
            match self.mark_device_lost(device).await {
                // The pool cannot take the data, so drain to other pools.
                Err(EngineError::DeviceRequired(
                    RemovalBlocker::NoOtherDevice | RemovalBlocker::NoCapacity,
                )) => {}
                outcome => return outcome,
            }
        } else if state_updates::has_standalone_volumes(&state, device)
            || state_updates::cluster_replicas_on(&state, device).is_empty()
        {
            return self.engine.remove_device(device).await;
        }
        let replicas = self.replicas_on(device).await?;
        self.plane.drain_device(DeviceId(device), replicas).await.map_err(cluster_error)
    }

    /// Cancels a device's pending removal, if any.
    ///
    /// # Errors
    /// Fails without a quorum.
    pub async fn cancel_drain(&self, device: Uuid) -> Result<(), EngineError> {
        if self.plane.identity().is_none() {
            return Ok(());
        }
        let device = DeviceId(device);
        let is_draining = self
            .plane
            .read(move |state| state.devices.get(&device).is_some_and(|device| device.draining.is_some()));
        match is_draining.await.map_err(cluster_error)? {
            true => self.plane.set_device_drain(device, None).await.map_err(cluster_error),
            false => Ok(()),
        }
    }

    /// Advances the drain of every draining local device.
    async fn advance_drains(&self) -> Result<(), EngineError> {
        let pools: BTreeSet<Uuid> = self.engine.pools().values().copied().collect();
        let draining = self.plane.read_local(move |state| {
            let local = state.devices.iter().filter(|(_, device)| pools.contains(&device.pool.0));
            local.filter_map(|(id, device)| Some((id.0, device.draining.clone()?))).collect::<Vec<_>>()
        });
        for (device, reported) in draining.await.map_err(cluster_error)? {
            // One device's failure must not block the others.
            if let Err(reason) = self.advance_drain(device, reported).await {
                tracing::debug!(%device, %reason, "failed to advance device drain");
            }
        }
        Ok(())
    }

    /// Removes a draining device once it is empty. `reported` lists the replicas that the control plane knows to be on
    /// it.
    async fn advance_drain(&self, device: Uuid, reported: BTreeSet<ReplicaId>) -> Result<(), EngineError> {
        let remaining = self.replicas_on(device).await?;
        if !remaining.is_subset(&reported) {
            // Report replicas that were placed before this node learned of the drain.
            return self
                .plane
                .set_device_drain(DeviceId(device), Some(remaining))
                .await
                .map_err(cluster_error);
        }
        match remaining.is_empty() {
            // Retiring has no effect until the old replicas have been freed.
            true if self.engine.is_attached(device).await => {
                self.engine.retire_device(device).await.map(drop)
            }
            true => self.mark_device_lost(device).await,
            false => Ok(()),
        }
    }

    /// Rebuilds overdue missing devices and advances device drains.
    ///
    /// # Errors
    /// Fails if the metadata store or a core fails, or without a quorum.
    pub async fn reconcile_devices(&self) -> Result<(), EngineError> {
        self.rebuild_overdue().await?;
        self.advance_drains().await
    }
}
