//! The distribution of work over cores, and delayed calls between them (PROTOCOL M2–M6).

use std::rc::Rc;

use ashlar_io::World;
use ashlar_sim::fault_matrix::Zone;
use ashlar_store::EXTENT_BLOCKS;
use futures_util::future::join;

use crate::cluster::Process;
use crate::harness::Harness;

fn process(h: &Harness, node: usize) -> Rc<Process> {
    h.cluster.machine(node).process().expect("the node is running")
}

fn in_sync_count(h: &Harness) -> usize {
    h.volume().segments[0].in_sync().count()
}

/// Allocates one extent in each shard.
async fn write_all_shards(h: &Harness) {
    let primary = h.primary().await;
    for extent in 0..h.volume().shards {
        h.write(primary, (extent * EXTENT_BLOCKS).into()).await;
    }
}

/// Checks that a node's data is in the lanes of `cores` cores, none of which has more than 1.25 times the mean.
async fn ensure_spread(h: &Harness, node: usize, cores: u64) {
    let process = process(h, node);
    let counts =
        process.platform.cores.iter().map(|core| core.extent_counts(h.volume_id()).into_values().sum());
    let counts: Vec<u64> = counts.filter(|count| *count > 0).collect();
    let is_even = counts.iter().all(|count| 4 * count * cores <= 5 * counts.iter().sum::<u64>());
    h.ensure(counts.len() as u64 == cores && is_even, &format!("extents per core are {counts:?} (M2)")).await;
}

/// Fails the first drive of a single node, and rebuilds its data on a new one.
async fn replace_drive(h: &Harness, lanes: u32) {
    let machine = h.cluster.machine(0);
    let drive = h.drive(0, 0);
    let epoch = h.volume().primary_epoch;
    drive.is_broken.set(true);
    drive.device.fail();
    h.wait("the drive's failure", || {
        in_sync_count(h) == 1 && h.cluster.state().devices[&drive.id].is_missing
    })
    .await;
    h.cluster.settings.lanes.set(Some(lanes));
    h.operator.add_drive(&machine, &drive.pool).await;
    h.operator.remove_drive(&machine, &drive).await;
    h.wait("the rebuild", || in_sync_count(h) == 2).await;
    h.ensure(h.volume().primary_epoch == epoch, "the volume was reopened for a rebuild (M3)").await;
}

/// Starts a single node, and checks that the takeover keeps both replicas.
async fn restart_in_sync(h: &Harness) {
    h.start(0);
    h.wait("the takeover", || h.serving().is_some() || in_sync_count(h) < 2).await;
    h.ensure(in_sync_count(h) == 2, "the restart cost a replica").await;
}

/// A mirror of one and one drives. A write crosses cores at most twice: to the owner and to the other replica.
pub(super) async fn two_drives_use_32_cores(h: &Harness) {
    write_all_shards(h).await;
    ensure_spread(h, 0, 32).await;
    h.sleep_ms(2_000).await;
    let queues = Rc::clone(&process(h, 0).platform.queues);
    let before = queues.calls();
    for _ in 0..100 {
        h.write(0, 0).await;
    }
    // The margin is for the watermark timer.
    let calls = queues.calls() - before;
    h.ensure((100..=210).contains(&calls), &format!("100 writes took {calls} calls (M4)")).await;
}

/// A mirror of two and two drives, which then restarts with fewer and with more cores.
pub(super) async fn four_drives_use_32_cores(h: &Harness) {
    write_all_shards(h).await;
    ensure_spread(h, 0, 32).await;
    for cores in [3, 4, 48] {
        h.kill(0);
        h.cluster.settings.cores.set(Some(cores));
        restart_in_sync(h).await;
        ensure_spread(h, 0, cores.min(32).into()).await;
    }
}

/// A mirror of four and four drives, before and after a replacement.
pub(super) async fn eight_drives_use_32_cores(h: &Harness) {
    write_all_shards(h).await;
    ensure_spread(h, 0, 32).await;
    replace_drive(h, 16).await;
    ensure_spread(h, 0, 32).await;
}

