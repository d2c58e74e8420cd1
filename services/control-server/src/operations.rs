//! Long-running drain operations. They are derived from the cluster state, so there is no separate record to keep
//! consistent (CONTROL C10, C14).

use ashlar_control::ClusterView;
use ashlar_control::ids::DeviceId;
use ashlar_control::reconcile::drain::{self, DrainSet};
use ashlar_control::state::{Device, State};
use ashlar_proto::v1::{Drain, Operation, OperationType};
use tonic::Status;

use crate::clock::now_ms;
use crate::nodes::drain_progress;
use crate::plane::ControlPlane;
use crate::shard_moves;

impl ControlPlane {
    /// Evaluates `query` on a current view of the cluster, outside the Raft thread.
    ///
    /// # Errors
    /// Fails if there is no quorum.
    pub async fn query<T>(&self, query: impl FnOnce(ClusterView<'_>) -> T) -> Result<T, Status> {
        let (live_nodes, state) = (&self.live_nodes().await?, &self.read(State::clone).await?);
        let reports = &self.reports().await;
        Ok(query(ClusterView { state, live_nodes, reports, now_ms: now_ms() }))
    }

    /// Lists the node and device drains in progress.
    ///
    /// # Errors
    /// Fails if there is no quorum.
    pub async fn drain_operations(&self) -> Result<Vec<Operation>, Status> {
        self.query(drain_operations).await
    }
}

fn drain_operations(view: ClusterView<'_>) -> Vec<Operation> {
    let state = view.state;
    let drained = state.nodes.keys().filter(|node| state.is_draining(**node)).filter_map(|node| {
        let Drain { replica_bytes, blocked_reason, done, .. } = drain_progress(view, *node);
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
    let removed = state.devices.iter().filter_map(|(id, device)| {
        Some(shard_moves::with_evacuation(view, *id, removal(view, *id, device)?))
    });
    drained.chain(removed).chain(shard_moves::rebalancing(view)).collect()
}

fn removal(view: ClusterView<'_>, id: DeviceId, device: &Device) -> Option<Operation> {
    let state = view.state;
    let draining = DrainSet::replicas(device.draining.clone()?);
    let node = state.node_of(device.pool).map(|node| state.node_name(node)).unwrap_or_default();
    Some(Operation {
        name: format!("operations/remove-{id}"),
        r#type: OperationType::RemoveDevice.into(),
        message: format!("device {} on node {node} is being drained", device.path),
        node,
        device_uid: id.to_string(),
        remaining_bytes: draining.remaining(state).1,
        blocked_reason: drain::check_capacity(view, &draining)
            .err()
            .map(|error| error.to_string())
            .unwrap_or_default(),
        ..Operation::default()
    })
}
