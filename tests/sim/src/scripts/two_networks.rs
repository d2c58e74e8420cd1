//! Failures of one of two networks (PROTOCOL R6, CONTROL C52).

use std::time::Duration;

use ashlar_control::health::{Kind, Object, Observation};
use ashlar_sim::network::{Component, Subnet};

use crate::harness::Harness;
use crate::rpc::{now_ms, timeout};

const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Restarts the nodes with a second address each.
async fn add_second_network(h: &Harness) {
    h.cluster.network.add_second_subnet();
    for node in 0..3 {
        h.kill(node);
    }
    h.settle().await;
    let is_registered =
        || h.cluster.state().members.values().all(|member| member.fallback_addresses.len() == 1);
    h.wait("the new addresses", is_registered).await;
    h.sleep_ms(2_000).await;
}

/// Returns the nodes for which the leader reports a failed link.
fn reported(h: &Harness) -> Vec<Object> {
    let Some(leader) = h.cluster.leader() else { return Vec::new() };
    let member = leader.environment.raft.member().expect("the leader has a member");
    let conditions = Observation::new(&member, now_ms(&h.cluster.world)).conditions();
    let failed = conditions.into_iter().filter(|condition| condition.kind == Kind::NetworkPathDown);
    failed.map(|condition| condition.object).collect()
}

async fn write_promptly(h: &Harness, primary: usize) {
    let written = timeout(&h.cluster.world, PAUSE_MAX, h.write(primary, 0)).await;
    h.ensure(written.is_some(), "a write paused for too long (C52)").await;
}

/// The primary's cable and then the whole first network fail. Traffic moves and returns, and nothing else happens.
pub(super) async fn first_network_fails(h: &Harness) {
    add_second_network(h).await;
    let [primary, replica] = h.roles().await;
    h.write(primary, 0).await;
    let before = h.volume();
    for component in [Component::Cable(primary, Subnet::First), Component::Switch(Subnet::First)] {
        h.cluster.network.cut(component);
        write_promptly(h, primary).await;
        match component {
            Component::Cable(..) => {
                h.wait("a report of the cable", || reported(h) == [Object::Node(h.node_id(primary))]).await;
            }
            Component::Switch(_) => h.wait("a report of all links", || reported(h).len() == 3).await,
        }
        h.cluster.network.repair(component);
        h.wait("the return", || h.cluster.selected_subnet(primary, replica) == Subnet::First).await;
        write_promptly(h, primary).await;
        h.wait("the end of the reports", || reported(h).is_empty()).await;
    }
    let after = h.volume();
    let is_unchanged = after.primary_epoch == before.primary_epoch
        && after.segments[0].membership_epoch == before.segments[0].membership_epoch;
    h.ensure(is_unchanged, "the loss of one network caused a failover or an eviction (C52)").await;
}

/// The primary's Raft connections take more than a second to move, as after a lost SYN.
pub(super) async fn slow_reconnect_causes_no_failover(h: &Harness) {
    add_second_network(h).await;
    let [mut primary, replica] = h.roles().await;
    if h.cluster.leader().is_some_and(|leader| leader.environment.machine == primary) {
        h.switch_over(replica).await;
        primary = replica;
    }
    let epoch = h.volume().primary_epoch;
    h.cluster.network.cut(Component::Switch(Subnet::First));
    h.cluster.control_blocked.borrow_mut().insert(primary);
    h.sleep_ms(1_900).await;
    h.cluster.control_blocked.take();
    h.sleep_ms(2_000).await;
    h.ensure(h.volume().primary_epoch == epoch, "the reconnect caused a failover (C52)").await;
}

/// A write is caught in the failed network, and arrives after it has been resent and overwritten.
pub(super) async fn write_arrives_on_abandoned_network(h: &Harness) {
    add_second_network(h).await;
    let [primary, replica] = h.roles().await;
    h.write(primary, 0).await;
    h.cluster.network.cut(Component::Switch(Subnet::First));
    write_promptly(h, primary).await;
    write_promptly(h, primary).await;
    h.cluster.network.repair(Component::Switch(Subnet::First));
    h.sleep_ms(500).await;
    h.ensure(h.is_in_sync(replica), "the late write cost a replica (R6)").await;
    h.switch_over(replica).await;
    h.read(replica, 0).await;
}

/// All nodes start while the first network is down.
pub(super) async fn start_without_first_network(h: &Harness) {
    add_second_network(h).await;
    h.write(h.primary().await, 0).await;
    h.cluster.network.cut(Component::Switch(Subnet::First));
    for node in 0..3 {
        h.kill(node);
        h.start(node);
    }
    let [primary, replica] = h.roles().await;
    h.wait("a complete in-sync set", || h.is_in_sync(primary) && h.is_in_sync(replica)).await;
    h.read(h.primary().await, 0).await;
}
