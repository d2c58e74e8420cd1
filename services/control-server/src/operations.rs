//! Long-running drain operations. They are derived from the cluster state, so there is no separate record to keep
//! consistent (CONTROL C10, C14).

use std::collections::BTreeSet;

use ashlar_control::ClusterView;
use ashlar_control::ids::{DeviceId, NodeId};
use ashlar_control::reconcile::drain::{self, DrainSet};
use ashlar_control::state::{Device, State};
use ashlar_proto::v1::{Drain, Operation, OperationType};
use tonic::Status;

use crate::clock::now_ms;
use crate::nodes::drain_progress;
use crate::plane::ControlPlane;

impl ControlPlane {
    /// Lists the node and device drains in progress.
    ///
    /// # Errors
    /// Fails if there is no quorum.
    pub async fn drain_operations(&self) -> Result<Vec<Operation>, Status> {
        let live_nodes = self.live_nodes().await?;
        self.read(move |state| drain_operations(state, &live_nodes)).await
    }
}

fn drain_operations(state: &State, live_nodes: &BTreeSet<NodeId>) -> Vec<Operation> {
    let drained = state.nodes.keys().filter(|node| state.is_draining(**node)).filter_map(|node| {
        let Drain { replica_bytes, blocked_reason, done, .. } = drain_progress(state, live_nodes, *node);
        let name = state.node_name(*node);
        (!done).then(|| Operation {
            name: format!("operations/drain-{node}"),
            r#type: OperationType::DrainNode.into(),
            message: format!("node {name} is being drained"),
            node: name,
            remaining_bytes: replica_bytes,
            blocked_reason,
            ..Operation::default()
        })
    });
    let removed = state.devices.iter().filter_map(|(id, device)| removal(state, live_nodes, *id, device));
    drained.chain(removed).collect()
}

fn removal(state: &State, live_nodes: &BTreeSet<NodeId>, id: DeviceId, device: &Device) -> Option<Operation> {
    let draining = DrainSet::replicas(device.draining.clone()?);
    let node = state.node_of(device.pool).map(|node| state.node_name(node)).unwrap_or_default();
    Some(Operation {
        name: format!("operations/remove-{id}"),
        r#type: OperationType::RemoveDevice.into(),
        message: format!("device {} on node {node} is being drained", device.path),
        node,
        device_uid: id.to_string(),
        remaining_bytes: draining.remaining(state).1,
        blocked_reason: drain::check_capacity(ClusterView { state, live_nodes, now_ms: now_ms() }, &draining)
            .err()
            .map(|error| error.to_string())
            .unwrap_or_default(),
        ..Operation::default()
    })
}
