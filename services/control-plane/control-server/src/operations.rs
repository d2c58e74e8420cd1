//! Drains and CA rotations as long-running operations. They are derived from the cluster state, so there is no separate
//! record to keep consistent.

use ashlar_control::ClusterView;
use ashlar_control::ids::DeviceId;
use ashlar_control::nodes::{self, Device};
use ashlar_control::pki::PkiView;
use ashlar_control::rebuild::{self, CopyProgress, DrainSet, Resyncs};
use ashlar_control::state::State;
use ashlar_proto::v1::{Drain, Operation, OperationType};
use tonic::Status;

use crate::clock::now_ms;
use crate::leader::raft_error_status;
use crate::nodes::drain_progress;
use crate::pki::state_and_voters;
use crate::plane::ControlPlane;
use crate::shard_moves;

impl ControlPlane {
    /// Evaluates `query` on a current view of the cluster, outside the Raft thread.
    ///
    /// # Errors
    /// Fails if there is no quorum.
    pub async fn query<T>(&self, query: impl FnOnce(ClusterView<'_>) -> T) -> Result<T, Status> {
        let live_nodes = &self.live_nodes().await?;
        let state = &self.read(State::clone).await?;
        let reports = &self.reports().await;
        Ok(query(ClusterView { state, live_nodes, reports, now_ms: now_ms() }))
    }

    /// Returns the CA rotation that is due or in progress.
    ///
    /// # Errors
    /// Fails if there is no quorum.
    pub async fn ca_rotation_operation(&self) -> Result<Option<Operation>, Status> {
        let (state, voters) = self.member()?.read(state_and_voters).await.map_err(raft_error_status)?;
        let view = PkiView { state: &state, voters: &voters };
        let (message, blocker) = match view.rotation_cause() {
            Some(cause) => (format!("creating a new CA because {cause}"), None),
            None if view.is_reissuing() => {
                ("reissuing node certificates from the new CA".to_owned(), view.blocker())
            }
            None => return Ok(None),
        };
        Ok(Some(Operation {
            name: ashlar_proto::ROTATE_CA_OPERATION.to_owned(),
            r#type: OperationType::RotateCa.into(),
            message,
            blocked_reason: blocker.map(|blocker| blocker.cause(&state)).unwrap_or_default(),
            ..Operation::default()
        }))
    }
}

/// Sets the remaining bytes and the rate of an operation, and its ETA unless it is blocked.
pub fn with_progress(operation: Operation, progress: CopyProgress) -> Operation {
    let CopyProgress { remaining_bytes, bytes_per_s, .. } = progress;
    let seconds = (bytes_per_s > 0 && operation.blocked_reason.is_empty())
        .then(|| i64::try_from(remaining_bytes.div_ceil(bytes_per_s)).unwrap_or(i64::MAX));
    let remaining = seconds.map(|seconds| prost_types::Duration { seconds, nanos: 0 });
    Operation { remaining_bytes, bytes_per_second: bytes_per_s, remaining, ..operation }
}

/// Lists the node and device drains in progress.
pub fn drain_operations(view: ClusterView<'_>, resyncs: &Resyncs) -> Vec<Operation> {
    let state = view.state;
    let mut operations = Vec::new();
    for node in state.nodes.keys().filter(|node| state.is_draining(**node)) {
        let Drain { blocked_reason, done, .. } = drain_progress(view, *node);
        if done {
            continue;
        }
        let name = state.node_name(*node);
        let operation = Operation {
            name: format!("operations/drain-{node}"),
            r#type: OperationType::DrainNode.into(),
            message: format!("node {name} is being drained"),
            node: name,
            blocked_reason,
            ..Operation::default()
        };
        let progress = rebuild::estimate_copy(view, &DrainSet::node(*node), resyncs);
        operations.push(with_progress(operation, progress));
    }
    operations.extend(state.devices.iter().filter_map(|(id, device)| removal(view, *id, device, resyncs)));
    operations.extend(shard_moves::rebalancing(view));
    operations
}

fn removal(view: ClusterView<'_>, id: DeviceId, device: &Device, resyncs: &Resyncs) -> Option<Operation> {
    let state = view.state;
    let draining = DrainSet::replicas(device.draining.clone()?);
    let node = state.node_of(device.pool).map(|node| state.node_name(node)).unwrap_or_default();
    let operation = Operation {
        name: format!("operations/remove-{id}"),
        r#type: OperationType::RemoveDevice.into(),
        message: format!("device {} on node {node} is being drained", device.path),
        node,
        device_uid: id.to_string(),
        blocked_reason: nodes::check_drain_capacity(view, &draining)
            .err()
            .map(|error| error.to_string())
            .unwrap_or_default(),
        ..Operation::default()
    };
    if draining.remaining(state).replicas == 0 {
        return Some(shard_moves::with_evacuation(view, id, operation));
    }
    Some(with_progress(operation, rebuild::estimate_copy(view, &draining, resyncs)))
}
