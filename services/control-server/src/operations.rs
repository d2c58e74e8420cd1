//! Long-running drain operations. They are derived from the cluster state, so there is no separate record to keep
//! consistent (CONTROL C10, C14).

use std::collections::BTreeSet;

use ashlar_control::ids::{DeviceId, NodeId};
use ashlar_control::state::{Device, State};
use ashlar_proto::v1::{Drain, Operation, OperationType};
use tonic::Status;

use crate::api::drain_progress;
use crate::plane::ControlPlane;
use crate::rebuild::{DrainSet, check_drain_capacity};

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
    let draining = DrainSet { replicas: device.draining.clone()?, ..DrainSet::default() };
    let node = state.node_of(device.pool).map(|node| state.node_name(node)).unwrap_or_default();
    Some(Operation {
        name: format!("operations/remove-{id}"),
        r#type: OperationType::RemoveDevice.into(),
        message: format!("device {} on node {node} is being drained", device.path),
        node,
        device_uid: id.to_string(),
        remaining_bytes: draining.remaining(state).1,
        blocked_reason: check_drain_capacity(state, live_nodes, &draining)
            .err()
            .map(|error| error.to_string())
            .unwrap_or_default(),
        ..Operation::default()
    })
}

#[cfg(test)]
mod tests {
    use ashlar_control::Command;
    use ashlar_control::ids::{PoolId, ReplicaId};
    use ashlar_control::state::SchedulingState;

    use super::*;
    use crate::failover::tests::{apply_ok, cluster, id};

    #[test]
    fn drains_are_listed_until_complete() {
        let mut state = cluster(1);
        let live_nodes: BTreeSet<NodeId> = [1, 2, 3].map(|node| NodeId(id(node))).into();
        assert_eq!(drain_operations(&state, &live_nodes), []);
        apply_ok(
            &mut state,
            Command::SetScheduling { node: NodeId(id(1)), scheduling: SchedulingState::Draining },
        );
        apply_ok(
            &mut state,
            Command::SetScheduling { node: NodeId(id(3)), scheduling: SchedulingState::Draining },
        );
        let (device, pool) = (DeviceId(id(7)), PoolId(id(2)));
        apply_ok(&mut state, Command::SetDevice { device, pool, path: "/x".to_owned(), is_missing: false });
        let replicas = Some([ReplicaId(id(12))].into());
        apply_ok(&mut state, Command::DrainDevice { device, replicas });
        let [drain, removal] =
            <[Operation; 2]>::try_from(drain_operations(&state, &live_nodes)).expect("node 3 is empty");
        assert_eq!((drain.node.as_str(), drain.remaining_bytes), ("n1", 64 << 20));
        assert_eq!((removal.node.as_str(), removal.remaining_bytes), ("n2", 64 << 20));
        assert!(
            removal.blocked_reason.contains("volume v1"),
            "no node is left to take the replicas: {removal:?}"
        );
    }
}
