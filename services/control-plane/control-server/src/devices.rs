//! Device drain: moves replicas off a device before it is removed from its pool (CONTROL C11).

use std::collections::BTreeSet;

use ashlar_control::ids::{DeviceId, NodeId};
use ashlar_control::rebuild::{DrainBacklog, DrainSet};
use ashlar_control::state::State;
use ashlar_proto::v1::DeviceRemoval;
use tonic::Status;
use uuid::Uuid;

use crate::leader::Delivery;
use crate::plane::ControlPlane;

/// Returns the progress of a device's removal, or `None` if it is not being drained.
pub fn removal(state: &State, device: DeviceId) -> Option<DeviceRemoval> {
    let replicas = state.devices.get(&device)?.draining.clone()?;
    let DrainBacklog { replicas, replica_bytes } = DrainSet::replicas(replicas).remaining(state);
    Some(DeviceRemoval { replicas, replica_bytes })
}

impl ControlPlane {
    /// Returns the nodes that the leader can reach.
    pub async fn live_nodes(&self) -> Result<BTreeSet<NodeId>, Status> {
        let reachable = self.nodes(Delivery::Direct).await?.into_iter().filter(|node| !node.unreachable);
        Ok(reachable.filter_map(|node| Uuid::parse_str(&node.uid).ok().map(NodeId)).collect())
    }
}
