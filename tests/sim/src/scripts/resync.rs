//! Failures while a replica returns (design §7).

use std::num::NonZeroU64;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::Command;
use ashlar_control::replicas::ReplicaCommand;
use ashlar_control::state::EXTENT_BYTES;
use ashlar_control::volumes::SpecPatch;
use ashlar_io::World;
use ashlar_store::EXTENT_BLOCKS;
use futures_util::future::join;

use crate::harness::Harness;

pub(super) fn is_addition(command: &Command) -> bool {
    let Command::Replica(ReplicaCommand::ChangeInSyncSets { changes, .. }) = command else { return false };
    changes.iter().any(|change| change.joins.is_some())
}

/// Resyncs a stale replica, but keeps its addition to the in-sync set from committing.
async fn make_joining(h: &Harness, node: usize) {
    h.make_stale(node).await;
    h.delay(is_addition);
    h.start(node);
    h.wait_for_delayed().await;
}

/// Starts a node and waits until it has registered, at which point its resync is about to start.
async fn restart(h: &Harness, node: usize) {
    let record = || h.cluster.state().nodes[&h.node_id(node)].clone();
    let instance = record().instance;
    h.start(node);
    h.wait("the registration", || record().instance != instance && !record().is_down).await;
}

/// The destination, the source, and then both crash during a resync (PROTOCOL R5).
pub(super) async fn crash_during_resync(h: &Harness) {
    for victims in [1..2, 0..1, 0..2] {
        let nodes @ [_, destination] = h.roles().await;
        h.make_stale(destination).await;
        h.burst(300).await;
        restart(h, destination).await;
        h.burst(600).await;
        for &node in &nodes[victims] {
            h.crash(node);
        }
        h.primary().await;
        h.settle().await;
    }
}

/// A replica crashes again and again, at ever later stages of its return.
pub(super) async fn flapping_replica(h: &Harness) {
    let [_, node] = h.roles().await;
    for round in 1..=12 {
        h.crash(node);
        h.burst(200).await;
        if round <= 4 {
            h.start(node)
        } else {
            restart(h, node).await
        }
        h.burst(100 * round).await;
    }
}

/// An addition reaches the leader after the primary has withdrawn it and written without the replica (PROTOCOL R2).
pub(super) async fn late_addition(h: &Harness) {
    let [_, node] = h.roles().await;
    make_joining(h, node).await;
    let epoch = h.volume().segments[0].membership_epoch;
    h.isolate(node);
    h.wait("the withdrawal", || h.volume().segments[0].membership_epoch > epoch).await;
    h.write(h.primary().await, 0).await;
    h.cluster.delay_filter.take();
    h.operator.propose(h.cluster.delayed.take().swap_remove(0)).await;
    h.ensure(!h.is_in_sync(node), "a withdrawn addition was applied (R15)").await;
}

/// A replica is on its own from the moment of its addition. Only one of its shards had data to copy (PROTOCOL R2).
pub(super) async fn source_dies_after_addition(h: &Harness) {
    let [source, node] = h.roles().await;
    // Without a restart, the addition does not have to wait for the node's registration.
    h.isolate(node);
    h.wait("the replica's removal", || !h.is_in_sync(node)).await;
    // This write may still be sent to the replica and arrive late. The next one is not sent.
    h.write(source, 0).await;
    // The last block of the extent is copied after a second.
    let block = u64::from(EXTENT_BLOCKS) - 1;
    let bytes_per_s = NonZeroU64::new(EXTENT_BYTES);
    h.operator
        .propose(Command::update_volume(
            h.volume_id(),
            SpecPatch { resync_limit: Some(bytes_per_s), ..SpecPatch::default() },
        ))
        .await;
    h.write(source, block).await;
    h.heal();
    h.wait("the addition", || h.is_in_sync(node)).await;
    h.kill(source);
    h.read(h.wait_for_failover(source).await, block).await;
}

/// The last in-sync replica fails while another is joining, so only that one gets a write. The write must not be read
/// (D2), and the commit watermark must not pass it (PROTOCOL S1).
pub(super) async fn source_fails_before_addition(h: &Harness) {
    let [source, node] = h.roles().await;
    make_joining(h, node).await;
    let path = h.path(source);
    h.drive(source, 0).device.fail();
    let read = async {
        h.sleep_ms(1).await;
        path.read(0..1).await
    };
    let (written, _) = join(path.write_unrecorded(0..1, h.value()), read).await;
    h.ensure(written.is_err(), "a write completed without an in-sync replica (S1)").await;
    h.wait("the resignation", || h.assigned().is_none()).await;
}

/// A node restarts during its resync, without the core to which the primary was connected.
pub(super) async fn restart_with_fewer_cores(h: &Harness) {
    let [_, node] = h.roles().await;
    make_joining(h, node).await;
    h.burst(20).await;
    h.kill(node);
    h.cluster.settings.cores.set(Some(1));
}

/// A process that is killed closes its connections, so writes need not wait for its lease to expire.
pub(super) async fn killed_secondary(h: &Harness) {
    let [primary, second, third] = h.roles().await;
    let leader = h.cluster.leader().expect("the cluster has a leader");
    let is_leader = h.cluster.machine(second).process().is_some_and(|process| Rc::ptr_eq(&process, &leader));
    h.write(primary, 0).await;
    h.kill(if is_leader { third } else { second });
    let killed_at = h.cluster.world.now();
    h.write(primary, 0).await;
    let pause = h.cluster.world.now().since(killed_at);
    h.ensure(pause <= Duration::from_millis(200), &format!("writes paused for {pause:?}")).await;
}
