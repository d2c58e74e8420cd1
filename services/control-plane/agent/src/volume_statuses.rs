//! The status of the volumes whose primary is this node.

use std::rc::Rc;
use std::time::Duration;

use ashlar_control::ids::VolumeId;
use ashlar_control::state::BLOCK_BYTES;
use ashlar_control::volumes::Volume;
use ashlar_io::SegmentIndex;
use ashlar_volume::status::{DesiredReplica, DesiredVolume, VolumeStatus};

use crate::conversions::layout;
use crate::environment::{ControlError, Environment};
use crate::error::AgentError;
use crate::node::local_node::LocalNode;
use crate::state::dispatched::DispatchedState;

/// How long a status request waits for the local member before it uses the last dispatched state.
const STATE_TIMEOUT: Duration = Duration::from_millis(500);

/// The volumes whose status is wanted.
#[derive(Debug)]
pub enum VolumeSelection {
    All,
    Only(Vec<VolumeId>),
}

/// Implements [`crate::Agent::volume_statuses`].
pub(crate) async fn volume_statuses<E: Environment>(
    node: &LocalNode<E>,
    dispatched: &DispatchedState,
    selection: VolumeSelection,
) -> Result<Vec<VolumeStatus>, AgentError> {
    let state = match node.timeout(STATE_TIMEOUT, node.env().read_local()).await {
        Some(Ok(versioned)) => Rc::new(versioned.state),
        // Volumes stay open while the member is down or waiting for its disk (design D6).
        _ => dispatched.get().ok_or(ControlError::NotInCluster)?,
    };
    let state = &*state;
    let spec = |(id, volume): (&VolumeId, &Volume)| {
        let replicas = (0..).map(SegmentIndex).zip(&volume.segments).flat_map(|(index, segment)| {
            segment.replicas.iter().map(move |(id, replica)| DesiredReplica {
                segment: index,
                id: *id,
                pool: state.pool_name(replica.pool),
                in_sync: replica.in_sync.is_some(),
            })
        });
        DesiredVolume {
            id: *id,
            name: volume.name.clone(),
            bytes: volume.bytes,
            layout: layout(volume).ok(),
            primary_epoch: volume.primary_epoch,
            replica_count: volume.spec.replica_count.into(),
            lost_bytes: volume.integrity.lost_blocks().saturating_mul(BLOCK_BYTES),
            replicas: replicas.collect(),
        }
    };
    let selected: Vec<_> = match &selection {
        VolumeSelection::All => state.volumes.iter().collect(),
        VolumeSelection::Only(ids) => ids.iter().filter_map(|id| state.volumes.get_key_value(id)).collect(),
    };
    let local = selected.into_iter().filter(|(_, volume)| volume.primary == Some(node.as_primary()));
    Ok(node.engine().reporter().volume_statuses(&local.map(spec).collect::<Vec<_>>()).await?)
}
