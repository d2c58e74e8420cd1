//! Volumes that follow a host on a storage node, and the reasons not to (CONTROL C72, C73).

use std::rc::Rc;
use std::time::Duration;

use ashlar_control::Command;
use ashlar_control::rebalance::{Locality, RebalanceUpdate};
use ashlar_control::replicas::ReplicaCommand;
use ashlar_control::snapshots::Access;
use ashlar_control::volumes::SpecPatch;

use super::flapping::OUTAGE_MS;
use super::setup::{PAIR, Setup};
use crate::harness::Harness;
use crate::locality::{DELAY_S, Naming, Pod, Probes, SHORT_STAY};
use crate::operator::EAGER_REBALANCE;

async fn check(h: &Harness, probe: impl Future<Output = Result<(), String>>) {
    if let Err(problem) = probe.await {
        h.ensure(false, &problem).await;
    }
}

/// Shortens the locality delay, applies `rebalance`, and writes to all extents so that a move has something to copy.
async fn prepare(h: &Harness, rebalance: RebalanceUpdate) -> Probes<'_> {
    let update = RebalanceUpdate { locality_delay_s: Some(DELAY_S), ..rebalance };
    h.ensure(h.operator.update_rebalance(update).await, "failed to set the delay").await;
    h.overwrite().await;
    Probes::new(h)
}

fn start_pod(h: &Harness, machine: usize) -> Rc<Pod> {
    let naming = *h.random().pick(&[Naming::PerMachine, Naming::Fixed]);
    Pod::start(&h.cluster, h.volume_id(), machine, naming)
}

async fn ensure_becomes_local(h: &Harness, probes: &Probes<'_>, pod: &Rc<Pod>) {
    check(h, probes.check_rest(std::slice::from_ref(pod))).await;
    h.ensure(probes.is_local(pod), "the volume is not local (C73)").await;
}

/// The primary joins a host on the other replica. Both die there, and the host restarts on the first replica.
pub(super) async fn host_dies_with_its_primary(h: &Harness) {
    let probes = Probes::new(h);
    let [first, second] = h.roles().await;
    check(h, probes.die_with_primary(&start_pod(h, second), first)).await;
}

/// The previous host had no path to the new one's node, and may return for 5 s (CONTROL C17). When that time is over,
/// nothing else changes that would prompt the switchover.
pub(super) async fn primary_follows_once_the_old_host_is_gone(h: &Harness) {
    let probes = Probes::new(h);
    let [first, second] = h.roles().await;
    let pod = start_pod(h, first);
    pod.host().blocked.borrow_mut().insert(second);
    h.sleep_ms(3_000).await;
    pod.move_to(second);
    check(h, probes.check_follows(&pod)).await;
}

/// A host alternates between two nodes without replicas, and spends more than the delay on each in total.
pub(super) async fn host_keeps_moving(h: &Harness) {
    let probes = prepare(h, RebalanceUpdate::default()).await;
    let [_, first, second] = h.roles().await;
    check(h, probes.wander(&start_pod(h, second), &[first, second, first, second], SHORT_STAY)).await;
}

/// With default settings, a host alternates between two nodes without replicas, for longer than the delay.
pub(super) async fn host_moves_every_minute(h: &Harness) {
    let probes = Probes::new(h);
    let [_, first, second] = h.roles().await;
    let minutes = h.cluster.state().rebalance.locality_delay_s as usize / 60 + 1;
    let route = Vec::from_iter([first, second].into_iter().cycle().take(minutes));
    check(h, probes.wander(&start_pod(h, second), &route, Duration::from_secs(60))).await;
}

/// The data stays while two nodes without replicas each have a host, and then joins the one that remains.
pub(super) async fn live_migration_moves_no_data(h: &Harness) {
    let probes = prepare(h, RebalanceUpdate::default()).await;
    let [_, source, destination] = h.roles().await;
    let pod = start_pod(h, source);
    check(h, probes.migrate_slowly(&pod, destination)).await;
    ensure_becomes_local(h, &probes, &pod).await;
}

/// The primary stays where an operator has put it, until the operator asks for locality again.
pub(super) async fn operator_outranks_host(h: &Harness) {
    let probes = prepare(h, RebalanceUpdate::default()).await;
    let [first, second] = h.roles().await;
    let pod = start_pod(h, first);
    check(h, probes.move_primary_away(&pod, second)).await;
    h.operator
        .propose(Command::update_volume(
            pod.volume,
            SpecPatch { locality: Some(Locality::Follow), ..SpecPatch::default() },
        ))
        .await;
    check(h, probes.check_follows(&pod)).await;
}

