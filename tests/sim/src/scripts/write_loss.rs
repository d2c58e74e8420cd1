//! Writes that are lost with volatile caches, and the hosts that are told (PROTOCOL R36, R37).

use ashlar_control::operator::Request;
use ashlar_control::state::{EventKind, VolumeChange};
use ashlar_io::World;
use ashlar_sim::disk::Refusal;
use ashlar_store::EXTENT_BLOCKS;
use ashlar_volume::data_core::IoError;
use futures_util::future::{join, join_all};

use crate::faults::{reset_drive, shut_down};
use crate::harness::Harness;
use crate::history::BLOCKS;
use crate::host::ROUND_TRIP;

/// Longer than the nodes take to record a new controller, and than a primary leaves writes unflushed.
const IDLE_MS: u64 = 2_500;

/// Writes without a Flush, and returns the primary.
async fn write_all(h: &Harness) -> usize {
    let primary = h.primary().await;
    for block in 0..BLOCKS {
        h.write(primary, block).await;
    }
    primary
}

async fn reset(h: &Harness, node: usize) {
    reset_drive(&h.cluster, &h.cluster.machine(node), &h.drive(node, 0)).await;
}

/// Resets the drive of the last in-sync replica, and waits for the takeover that follows.
async fn reset_last(h: &Harness, node: usize) {
    let epoch = h.volume().primary_epoch;
    reset(h, node).await;
    h.wait("a takeover", || h.volume().primary_epoch > epoch && h.serving().is_some()).await;
}

fn cut_all_power(h: &Harness) {
    for machine in h.cluster.machines() {
        h.cluster.cut_power(&machine);
    }
}

async fn connect_manually(h: &Harness) {
    h.cluster.workload_host.borrow_mut().become_manual();
    h.sleep_ms(IDLE_MS).await;
}

fn reboot_host(h: &Harness) {
    h.cluster.workload_host.borrow_mut().reboot();
    h.cluster.history(h.volume_id()).flushes.forget();
}

async fn scan_partitions(h: &Harness) {
    let result = h.path(h.primary().await).scan_partitions().await;
    h.ensure(result.is_ok(), "the partition scan has failed").await;
}

/// Reads what [`write_all`] wrote, and checks how many Flushes fail from now on, and how many events there have been.
async fn expect(h: &Harness, failures: usize, events: usize) {
    let primary = h.primary().await;
    for block in 0..BLOCKS {
        h.read(primary, block).await;
    }
    for attempt in 0..failures + 2 {
        let result = h.path(primary).flush_once().await;
        let is_expected =
            if attempt < failures { matches!(result, Err(IoError::WritesLost)) } else { result.is_ok() };
        h.ensure(is_expected, &format!("Flush {attempt} of which {failures} must fail: {result:?} (R37)"))
            .await;
        h.cluster.world.sleep(ROUND_TRIP).await;
    }
    let is_loss =
        |kind: &EventKind| matches!(kind, EventKind::Volume { change: VolumeChange::PossibleWriteLoss, .. });
    let found = h.cluster.state().events.values().filter(|event| is_loss(&event.kind)).count();
    h.ensure(found == events, &format!("{found} events instead of {events} report a loss (R36)")).await;
}

/// The only drive is reset twice under unflushed writes, and then without any.
pub(super) async fn only_drive_is_reset(h: &Harness) {
    connect_manually(h).await;
    for losses in 1..=2 {
        reset_last(h, write_all(h).await).await;
        // A controller that is older than the loss may read the first block for any reason.
        scan_partitions(h).await;
        expect(h, 1, losses).await;
    }
    write_all(h).await;
    h.sleep_ms(IDLE_MS).await;
    reset_last(h, h.primary().await).await;
    expect(h, 0, 2).await;
}

/// The host's own Flush finds the failure, which is then not repeated after the takeover.
pub(super) async fn flush_finds_the_reset(h: &Harness) {
    let node = write_all(h).await;
    let path = h.path(node);
    let ((), result) = join(reset_last(h, node), path.flush_once()).await;
    expect(h, usize::from(!matches!(result, Err(IoError::WritesLost))), 1).await;
}

