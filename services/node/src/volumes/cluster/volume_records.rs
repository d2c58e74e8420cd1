//! Local copies of the control plane's volume records. A control plane restored from a backup collects them to recover
//! changes made after the backup (PROTOCOL R10, CONTROL C13).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ashlar_control::Command;
use ashlar_control::command::VolumeReport;
use ashlar_control::ids::{PoolId, ReplicaId, VolumeId};
use ashlar_control::state::{Revision, Volume, VolumeRecord};
use ashlar_control_server::ControlPlane;
use uuid::Uuid;

use super::lifecycle::{ClusterVolumeError, ClusterVolumes, volume_error};
use crate::state::{MetadataStore, State, StateError};
use crate::volumes::state_updates;

/// Approximate number of segments per report command. Each takes a few hundred bytes.
const SEGMENTS_PER_BATCH: usize = 4096;

/// Combines a revision number with the control plane's current incarnation.
pub(super) fn qualified_revision(plane: &ControlPlane, revision: u64) -> Revision {
    Revision { incarnation: plane.identity().map_or(0, |identity| identity.incarnation), revision }
}

/// Durably stores the records in `volumes` that are newer than the local ones.
pub(super) async fn save_records(
    metadata: &MetadataStore,
    revision: Revision,
    volumes: BTreeMap<VolumeId, Volume>,
) -> Result<(), StateError> {
    let current = metadata.state()?;
    let mut updated = volumes;
    updated.retain(|id, volume| is_newer(&current, revision, id.0, volume));
    if updated.is_empty() {
        return Ok(());
    }
    let change = move |state: &mut State| {
        for (id, volume) in updated {
            // Check again, since a concurrent update may have stored a newer record.
            if is_newer(state, revision, id.0, &volume) {
                state.volume_records.insert(id.0, Arc::new(VolumeRecord { as_of: revision, volume }));
            }
        }
    };
    metadata.update(change).await
}

fn is_newer(state: &State, revision: Revision, id: Uuid, volume: &Volume) -> bool {
    state.volume_records.get(&id).is_none_or(|record| record.as_of < revision && record.volume != *volume)
}

/// A snapshot of this node's volume records.
#[derive(Debug, Clone)]
pub struct VolumeRecords(Arc<State>);

impl VolumeRecords {
    /// Returns whether the local record is outdated, for a volume that is relevant to this node or still has data on
    /// it.
    pub fn needs_update(
        &self,
        revision: Revision,
        (id, volume): (VolumeId, &Volume),
        is_relevant: bool,
    ) -> bool {
        (is_relevant || self.0.cluster_replicas.contains_key(&id.0))
            && is_newer(&self.0, revision, id.0, volume)
    }
}

/// Builds a report for each locally known volume of the current cluster.
fn volume_reports(state: &State) -> Vec<VolumeReport> {
    let ids = state
        .cluster_replicas
        .keys()
        .chain(state.volume_records.keys())
        .filter(|id| !state.foreign_volumes.contains_key(*id));
    let ids: BTreeSet<Uuid> = ids.copied().collect();
    let report = |id: Uuid| {
        let replicas =
            state.cluster_replicas.get(&id).into_iter().flatten().flat_map(|segment| &segment.replicas);
        // A replica that never had a device has no data.
        let stored =
            replicas.filter(|replica| !replica.devices.is_empty()).map(|replica| ReplicaId(replica.id));
        VolumeReport {
            volume: VolumeId(id),
            epoch: state.takeovers.get(&id).map_or(0, |taken| taken.epoch),
            record: state.volume_records.get(&id).map(|record| VolumeRecord::clone(record)),
            stored_replicas: stored.collect(),
        }
    };
    ids.into_iter().map(report).collect()
}