/// The hosts of three volumes share a node, which becomes the fullest by far and has all primaries.
pub(super) async fn rebalancing_spares_local_volumes(h: &Harness) {
    let probes = prepare(h, EAGER_REBALANCE).await;
    let node = h.primary().await;
    let mut pods = vec![start_pod(h, node)];
    for _ in 0..2 {
        h.create_volume(Setup { replicas: 1, ..PAIR }).await;
        pods.push(start_pod(h, node));
    }
    check(h, probes.check_rest(&pods)).await;
    h.ensure(pods.iter().all(|pod| probes.is_local(pod)), "a volume is not local (C73)").await;
}

/// The host's node has room for one of two segments, and gets none until it has room for both.
pub(super) async fn full_node_gets_no_replica(h: &Harness) {
    let probes = prepare(h, RebalanceUpdate::default()).await;
    let holders = h.volume().pools();
    h.cluster.start(&h.cluster.add_machine(&["a"]));
    h.settle().await;
    let node = h.cluster.machines().len() - 1;
    let filler = h.retry("fill the node", async || probes.fill(node, 3).await.ok()).await;
    let pod = start_pod(h, node);
    check(h, probes.check_data_stays(&pod, "to a full node")).await;
    h.ensure(h.volume().pools() == holders, "a full node has got a replica (C73)").await;
    h.operator.delete_volume(filler).await;
    ensure_becomes_local(h, &probes, &pod).await;
}

/// A clone gets a local primary where its source has a replica, and keeps sharing its data where it has none.
pub(super) async fn host_does_not_flatten_a_clone(h: &Harness) {
    let probes = prepare(h, RebalanceUpdate::default()).await;
    h.select(h.clone_snapshot(h.snapshot().await, Access::ReadWrite).await);
    let [_, second, third] = h.roles().await;
    let pod = start_pod(h, third);
    check(h, probes.check_data_stays(&pod, "apart from its source")).await;
    pod.move_to(second);
    check(h, probes.check_follows(&pod)).await;
    h.ensure(!h.volume().ancestors().is_empty(), "the clone was flattened (C73)").await;
}

/// A host leaves while a replica is being copied to its node. The copy is discarded.
pub(super) async fn host_leaves_during_the_copy(h: &Harness) {
    let probes = prepare(h, RebalanceUpdate::default()).await;
    let holders = h.volume().pools();
    let [first, _, third] = h.roles().await;
    let pod = start_pod(h, third);
    h.delay(|command| matches!(command, Command::Replica(ReplicaCommand::ChangeInSyncSets { .. })));
    h.wait_for_delayed().await;
    h.ensure(probes.checker.locality_moves(pod.volume) == 1, "no replica is moving to the host (C73)").await;
    pod.move_to(first);
    h.wait("the end of the copy", || h.volume().pools() == holders).await;
    h.heal();
    ensure_becomes_local(h, &probes, &pod).await;
}

/// A host that does not connect to new paths could not use a local replica, and keeps its primary's.
pub(super) async fn host_without_discovery_attracts_nothing(h: &Harness) {
    let probes = prepare(h, RebalanceUpdate::default()).await;
    let [_, other] = h.roles().await;
    let pod = start_pod(h, other);
    pod.host().has_discovery.set(false);
    check(h, probes.check_data_stays(&pod, "to a node that its host is not connected to")).await;
    pod.host().has_discovery.set(true);
    ensure_becomes_local(h, &probes, &pod).await;
}

/// A node that has dropped out does not get the primary back until its probation has ended (CONTROL C54). Its host
/// keeps all paths, because serving a stranded host would outrank that.
pub(super) async fn probation_outranks_host(h: &Harness) {
    let probes = Probes::new(h);
    let node = h.primary().await;
    let pod = start_pod(h, node);
    check(h, probes.check_follows(&pod)).await;
    h.cluster.control_blocked.borrow_mut().insert(node);
    h.sleep_ms(OUTAGE_MS).await;
    h.cluster.control_blocked.take();
    h.wait_for_failover(node).await;
    h.ensure(h.faults(node).is_on_probation(), "a dropout was not counted (C54)").await;
    while h.faults(node).is_on_probation() {
        h.ensure(h.assigned() != Some(node), "a node on probation is the primary of its host (C72)").await;
        h.sleep_ms(500).await;
    }
    ensure_becomes_local(h, &probes, &pod).await;
}