/// The drive below a file is reset, and the process ends after it has noticed, but before it can report that.
pub(super) async fn restart_follows_the_reset(h: &Harness) {
    let drive = h.drive(0, 0);
    drive.has_cache_id.set(true);
    shut_down(&h.cluster, &h.cluster.machine(0)).await;
    h.kill(0);
    h.settle().await;
    expect(h, 0, 0).await;
    h.sleep_ms(IDLE_MS).await;
    let node = write_all(h).await;
    h.cluster.control_blocked.borrow_mut().insert(node);
    drive.hidden_resets.set(1);
    let flushes = drive.device.flushes();
    let stop = async {
        for _ in 0..IDLE_MS / 10 {
            if drive.device.flushes() == flushes {
                h.sleep_ms(10).await;
            }
        }
        h.sleep_ms(100).await;
        h.kill(node);
    };
    join(reset(h, node), stop).await;
    h.cluster.control_blocked.take();
    h.settle().await;
    expect(h, 1, 1).await;
}

/// The only drive takes no writes for a while: first under unflushed writes because it is full, then without any.
pub(super) async fn refused_writes_lose_nothing(h: &Harness) {
    let drive = h.drive(0, 0);
    h.sleep_ms(IDLE_MS).await;
    for refusal in [Refusal::Holes, Refusal::Writes] {
        let node = write_all(h).await;
        if refusal == Refusal::Writes {
            h.sleep_ms(IDLE_MS).await;
        }
        drive.device.set_refusal(Some(refusal));
        let unwritten = u64::from(EXTENT_BLOCKS) + 500;
        let result = h.path(node).write(unwritten..unwritten + 1, h.value()).await;
        h.ensure(result.is_err(), "a refused write has succeeded").await;
        h.sleep_ms(4 * IDLE_MS).await;
        drive.device.set_refusal(None);
        h.sleep_ms(8 * IDLE_MS).await;
        h.settle().await;
        expect(h, 0, 0).await;
    }
}

/// A healthy mirror hides the reset of either drive, and a degraded one reports it.
pub(super) async fn mirror_drive_is_reset(h: &Harness) {
    connect_manually(h).await;
    for role in 0..2 {
        write_all(h).await;
        reset(h, h.roles::<2>().await[role]).await;
        h.sleep_ms(IDLE_MS).await;
        h.settle().await;
        expect(h, 0, 0).await;
    }
    let [last, stale] = h.roles().await;
    h.make_stale(stale).await;
    write_all(h).await;
    reset_last(h, last).await;
    expect(h, 1, 1).await;
}

/// All nodes lose power twice before the attachment flushes. The first failure is lost with its connection, and a
/// switchover follows the second.
pub(super) async fn attachment_outlives_the_nodes(h: &Harness) {
    h.sleep_ms(IDLE_MS).await;
    write_all(h).await;
    for _ in 0..2 {
        cut_all_power(h);
        h.cluster.workload_host.borrow_mut().reconnect();
        h.settle().await;
    }
    let [primary, other] = h.roles().await;
    h.path(primary).flush_unanswered().await;
    expect(h, 1, 2).await;
    h.sleep_ms(IDLE_MS).await;
    h.switch_over(other).await;
    expect(h, 0, 2).await;
}

/// An attachment and then another host go down with the nodes, and connect again before the takeover.
pub(super) async fn host_reboots_with_the_nodes(h: &Harness) {
    h.sleep_ms(IDLE_MS).await;
    for losses in 1..=2 {
        write_all(h).await;
        cut_all_power(h);
        reboot_host(h);
        h.settle().await;
        if losses == 2 {
            scan_partitions(h).await;
        }
        expect(h, 0, losses).await;
        connect_manually(h).await;
    }
    let [_, other] = h.roles().await;
    h.switch_over(other).await;
    expect(h, 0, 2).await;
}

/// A host that uses nvme-cli keeps running while all nodes lose power. Its controllers are all newer than the loss.
pub(super) async fn manual_host_outlives_the_nodes(h: &Harness) {
    connect_manually(h).await;
    write_all(h).await;
    cut_all_power(h);
    h.cluster.workload_host.borrow_mut().reconnect();
    h.settle().await;
    expect(h, 1, 1).await;
}

