//! Host connectivity, and primaries without replicas (CONTROL C17, C18).

use std::rc::Rc;
use std::time::Duration;

use ashlar_control::failover::{self, PathPolicy};
use ashlar_control::health::Kind;
use ashlar_control::nodes::{DrainProgress, NodeCommand, SchedulingState, drain_progress};
use ashlar_control::operator::Request;
use ashlar_control::volumes::VolumePatch;
use ashlar_control::{Command, recovery};

use super::moves::on_agent;
use crate::associations::Host;
use crate::harness::Harness;
use crate::host::optimized_paths;
use crate::{health, multipath};

/// The time within which I/O resumes after the loss of a link.
const RESUME_LIMIT: Duration = Duration::from_secs(5);

/// The time within which an isolated primary withdraws its path.
const WITHDRAWAL_LIMIT_MS: u64 = 7_000;

/// Attaches a host without persistent discovery that has no link to the `blocked` nodes.
async fn attach(h: &Harness, blocked: &[usize]) -> Rc<Host> {
    let host = h.cluster.attach_host();
    host.blocked.borrow_mut().extend(blocked);
    h.sleep_ms(1_500).await;
    host
}

async fn ensure_progress(h: &Harness) {
    if let Err(problem) = multipath::check_progress(&h.cluster, RESUME_LIMIT).await {
        h.ensure(false, &problem).await;
    }
}

/// Checks that `node` remains the primary for longer than the hold-down time.
async fn ensure_stays(h: &Harness, node: usize) {
    for _ in 0..120 {
        h.ensure(h.assigned() == Some(node), "the primary moved needlessly (C18)").await;
        h.sleep_ms(100).await;
    }
}

async fn progress(h: &Harness, node: usize) -> DrainProgress {
    h.operator.view(|view| drain_progress(view, h.node_id(node))).await
}

async fn drain(h: &Harness, node: usize, paths: PathPolicy) {
    h.execute(Request::DrainNode { node: h.node_id(node), paths }).await;
    while !progress(h, node).await.is_done {
        h.sleep_ms(200).await;
    }
}

fn exports(h: &Harness, node: usize) -> bool {
    h.cluster.machine(node).process().is_some_and(|process| !process.environment.exports.borrow().is_empty())
}

/// A host loses its link to one primary after another. The primary does not fail back.
pub(super) async fn host_loses_link(h: &Harness) {
    let host = attach(h, &[]).await;
    for _ in 0..4 {
        host.blocked.replace([h.primary().await].into());
        ensure_progress(h).await;
    }
    host.blocked.take();
    ensure_stays(h, h.primary().await).await;
}

/// A firewall blocks the standby portal, which affects no I/O (CONTROL C16).
pub(super) async fn blocked_standby_is_reported(h: &Harness) {
    let [primary, standby] = h.roles().await;
    let host = attach(h, &[standby]).await;
    let is_reported = || {
        let found = h.cluster.leader().and_then(|leader| health::conditions(&leader)).unwrap_or_default();
        found.iter().any(|condition| condition.kind == Kind::HostStandbyMissing)
    };
    h.sleep_ms(12_000).await;
    h.ensure(is_reported(), "the blocked standby path raises no condition (C16)").await;
    host.blocked.take();
    h.wait("the condition to clear", || !is_reported()).await;
    h.ensure(h.assigned() == Some(primary), "the primary moved needlessly (C18)").await;
}

/// A primary that only hosts can reach withdraws its path, whichever direction of its links has failed (CONTROL C17).
pub(super) async fn isolated_primary_withdraws_its_path(h: &Harness) {
    let [old, others @ ..] = h.roles::<3>().await;
    // The links fail inbound, outbound, or both ways.
    let direction = h.random().below(3);
    let blocks_outgoing = direction != 0;
    let blocks_incoming = direction != 1;
    for other in others {
        if blocks_outgoing {
            h.cluster.network.partition(old, other);
        }
        if blocks_incoming {
            h.cluster.network.partition(other, old);
        }
    }
    h.sleep_ms(WITHDRAWAL_LIMIT_MS).await;
    h.ensure(!is_optimized(h, old), "the isolated primary still attracts host I/O (C17)").await;
}

/// A primary that has lost the quorum keeps its path while its replicas respond.
pub(super) async fn primary_without_quorum_keeps_its_path(h: &Harness) {
    let [primary, _, others @ ..] = h.roles::<5>().await;
    for node in others {
        h.kill(node);
    }
    for _ in 0..WITHDRAWAL_LIMIT_MS / 100 {
        h.sleep_ms(100).await;
        h.ensure(is_optimized(h, primary), "the primary withdrew a working path (C17)").await;
    }
}

fn is_optimized(h: &Harness, node: usize) -> bool {
    optimized_paths(&h.cluster).iter().any(|path| path.machine() == node)
}

/// Two hosts have no node in common, until one link returns.
pub(super) async fn hosts_conflict(h: &Harness) {
    let [first, second, third] = h.roles().await;
    attach(h, &[second]).await;
    let stranded = attach(h, &[first, third]).await;
    ensure_stays(h, first).await;
    let missing = h.operator.view(|view| failover::stranded_hosts(view, h.volume_id())).await;
    h.ensure(missing.iter().map(|path| &path.host).eq([&stranded.nqn]), "the stranded host is not named")
        .await;
    stranded.blocked.borrow_mut().remove(&third);
    ensure_progress(h).await;
    ensure_stays(h, third).await;
}

