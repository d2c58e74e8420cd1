//! Nodes that keep failing are avoided until they are stable, and no others are (CONTROL C54).

use std::collections::BTreeSet;

use ashlar_control::gray_failure::Faults;
use ashlar_control::health::{Kind, Object};
use ashlar_control::nodes::{MaintenanceStart, NodeCommand};
use ashlar_control::{Command, gray_failure};

use super::setup::{PAIR, Setup};
use crate::harness::Harness;
use crate::{faults, health};

/// Longer than the leases and the failure timeout.
pub(super) const OUTAGE_MS: u64 = 4_000;

/// Long enough for a replica to rejoin.
const STABLE_MS: u64 = 8_000;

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

    fn is_held(&self, node: usize) -> bool {
        self.faults(node).is_flapping()
    }

    pub(super) fn faults(&self, node: usize) -> Faults {
        gray_failure::faults_of(&self.cluster.state(), self.node_id(node))
    }

    fn leader_index(&self) -> usize {
        self.cluster.leader().expect("the cluster has a leader").environment.machine
    }

    fn primary_count(&self, node: usize) -> usize {
        let node = self.node_id(node);
        let state = self.cluster.state();
        state
            .volumes
            .values()
            .filter(|volume| volume.primary.is_some_and(|primary| primary.node == node))
            .count()
    }

    async fn ensure_no_faults(&self, event: &str) {
        self.settle().await;
        self.sleep_ms(2 * STABLE_MS).await;
        for node in 0..self.cluster.machines().len() {
            let faults = self.faults(node);
            self.ensure(
                faults == Faults::default(),
                &format!("{event} has counted against n{node} (C54): {faults:?}"),
            )
            .await;
        }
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
    let leader = h.leader_index();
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
    h.operator.release_nodes().await;
    h.wait("the end of the hold", || !h.is_held(node) && h.is_in_sync(node)).await;
}

/// Rebalancing is eager, but returns no primary to a node that keeps crashing, whichever node leads.
pub(super) async fn crashing_node_gets_no_primaries(h: &Harness) {
    for _ in 0..2 {
        h.create_volume(Setup { replicas: 3, ..PAIR }).await;
    }
    let node = (h.leader_index() + 1) % 3;
    h.wait("a primary on the node", || h.primary_count(node) == 1).await;
    for _ in 0..3 {
        h.crash(node);
        h.sleep_ms(OUTAGE_MS * h.random().below(2)).await;
        h.start(node);
        h.sleep_ms(2 * STABLE_MS).await;
        h.ensure(h.primary_count(node) == 0, "a node that has just crashed is a primary (C54)").await;
    }
    let leader = h.leader_index();
    faults::shut_down(&h.cluster, &h.cluster.machine(leader)).await;
    h.kill(leader);
    h.settle().await;
    h.sleep_ms(STABLE_MS).await;
    h.ensure(h.primary_count(node) == 0, "a new leader has forgotten the crashes (C54)").await;
    let conditions = h.cluster.leader().and_then(|leader| health::conditions(&leader)).unwrap_or_default();
    let is_named = conditions.iter().any(|condition| {
        condition.kind == Kind::NodeUnstable && condition.object == Object::Node(h.node_id(node))
    });
    h.ensure(is_named, "no condition names a node that keeps crashing (C54)").await;
    h.operator.release_nodes().await;
    h.wait("the return of a primary", || h.primary_count(node) == 1).await;
}

/// Neither a rolling reboot, a power failure nor the failure of the only switch is the fault of a node.
pub(super) async fn shared_and_planned_outages_count_against_no_node(h: &Harness) {
    for machine in h.cluster.machines() {
        faults::shut_down(&h.cluster, &machine).await;
        h.kill(machine.index);
        h.sleep_ms(OUTAGE_MS).await;
        h.settle().await;
    }
    h.ensure_no_faults("a rolling reboot").await;

    (0..3).for_each(|node| h.cut_power(node));
    h.start(0);
    h.start(1);
    h.sleep_ms(3 * STABLE_MS).await;
    h.ensure_no_faults("a power failure").await;

    let last = h.primary().await;
    (0..3).for_each(|node| h.isolate(node));
    h.sleep_ms(OUTAGE_MS).await;
    h.cluster.network.heal();
    h.isolate(last);
    h.sleep_ms(STABLE_MS).await;
    h.ensure_no_faults("a failed switch").await;
}