/// A host boots and writes while there is no quorum to record it, and then the node loses power.
pub(super) async fn unrecorded_host_loses_nothing(h: &Harness) {
    h.sleep_ms(IDLE_MS).await;
    h.primary().await;
    h.delay(|_| true);
    reboot_host(h);
    write_all(h).await;
    cut_all_power(h);
    h.cluster.workload_host.borrow_mut().reconnect();
    h.cluster.delayed.take();
    h.settle().await;
    expect(h, 0, 1).await;
}

/// A drive without a cache is reset, and returns with one. Its writes must not depend on a report of that.
pub(super) async fn drive_returns_with_a_cache(h: &Harness) {
    h.sleep_ms(IDLE_MS).await;
    let node = write_all(h).await;
    h.drive(node, 0).device.set_cache(true);
    reset_last(h, node).await;
    write_all(h).await;
    cut_all_power(h);
    h.settle().await;
    expect(h, 0, 0).await;
}

/// The node returns from a power cut with its cache turned off, and starts more often than its pool's record covers.
pub(super) async fn cache_history_is_forgotten(h: &Harness) {
    h.sleep_ms(IDLE_MS).await;
    let node = write_all(h).await;
    let drive = h.drive(node, 0);
    cut_all_power(h);
    drive.device.set_cache(false);
    drive.device.fail();
    for _ in 0..10 {
        h.start(node);
        h.sleep_ms(4 * IDLE_MS).await;
        h.kill(node);
    }
    drive.device.recover();
    h.settle().await;
    expect(h, 1, 1).await;
}

/// The operator gives up the last in-sync replica. The host has kept its controller on the new primary.
pub(super) async fn recovery_is_reported(h: &Harness) {
    let [last, stale] = h.roles().await;
    let volume = h.volume_id();
    h.write(last, 0).await;
    h.ensure(h.path(last).flush().await.is_ok(), "the flush failed").await;
    let before = h.cluster.history(volume).clone();
    h.drive(stale, 0).device.fail();
    h.wait("the replica's removal", || !h.is_in_sync(stale)).await;
    connect_manually(h).await;
    write_all(h).await;
    h.kill(last);
    h.drive(stale, 0).device.recover();
    h.sleep_ms(4 * IDLE_MS).await;
    *h.cluster.history(volume) = before;
    h.operator.declare_absent_lost(volume).await;
    h.execute(Request::RecoverVolume { volume, from: h.node_id(stale) }).await;
    expect(h, 1, 0).await;
}

/// All nodes are stopped at once and switched off, and one replica stays away.
pub(super) async fn graceful_stop_loses_nothing(h: &Harness) {
    h.cluster.settings.replica_wait.set(None);
    h.sleep_ms(IDLE_MS).await;
    write_all(h).await;
    let machines = h.cluster.machines();
    // Without a quorum, no volume is switched over and no replica leaves its set.
    for machine in &machines {
        h.cluster.control_blocked.borrow_mut().insert(machine.index);
    }
    join_all(machines.iter().map(|machine| shut_down(&h.cluster, machine))).await;
    cut_all_power(h);
    h.cluster.control_blocked.take();
    start_all_but_one(h);
    expect(h, 0, 0).await;
}

/// The only replica that returns was stopped before it lost power. The absent one has crashed, and kept its cache.
pub(super) async fn graceful_stop_waits_for_no_kept_cache(h: &Harness) {
    h.cluster.settings.replica_wait.set(None);
    h.sleep_ms(IDLE_MS).await;
    write_all(h).await;
    let [_, stopped] = h.roles().await;
    let machines = h.cluster.machines();
    for machine in machines.iter().filter(|machine| machine.index != stopped) {
        h.kill(machine.index);
    }
    shut_down(&h.cluster, &machines[stopped]).await;
    h.cut_power(stopped);
    for machine in machines.iter().filter(|machine| machine.index == stopped || !h.is_in_sync(machine.index))
    {
        h.start(machine.index);
    }
    expect(h, 0, 0).await;
}

/// All nodes of a write-through volume lose power, and one stays away.
pub(super) async fn write_through_volume_waits_for_nobody(h: &Harness) {
    h.cluster.settings.replica_wait.set(None);
    h.enable_write_through().await;
    write_all(h).await;
    cut_all_power(h);
    start_all_but_one(h);
    expect(h, 0, 0).await;
}

fn start_all_but_one(h: &Harness) {
    let absent = h.random().index(3);
    for node in (0..3).filter(|node| *node != absent) {
        h.start(node);
    }
}
