//! Status of the cluster volumes for which this node is the primary.

use imbl::OrdMap;

use ashlar_control::ids::VolumeId;
use ashlar_control::state::{State, Volume};
use ashlar_replication::Layout;
use uuid::Uuid;

use super::lifecycle::{ClusterVolumeError, ClusterVolumes, volume_error};
use crate::state::ScrubState;
use crate::volumes::status::{ReplicaSpec, VolumeSpec, VolumeStatus};

impl ClusterVolumes {
    /// Returns the status of every volume assigned to this node as primary. Volumes that are not open yet are
    /// unavailable.
    ///
    /// # Errors
    /// Fails if the node is not in a cluster or a core is unreachable.
    pub async fn volumes(&self) -> Result<Vec<VolumeStatus>, ClusterVolumeError> {
        let (primary, scrubs) =
            (self.as_primary()?, self.engine.metadata.state().map_err(volume_error)?.scrubs.clone());
        let specs = self.plane.read_local(move |state: &State| {
            let local = state.volumes.iter().filter(|(_, volume)| volume.primary == Some(primary));
            local.map(|(id, volume)| volume_spec(state, *id, volume, &scrubs)).collect::<Vec<_>>()
        });
        let specs = specs.await.map_err(|status| volume_error(status.message()))?;
        let core_statuses = self.engine.core_statuses().await.map_err(volume_error)?;
        Ok(specs.into_iter().map(|volume| volume.status(&core_statuses)).collect())
    }
}

fn volume_spec(
    state: &State,
    id: VolumeId,
    volume: &Volume,
    scrubs: &OrdMap<Uuid, ScrubState>,
) -> VolumeSpec {
    let replicas = (0..).zip(&volume.segments).flat_map(|(segment, segment_state)| {
        segment_state.replicas.iter().map(move |(id, replica)| ReplicaSpec {
            segment,
            id: id.0,
            pool: state.pool_name(replica.pool),
            in_sync: replica.in_sync.is_some(),
        })
    });
    VolumeSpec {
        id: id.0,
        name: volume.name.clone(),
        bytes: volume.bytes,
        layout: Layout::new(volume.bytes, volume.segment_bytes, volume.shards).ok(),
        primary_epoch: volume.primary_epoch,
        replica_count: u64::from(volume.replica_count),
        replicas: replicas.collect(),
        scrub: scrubs.get(&id.0).copied().unwrap_or_default(),
    }
}