/// Both nodes that a host knows lose their replicas, and each restarts.
pub(super) async fn host_outlives_replicas(h: &Harness) {
    let [first, second] = h.roles().await;
    attach(h, &[]).await;
    drain(h, first, PathPolicy::Preserve).await;
    h.crash(second);
    ensure_progress(h).await;
    h.start(second);
    h.operator
        .propose(Command::Node(NodeCommand::SetScheduling {
            node: h.node_id(first),
            scheduling: SchedulingState::Cordoned,
        }))
        .await;
    drain(h, second, PathPolicy::Preserve).await;
    h.crash(first);
    ensure_progress(h).await;
    h.start(first);
    h.wait("the switchover from the drained node", || h.serving() == Some(first)).await;
    h.operator
        .propose(Command::update_volume(
            h.volume_id(),
            VolumePatch { hosts: Some([].into()), ..VolumePatch::default() },
        ))
        .await;
    h.wait("the revocation to end the exports", || !exports(h, first) && !exports(h, second)).await;
}

/// A drain waits for a host that has no other path, unless it is forced.
pub(super) async fn drain_waits_for_host(h: &Harness) {
    let first = h.primary().await;
    let host = attach(h, &[]).await;
    h.execute(Request::DrainNode { node: h.node_id(first), paths: PathPolicy::Preserve }).await;
    ensure_stays(h, first).await;
    let DrainProgress { is_done, replicas, missing_paths, .. } = progress(h, first).await;
    let is_named = missing_paths.iter().map(|path| &path.host).eq([&host.nqn]);
    h.ensure(!is_done && replicas == 0 && is_named, "the drain does not wait for just the host (C17)").await;
    host.has_discovery.set(true);
    drain(h, first, PathPolicy::Preserve).await;
    ensure_progress(h).await;
    host.has_discovery.set(false);
    host.blocked.borrow_mut().insert(first);
    h.sleep_ms(3_000).await;
    drain(h, h.primary().await, PathPolicy::Force).await;
    ensure_stays(h, h.primary().await).await;
}

/// An operator moves the primary to a node without a replica, which survives the restart of all replicas.
pub(super) async fn move_without_replica(h: &Harness) {
    let [first, second, third] = h.roles().await;
    let host = attach(h, &[]).await;
    let request = |paths| Request::MoveVolume { volume: h.volume_id(), to: h.node_id(third), paths };
    h.ensure(!h.operator.execute(&request(PathPolicy::Preserve)).await, "the move cut off a host (C18)")
        .await;
    h.execute(request(PathPolicy::Force)).await;
    ensure_stays(h, third).await;
    host.has_discovery.set(true);
    ensure_stays(h, third).await;
    host.blocked.borrow_mut().extend([first, second]);
    h.crash(first);
    h.crash(second);
    h.settle().await;
    ensure_progress(h).await;
}

/// Only a primary without a replica knows that a replica is stale, and it reports last after a restore.
pub(super) async fn restore_waits_for_primary(h: &Harness) {
    let backup = h.cluster.versioned_state();
    let [current, stale, primary] = h.roles().await;
    h.switch_over(primary).await;
    h.cluster.control_blocked.borrow_mut().insert(current);
    h.make_stale(stale).await;
    h.kill(primary);
    h.cluster.bootstrap(&h.cluster.machine(current), Some(backup));
    h.cluster.control_blocked.take();
    h.start(stale);
    h.wait("the reports", || {
        [current, stale].iter().all(|node| !recovery::awaits_report(&h.cluster.state(), h.node_id(*node)))
    })
    .await;
    h.ensure(h.cluster.state().volumes.is_empty(), "the volume was adopted without its primary (R10)").await;
}

/// A node with a path but no record reports first to a control plane whose backup predates the volume (CONTROL C13).
pub(super) async fn path_survives_restore(h: &Harness) {
    let mut backup = h.cluster.versioned_state();
    let volume = h.volume_id();
    let [primary, drained, spare] = h.roles().await;
    backup.state.volumes.remove(&volume);
    for pool in h.volume().pools() {
        backup.state.pools.get_mut(&pool).expect("pool exists").provisioned_bytes = 0;
    }
    attach(h, &[]).await;
    h.execute(Request::DrainNode { node: h.node_id(drained), paths: PathPolicy::Force }).await;
    h.wait("the release of the replica", || {
        let state = h.cluster.state();
        state.pools.values().any(|pool| pool.node == h.node_id(drained) && pool.provisioned_bytes == 0)
    })
    .await;
    on_agent(h, drained, async |agent| {
        let update = agent.engine().metadata().update(|state| state.volume_records = Default::default());
        update.await.expect("update node state");
    })
    .await;
    for node in [primary, spare] {
        h.kill(node);
    }
    h.cluster.bootstrap(&h.cluster.machine(drained), Some(backup));
    h.wait("the first report", || recovery::unreported_nodes(&h.cluster.state()).len() == 2).await;
    h.sleep_ms(3_000).await;
    h.ensure(h.cluster.state().known_volumes().next().is_none(), "the volume is already known").await;
    h.ensure(exports(h, drained), "the host has lost its path (C17)").await;
}
