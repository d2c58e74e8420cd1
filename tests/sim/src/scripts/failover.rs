//! Failures of the primary (design §7).

use std::time::Duration;

use ashlar_control::Command;
use ashlar_control::failover::PathPolicy;
use ashlar_control::nodes::NodeCommand;
use ashlar_control::operator::Request;
use futures_util::future::{join, join_all};

use crate::harness::Harness;
use crate::rpc::timeout;

/// Longer than every timeout of the data path.
const STALL_TIME: Duration = Duration::from_secs(12);

/// The writes of a partitioned primary arrive after a failover or switchover, five times in a row (PROTOCOL R1, R6).
pub(super) async fn late_writes(h: &Harness) {
    for _ in 0..5 {
        let [old, next] = h.roles().await;
        if h.random().coin() {
            h.operator
                .execute(&Request::MoveVolume {
                    volume: h.volume_id(),
                    to: h.node_id(next),
                    paths: PathPolicy::Preserve,
                })
                .await;
        }
        h.burst(100).await;
        h.isolate(old);
        h.wait_for_failover(old).await;
        h.burst(400).await;
        h.settle().await;
    }
}

/// A replica that missed writes returns while the last in-sync replica is down (PROTOCOL R15).
pub(super) async fn stale_replica_returns_first(h: &Harness) {
    let [last, stale] = h.roles().await;
    h.make_stale(stale).await;
    h.burst(200).await;
    h.crash(last);
    h.start(stale);
    h.ensure_unavailable("a stale replica is served (R15)").await;
}

/// All nodes crash during writes and takeovers, which leaves equal epochs with different data (PROTOCOL R8).
pub(super) async fn repeated_power_loss(h: &Harness) {
    for _ in 0..4 {
        h.burst(300).await;
        let epoch = h.volume().primary_epoch;
        for node in 0..3 {
            h.crash(node);
        }
        h.heal();
        h.wait("a promotion", || h.volume().primary_epoch > epoch).await;
        if h.random().coin() {
            h.primary().await;
        }
    }
}

/// Writes reach one of two remote replicas. The old primary resyncs while those two change roles (PROTOCOL R5, R8).
pub(super) async fn partial_write_and_two_failovers(h: &Harness) {
    let [old, second, third] = h.roles().await;
    h.cluster.network.partition(old, *h.random().pick(&[second, third]));
    h.burst(300).await;
    h.crash(old);
    let new = h.wait_for_failover(old).await;
    h.heal();
    h.burst(2_000).await;
    h.crash(new);
    h.wait_for_failover(new).await;
    h.burst(300).await;
}

/// The new primary crashes during its takeover (PROTOCOL R8).
pub(super) async fn crash_during_takeover(h: &Harness) {
    for _ in 0..3 {
        let first = h.primary().await;
        h.burst(150).await;
        h.crash(first);
        h.wait("a promotion", || h.assigned().is_some_and(|node| node != first)).await;
        let second = h.assigned().expect("a primary is assigned");
        h.burst(500).await;
        h.crash(second);
        h.wait_for_failover(second).await;
        h.settle().await;
    }
}

/// One replica loses unflushed writes and returns while the one that has them is unreachable (PROTOCOL R3).
pub(super) async fn unflushed_writes(h: &Harness) {
    for is_node_down in [false, true] {
        let [primary, other] = h.roles().await;
        for block in [0, 0, 1, 0] {
            h.write(primary, block).await;
        }
        h.cut_power(primary);
        if is_node_down {
            h.kill(other)
        } else {
            h.drive(other, 0).device.fail()
        }
        h.start(primary);
        h.ensure_unavailable("a replica that lost its cache is served alone (R3)").await;
        h.settle().await;
        h.read(h.primary().await, 0).await;
    }
}

/// A primary that reaches no other node completes no request after the failover (PROTOCOL R2, R12).
pub(super) async fn isolated_primary(h: &Harness) {
    let old = h.primary().await;
    h.write(old, 0).await;
    let path = h.path(old);
    h.isolate(old);
    h.write(h.wait_for_failover(old).await, 0).await;
    // One of several concurrent reads goes to the local replica.
    let requests = join(join_all((0..4).map(|_| path.read(0..1))), path.write_unrecorded(1..2, h.value()));
    timeout(&h.cluster.world, STALL_TIME, requests).await;
}

/// A primary that has not learned of the failover still reaches the replicas, which reject its write (PROTOCOL R1).
pub(super) async fn superseded_primary_writes(h: &Harness) {
    let old = h.primary().await;
    h.write(old, 0).await;
    let path = h.path(old);
    h.cluster.control_blocked.borrow_mut().insert(old);
    let new = h.wait_for_failover(old).await;
    h.write(new, 0).await;
    timeout(&h.cluster.world, STALL_TIME, path.write_unrecorded(0..1, h.value())).await;
    h.read(new, 0).await;
}

/// A command that the host gave up arrives after the volume has moved away and back (PROTOCOL R9).
pub(super) async fn late_command(h: &Harness) {
    let [first, second] = h.roles().await;
    h.switch_over(second).await;
    h.write(second, 0).await;
    h.switch_over(first).await;
    _ = h.path(first).write_late(0..1, h.value()).await;
    h.read(first, 0).await;
}

/// The node that has the only replica of a segment, and the only vote, restarts while no host sends requests. The
/// primary has closed its only session by the time that its attempt to evict the replica is rejected (PROTOCOL R3).
pub(super) async fn idle_primary_notices_restart_of_last_replica(h: &Harness) {
    h.overwrite().await;
    if h.primary().await == 0 {
        h.switch_over(1).await;
    }
    h.kill(0);
    h.sleep_ms(h.random().between(2_000, 12_000)).await;
    h.settle().await;
    h.verify().await;
}

/// The drive with the only replica of a segment is reopened before the primary has learned that it was missing. The
/// next request comes from a snapshot, not from a host (PROTOCOL R3).
pub(super) async fn idle_primary_notices_reopening_of_last_replica(h: &Harness) {
    h.overwrite().await;
    h.ensure(h.path(h.primary().await).flush().await.is_ok(), "the flush failed").await;
    let [_, remote] = h.roles().await;
    let drive = h.drive(remote, 0);
    let opens = drive.device.opens();
    h.delay(|command| matches!(command, Command::Node(NodeCommand::SetDevice { .. })));
    drive.device.fail();
    h.wait_for_delayed().await;
    drive.device.recover();
    h.wait("the drive to be reopened", || drive.device.opens() > opens).await;
    h.snapshot().await;
    h.settle().await;
    h.verify().await;
}
