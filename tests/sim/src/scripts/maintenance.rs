//! Node maintenance (CONTROL C51).

use ashlar_control::Command;
use ashlar_control::nodes::{self, NodeCommand};
use futures_util::future::join_all;

use super::setup::{PAIR, Setup};
use crate::harness::Harness;
use crate::health::observe;

const RETRY_INTERVAL_MS: u64 = 50;

/// Waits until a node is in maintenance and may be stopped.
async fn enter(h: &Harness, index: usize) {
    let node = h.node_id(index);
    loop {
        h.ensure(
            nodes::nodes_in_maintenance(&h.cluster.state()).len() < 2,
            "two maintenances conflict (C51)",
        )
        .await;
        let observation = h.cluster.leader().and_then(|leader| observe(&leader));
        match observation.map(|observed| observed.plan_maintenance(node, "reboot".to_owned())) {
            Some(Ok(Some(command))) => {
                h.operator.propose(command).await;
            }
            Some(Ok(None)) => break,
            Some(Err(_)) | None => {}
        }
        h.sleep_ms(RETRY_INTERVAL_MS).await;
    }
    h.ensure(h.serving().is_some_and(|primary| primary != index), "no other node serves (C51)").await;
}

/// Both replica nodes request maintenance at once, in a cluster whose quorum would allow that. Each crashes when it is
/// admitted, and ends its maintenance without waiting for the resync.
pub(super) async fn concurrent_maintenance(h: &Harness) {
    let nodes: [_; 2] = h.roles().await;
    h.write(nodes[0], 0).await;
    join_all(nodes.map(async |index| {
        let node = h.node_id(index);
        enter(h, index).await;
        let is_in_sync = nodes.iter().any(|other| *other != index && h.is_in_sync(*other));
        h.ensure(is_in_sync, "the last in-sync replica may be stopped (C51)").await;
        h.crash(index);
        h.write(h.wait_for_failover(index).await, 0).await;
        h.start(index);
        while !h.operator.propose(Command::Node(NodeCommand::SetMaintenance { node, start: None })).await {
            h.sleep_ms(RETRY_INTERVAL_MS).await;
        }
    }))
    .await;
}

/// The same in a cluster of two, whose only vote has to move before each crash (CONTROL C7).
pub(super) async fn maintenance_moves_the_only_vote(h: &Harness) {
    concurrent_maintenance(h).await;
}

/// A volume with a replica on every node is grown, and another one created, while a node is stopped for maintenance.
pub(super) async fn volumes_change_during_maintenance(h: &Harness) {
    let [_, index] = h.roles().await;
    enter(h, index).await;
    h.crash(index);
    h.wait("the replica's removal", || !h.is_in_sync(index)).await;
    h.grow().await;
    h.create_volume(Setup { replicas: 3, ..PAIR }).await;
    h.write(h.primary().await, 0).await;
    h.start(index);
    while !h
        .operator
        .propose(Command::Node(NodeCommand::SetMaintenance { node: h.node_id(index), start: None }))
        .await
    {
        h.sleep_ms(RETRY_INTERVAL_MS).await;
    }
}