/// Splits reports into batches that each fit in one command.
fn batches(all: Vec<VolumeReport>) -> Vec<Vec<VolumeReport>> {
    let (mut batches, mut batch, mut segments) = (Vec::new(), Vec::new(), 0);
    for report in all {
        segments += 1 + report.record.as_ref().map_or(0, |record| record.volume.segments.len());
        batch.push(report);
        if segments >= SEGMENTS_PER_BATCH {
            batches.push(std::mem::take(&mut batch));
            segments = 0;
        }
    }
    // Always add a final batch, even an empty one, because it marks the report as complete.
    batches.push(batch);
    batches
}

impl ClusterVolumes {
    /// Returns whether this node's current instance and all its pools are registered in `state`.
    pub fn is_registered(&self, state: &ashlar_control::state::State) -> bool {
        let Ok(local) = self.as_primary() else { return false };
        state.nodes.get(&local.node).is_some_and(|node| node.instance == local.instance)
            && self.engine.pools().values().all(|pool| state.pools.contains_key(&PoolId(*pool)))
    }

    /// Records that the node belongs to `cluster` and sets aside the volumes of other clusters. Must be called before
    /// any volume of `cluster` is recorded.
    ///
    /// # Errors
    /// The node metadata cannot be written.
    pub async fn set_cluster(&self, cluster: Uuid) -> Result<(), ClusterVolumeError> {
        if self.engine.metadata.state().map_err(volume_error)?.cluster == Some(cluster) {
            return Ok(());
        }
        let set_cluster = move |state: &mut State| {
            state_updates::set_cluster(state, cluster);
            state.foreign_volumes.len()
        };
        let foreign = self.engine.metadata.update(set_cluster).await.map_err(volume_error)?;
        if foreign > 0 {
            tracing::warn!(
                volumes = foreign,
                "node has replicas from another cluster; they keep using space until the node rejoins that cluster"
            );
        }
        Ok(())
    }

    /// Returns whether this node stores any cluster replicas, even if it is not currently in a cluster.
    pub fn has_replicas(&self) -> bool {
        self.engine.metadata.state().is_ok_and(|state| !state.cluster_replicas.is_empty())
    }

    /// Returns a snapshot of the local volume records.
    ///
    /// # Errors
    /// Fails if the node is shutting down.
    pub fn records(&self) -> Result<VolumeRecords, ClusterVolumeError> {
        self.engine.metadata.state().map(VolumeRecords).map_err(volume_error)
    }

    /// Durably stores volume records observed at `revision`.
    ///
    /// # Errors
    /// Fails if the node state cannot be written.
    pub async fn save_records(
        &self,
        revision: Revision,
        volumes: BTreeMap<VolumeId, Volume>,
    ) -> Result<(), ClusterVolumeError> {
        save_records(&self.engine.metadata, revision, volumes).await.map_err(volume_error)
    }

    /// Persists the last observed control plane revision.
    ///
    /// # Errors
    /// Fails if the node state cannot be written.
    pub async fn save_revision(&self, revision: Revision) -> Result<(), ClusterVolumeError> {
        self.engine
            .metadata
            .update(move |state| state.observed_revision = Some(revision))
            .await
            .map_err(volume_error)
    }

    /// Sends this node's volume records to a recovering control plane.
    ///
    /// # Errors
    /// Fails if the node is not registered yet, or without a quorum.
    pub async fn send_recovery_report(&self) -> Result<(), ClusterVolumeError> {
        let (node, cluster) =
            (self.as_primary()?.node, self.plane.identity().map(|identity| identity.cluster));
        let current = self.engine.metadata.state().map_err(volume_error)?;
        if current.cluster.is_some() && current.cluster != cluster {
            return Err(volume_error("node has just joined a different cluster"));
        }
        let mut batches = batches(volume_reports(&current)).into_iter().peekable();
        while let Some(volumes) = batches.next() {
            let command = Command::ReportVolumes { node, volumes, is_last: batches.peek().is_none() };
            let result =
                self.plane.propose(command).await.map_err(|status| volume_error(status.message()))?;
            result.map_err(volume_error)?;
        }
        tracing::info!("sent recovery report to control plane");
        Ok(())
    }
}