/// A node that is not the primary uses four lanes of each drive. Each write arrives on the core of its lane.
pub(super) async fn remote_replica_uses_32_cores(h: &Harness) {
    let [_, node] = h.roles().await;
    write_all_shards(h).await;
    ensure_spread(h, node, 32).await;
    let queues = Rc::clone(&process(h, node).platform.queues);
    let before = queues.calls();
    write_all_shards(h).await;
    let calls = queues.calls() - before;
    h.ensure(calls == 0, &format!("the secondary forwarded its writes with {calls} calls (M4)")).await;
}

/// Every call from the control thread wakes a core. Periodic tasks must not call all cores once for each drive.
pub(super) async fn idle_cores_are_rarely_called(h: &Harness) {
    const SECONDS: u64 = 60;
    const CALLS_PER_SECOND_MAX: u64 = 8;
    write_all_shards(h).await;
    h.sleep_ms(2_000).await;
    let process = process(h, 0);
    let before = process.platform.control_calls.get();
    h.sleep_ms(SECONDS * 1_000).await;
    let calls = process.platform.control_calls.get() - before;
    let per_core = calls / process.platform.cores.len() as u64;
    let message = format!("an idle core was called {per_core} times in {SECONDS} s");
    h.ensure(per_core <= SECONDS * CALLS_PER_SECOND_MAX, &message).await;
}

/// The first drive that replays a journal hangs, which does not keep the others from recovering.
pub(super) async fn drives_recover_in_parallel(h: &Harness) {
    h.kill(0);
    let reads = |index| h.drive(0, index).device.counts().get(&Zone::Journal).map(|counts| counts.reads);
    let before = [0, 1, 2, 3].map(reads);
    let recovering = || (0..4).filter(|index| reads(*index) != before[*index]);
    h.start(0);
    while recovering().count() == 0 {
        h.cluster.simulation.after_steps(1).await;
    }
    for index in recovering() {
        h.drive(0, index).device.hang();
    }
    h.wait("recovery on all drives", || recovering().count() == 4).await;
}

/// A drive is replaced under load by one with fewer lanes, which leaves an owner core without any lane.
pub(super) async fn replacement_has_fewer_lanes(h: &Harness) {
    write_all_shards(h).await;
    replace_drive(h, 1).await;
}

/// Power fails just after a resync. The lane on the other core must have the watermark that covers the copied data.
pub(super) async fn power_fails_after_resync(h: &Harness) {
    h.drive(0, 0).device.fail();
    h.wait("the replica's removal", || in_sync_count(h) == 1).await;
    write_all_shards(h).await;
    h.sleep_ms(2_000).await;
    h.heal();
    h.wait("the addition", || in_sync_count(h) == 2).await;
    h.cut_power(0);
    restart_in_sync(h).await;
}

/// Holds the requests that a node forwards from its connections to its only lane, which is on core 0.
fn pause_forwarding(process: &Process) {
    for core in process.platform.connection_cores.borrow().iter() {
        process.platform.queues.pause((core.0, 0));
    }
}

/// A write is resent on a new connection and overwritten, while its first attempt is still on its way to the lane.
pub(super) async fn forwarded_write_outlives_connection(h: &Harness) {
    let [primary, node] = h.roles().await;
    h.write(primary, 0).await;
    pause_forwarding(&process(h, node));
    let writes = async {
        h.write(primary, 0).await;
        h.write(primary, 0).await;
    };
    let reconnect = async {
        h.sleep_ms(50).await;
        h.cluster.network.reset_connections(|| true);
        h.sleep_ms(400).await;
        process(h, node).platform.queues.resume();
    };
    join(writes, reconnect).await;
    h.ensure(h.is_in_sync(node), "the reconnect cost a replica (M4)").await;
    h.switch_over(node).await;
    h.read(node, 0).await;
}

/// A write is still on its way to the lane when the replica's node takes over, on another core than the connection's.
pub(super) async fn forwarded_write_outlives_primary(h: &Harness) {
    let [old, new] = h.roles().await;
    h.write(old, 0).await;
    let path = h.path(old);
    let value = h.value();
    h.cluster.control_blocked.borrow_mut().insert(old);
    pause_forwarding(&process(h, new));
    h.cluster.world.spawn(async move { drop(path.write(0..1, value).await) });
    h.wait("the promotion", || h.assigned() == Some(new)).await;
    h.ensure_unavailable("the takeover did not wait for a forwarded write (M6)").await;
    process(h, new).platform.queues.resume();
    h.wait_for_failover(old).await;
    h.write(new, 0).await;
    h.read(new, 0).await;
}
