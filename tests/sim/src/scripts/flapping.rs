//! Nodes whose links keep failing are held out until they are stable (CONTROL C54).

use std::collections::BTreeSet;

use ashlar_control::nodes::{MaintenanceStart, NodeCommand};
use ashlar_control::{Command, gray_failure};

use crate::harness::Harness;

/// Longer than the leases and the failure timeout.
pub(super) const OUTAGE_MS: u64 = 4_000;

/// Long enough for a replica to rejoin.
pub(super) const STABLE_MS: u64 = 8_000;

impl Harness {
    /// Lets `cut` break links four times, and checks that `node` has lost its roles after the third.
    async fn flap(&self, node: usize, cut: impl Fn()) {
        let round = async || {
            cut();
            self.sleep_ms(OUTAGE_MS).await;
            self.cluster.network.heal();
            self.sleep_ms(STABLE_MS).await;
            self.write(self.primary().await, 0).await;
        };
        for _ in 0..3 {
            round().await;
        }
        self.ensure(self.is_held(node), "a flapping node is not held out (C54)").await;
        self.ensure(self.serving() != Some(node), "a flapping node is the primary (C54)").await;
        let leader = self.cluster.leader().map(|leader| leader.environment.machine);
        self.ensure(leader != Some(node), "a flapping node is the leader (C54)").await;
        round().await;
    }

    pub(super) fn is_held(&self, node: usize) -> bool {
        gray_failure::is_flapping(&self.cluster.state(), self.node_id(node))
    }
}

/// The node that is both leader and primary flaps. Its replica stays out until another node fails.
pub(super) async fn flapping_leader_is_held_out(h: &Harness) {
    let node = h.leading_primary().await;
    h.flap(node, || h.isolate(node)).await;
    h.ensure(!h.is_in_sync(node), "a flapping replica has rejoined (C54)").await;
    h.kill(3 - node - h.primary().await);
    h.wait("the needed replica", || h.is_in_sync(node)).await;
    h.ensure(h.is_held(node), "a needed replica has waited for the end of the hold (C54)").await;
}

/// A held replica returns as soon as another node enters maintenance, and not only when that node has stopped.
pub(super) async fn maintenance_needs_held_replica(h: &Harness) {
    let [_, node, other] = h.roles().await;
    h.flap(node, || h.isolate(node)).await;
    h.ensure(!h.is_in_sync(node), "a flapping replica has rejoined (C54)").await;
    let start = Some(MaintenanceStart { reason: "reboot".to_owned(), others: BTreeSet::new() });
    h.operator.propose(Command::Node(NodeCommand::SetMaintenance { node: h.node_id(other), start })).await;
    h.wait("the needed replica", || h.is_in_sync(node)).await;
    h.ensure(h.is_held(node), "a needed replica has waited for the end of the hold (C54)").await;
    h.operator
        .propose(Command::Node(NodeCommand::SetMaintenance { node: h.node_id(other), start: None }))
        .await;
}

/// Only the link between the primary and one replica flaps, so the leader never loses a node.
pub(super) async fn flapping_replication_link(h: &Harness) {
    let leader = h.cluster.leader().expect("the cluster has converged").environment.machine;
    let primary = (leader + 1) % 3;
    let node = (leader + 2) % 3;
    if h.primary().await != primary {
        h.switch_over(primary).await;
    }
    h.flap(node, || {
        h.cluster.network.partition(primary, node);
        h.cluster.network.partition(node, primary);
    })
    .await;
    h.ensure(!h.is_in_sync(node), "a flapping replica has rejoined (C54)").await;
    h.wait("the end of the hold", || !h.is_held(node) && h.is_in_sync(node)).await;
}
