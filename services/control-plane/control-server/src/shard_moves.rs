//! Operations for the shard moves that nodes report.

use std::collections::BTreeMap;

use ashlar_control::ClusterView;
use ashlar_control::ids::DeviceId;
use ashlar_control::rebuild::CopyProgress;
use ashlar_control::report::{DeviceReport, MoveReport};
use ashlar_proto::v1::{Operation, OperationType};

use crate::operations::with_progress;

fn report(view: ClusterView<'_>, device: DeviceId) -> Option<&DeviceReport> {
    let pool = view.state.devices.get(&device)?.pool;
    let node = view.state.node_of(pool)?;
    view.report(node)?.summary.devices.get(&device)
}

/// Adds the moves off one device to an operation.
fn add(operation: &mut Operation, moves: &MoveReport) {
    *operation.total_bytes.get_or_insert(0) += moves.done_bytes + moves.remaining_bytes;
    if let Some(blocked) = &moves.blocked {
        operation.blocked_reason.clone_from(blocked);
    }
    let progress = CopyProgress {
        remaining_bytes: operation.remaining_bytes + moves.remaining_bytes,
        bytes_per_s: operation.bytes_per_second + moves.bytes_per_s,
        ..CopyProgress::default()
    };
    *operation = with_progress(std::mem::take(operation), progress);
}

/// Adds the progress of an evacuation to the operation that removes a device.
pub(crate) fn with_evacuation(
    view: ClusterView<'_>,
    device: DeviceId,
    mut operation: Operation,
) -> Operation {
    match report(view, device) {
        Some(DeviceReport { moves: Some(moves), .. }) => add(&mut operation, moves),
        Some(report) => operation.remaining_bytes = report.used_bytes,
        None => {}
    }
    operation
}

/// Returns an operation for each pool in which shards are moving between devices that stay.
pub(crate) fn rebalancing(view: ClusterView<'_>) -> impl Iterator<Item = Operation> {
    let state = view.state;
    let mut pools = BTreeMap::new();
    for (id, device) in state.devices.iter().filter(|(_, device)| device.draining.is_none()) {
        let Some(DeviceReport { moves: Some(moves), .. }) = report(view, *id) else { continue };
        let new = || Operation {
            name: format!("operations/rebalance-devices-{}", device.pool),
            r#type: OperationType::RebalanceDevices.into(),
            message: format!("rebalancing the devices of pool {}", state.pool_name(device.pool)),
            node: state.node_of(device.pool).map(|node| state.node_name(node)).unwrap_or_default(),
            ..Operation::default()
        };
        add(pools.entry(device.pool).or_insert_with(new), moves);
    }
    pools.into_values()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eta_covers_all_devices_unless_one_is_blocked() {
        let mut operation = Operation::default();
        let moves = MoveReport { done_bytes: 10, remaining_bytes: 50, bytes_per_s: 5, blocked: None };
        add(&mut operation, &moves);
        add(&mut operation, &MoveReport { done_bytes: 0, bytes_per_s: 0, ..moves.clone() });
        assert_eq!(operation.total_bytes, Some(110));
        assert_eq!(operation.remaining.map(|eta| eta.seconds), Some(20));
        add(&mut operation, &MoveReport { blocked: Some("no room".to_owned()), ..moves });
        assert_eq!(operation.remaining, None);
    }
}
