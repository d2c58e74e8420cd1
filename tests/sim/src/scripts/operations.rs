//! Routine operations on volumes, drives and nodes.

use std::time::Duration;

use ashlar_control::operator::Request;

use super::setup::ONE_DRIVE;
use crate::faults::{change_addresses, change_all_addresses, shut_down};
use crate::harness::Harness;
use crate::rpc::timeout;

/// A volume is reopened on another node and then with another size.
pub(super) async fn switchover_and_resize(h: &Harness) {
    let [old, new] = h.roles().await;
    for _ in 0..10 {
        h.write(old, 0).await;
    }
    h.switch_over(new).await;
    h.grow().await;
}

/// A node returns with a replica of a deleted volume, and frees it (PROTOCOL R10).
pub(super) async fn delete_while_node_is_down(h: &Harness) {
    let nodes: [_; 2] = h.roles().await;
    let node = *h.random().pick(&nodes);
    h.write(nodes[0], 0).await;
    h.kill(node);
    h.wait("the node to be marked down", || h.cluster.state().is_down(h.node_id(node))).await;
    h.cluster.history(h.volume_id()).may_be_deleted = true;
    h.primary().await;
    h.execute(Request::DeleteVolume { volume: h.volume_id() }).await;
    h.wait("the other replica to be freed", || h.cluster.state().tombstones.len() <= 1).await;
}

/// A node joins, and the Raft leader is drained and removed (CONTROL C7).
pub(super) async fn replace_leader(h: &Harness) {
    h.cluster.add_machine(ONE_DRIVE);
    h.settle().await;
    h.wait("the new drive", || h.cluster.state().devices.len() == 4).await;
    let leader = h.cluster.machine(h.cluster.leader().expect("there is a leader").environment.machine);
    h.operator.remove_node(&leader).await;
    h.ensure(h.cluster.state().members.len() == 4, "a node with in-sync replicas was removed").await;
    h.ensure(h.operator.drain(&leader).await, "the drain is blocked").await;
    h.operator.remove_node(&leader).await;
    h.ensure(leader.node(&h.cluster.state()).is_none(), "the drained node was not removed").await;
}

/// The only drive of the primary is drained and removed.
pub(super) async fn drain_drive(h: &Harness) {
    let node = h.primary().await;
    h.write(node, 0).await;
    let machine = h.cluster.machine(node);
    let removed = h.wait("the drive's removal", || h.cluster.state().devices.len() == 2);
    futures_util::future::join(h.operator.remove_drive(&machine, &h.drive(node, 0)), removed).await;
}

/// A replica node and then the primary move to new addresses, and two replica nodes swap theirs (CONTROL C7).
pub(super) async fn address_changes(h: &Harness) {
    for moving in [[1, 1], [0, 0], [1, 2]] {
        let nodes: [_; 3] = h.roles().await;
        h.burst(150).await;
        change_addresses(&h.cluster, &moving.map(|role| h.cluster.machine(nodes[role])));
        h.settle().await;
    }
}

/// All nodes return at new addresses, and one seed leads to one of them (CONTROL C7).
pub(super) async fn all_addresses_change(h: &Harness) {
    h.burst(150).await;
    change_all_addresses(&h.cluster);
    h.heal();
    h.wait("a leader", || h.cluster.leader().is_some()).await;
}

/// Like [`all_addresses_change`], but the seed leads to a member that has just joined and knows no other (CONTROL C7).
pub(super) async fn seed_leads_to_new_member(h: &Harness) {
    let voters = || Some(h.cluster.leader()?.environment.raft.member()?.voters().len());
    h.kill(0);
    h.cluster.bootstrap(&h.cluster.machine(1), Some(h.cluster.versioned_state()));
    h.wait("three voters", || voters() == Some(3)).await;
    h.start(0);
    h.wait("the join", || h.cluster.machine(0).identity.get().is_some()).await;
    all_addresses_change(h).await;
}

/// Each of two nodes is stopped as the voter and as the learner, and the other serves the volume alone (CONTROL C7).
pub(super) async fn two_nodes_stop_in_turn(h: &Harness) {
    for node in [0, 0, 1, 1] {
        shut_down(&h.cluster, &h.cluster.machine(node)).await;
        h.ensure(!h.is_in_sync(node), "writes would wait for the lease of the stopped node").await;
        h.kill(node);
        h.wait("the other node to serve alone", || h.serving() == Some(1 - node) && !h.is_in_sync(node))
            .await;
        h.write(1 - node, 0).await;
        h.wait("the other node to lead", || h.cluster.leader().is_some()).await;
        h.settle().await;
    }
}

/// One of two nodes crashes at a random point of the vote transfer (CONTROL C7).
pub(super) async fn crash_during_vote_transfer(h: &Harness) {
    for _ in 0..4 {
        let voter = h.cluster.leader().expect("the cluster has converged").environment.machine;
        let limit = Duration::from_millis(h.random().below(700));
        timeout(&h.cluster.world, limit, shut_down(&h.cluster, &h.cluster.machine(voter))).await;
        if h.random().coin() {
            h.crash(1 - voter);
            h.sleep_ms(300).await;
        }
        h.crash(voter);
        h.settle().await;
    }
}

/// The time that a core takes to shut down does not grow with the number of its lanes.
pub(super) async fn shutdown_with_many_lanes(h: &Harness) {
    h.write(0, 0).await;
    let stopped =
        timeout(&h.cluster.world, Duration::from_secs(3), shut_down(&h.cluster, &h.cluster.machine(0))).await;
    h.ensure(stopped.is_some(), "the shutdown took more than 3 s").await;
    h.kill(0);
}
