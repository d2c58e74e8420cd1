//! Failures, corruption and removal of drives (PROTOCOL R4).

use std::rc::Rc;
use std::time::Duration;

use ashlar_control::Command;
use ashlar_control::ids::Instance;
use ashlar_control::nodes::NodeCommand;
use ashlar_io::World;
use ashlar_sim::disk::{Content, Faults, Injector};
use ashlar_sim::fault_matrix::{Fault, Guarantee, Replicas, Zone};
use ashlar_store::format::Slot;
use ashlar_volume::ScrubSettings;

use super::resync::is_addition;
use super::setup::{MIRROR, Setup};
use crate::drive::Drive;
use crate::harness::Harness;

/// Frequent enough to repair all blocks before the final audit.
pub(super) const SCRUB: ScrubSettings =
    ScrubSettings { bytes_per_s: 1 << 30, interval: Some(Duration::from_secs(3)) };

async fn wait_until_missing(h: &Harness, drive: &Drive) {
    h.wait("the drive to be reported missing", || h.cluster.state().devices[&drive.id].is_missing).await;
}

/// Restarts a node with all roots of one lane corrupt (PROTOCOL S22). Returns their addresses and original contents.
async fn corrupt_lane(h: &Harness, node: usize) -> Vec<(u64, Content)> {
    let drive = h.drive(node, 0);
    let lane = 1;
    h.cut_power(node);
    let roots =
        Slot::BOTH.into_iter().flat_map(|slot| drive.layout.copies(drive.layout.root(lane, slot).first));
    let originals = Vec::from_iter(roots.map(|block| (block, drive.device.peek(block))));
    for (block, _) in &originals {
        drive.device.corrupt(*block);
    }
    h.start(node);
    wait_until_missing(h, &drive).await;
    originals
}

/// One lane fails to open for a while, and the other opens.
pub(super) async fn one_lane_fails_to_open(h: &Harness) {
    let [primary, node] = h.roles().await;
    h.write(primary, 0).await;
    for (block, content) in corrupt_lane(h, node).await {
        h.drive(node, 0).device.poke(block, content);
    }
}

/// A drive with a lane that never opens again is replaced.
pub(super) async fn corrupt_drive_is_replaced(h: &Harness) {
    let [primary, node] = h.roles().await;
    h.write(primary, 0).await;
    corrupt_lane(h, node).await;
    h.wait("the replica's removal", || !h.is_in_sync(node)).await;
    h.operator.add_drive(&h.cluster.machine(node), "a").await;
    h.operator.remove_drive(&h.cluster.machine(node), &h.drive(node, 0)).await;
}

/// A drive reports a defect. Its data moves without an operator.
pub(super) async fn failing_drive_is_evacuated(h: &Harness) {
    let [primary, node] = h.roles().await;
    h.write(primary, 0).await;
    let drive = h.drive(node, 0);
    let device = || h.cluster.state().devices.get(&h.drive(node, 0).id).cloned();
    drive.smart.set(Some(ashlar_io::Smart { critical_warning: 0x15, ..Default::default() }));
    let is_reported = || h.cluster.state().conditions.keys().any(|key| key.kind == "DeviceFailing");
    h.wait("the condition", is_reported).await;
    h.wait("the drive's removal", || device().is_none()).await;
    h.read(primary, 0).await;
}

/// Gives all drives the same SMART log, and checks that they are reported as `kind`, but stay.
async fn all_drives_report(h: &Harness, smart: ashlar_io::Smart, kind: &str) {
    let [primary, _] = h.roles().await;
    h.write(primary, 0).await;
    let count = h.cluster.state().devices.len();
    for machine in h.cluster.machines() {
        machine.drives.borrow().iter().for_each(|drive| drive.smart.set(Some(smart)));
    }
    let reported = || h.cluster.state().conditions.keys().filter(|key| key.kind == kind).count();
    h.wait("the conditions", || reported() == count).await;
    h.cluster.world.sleep(Duration::from_secs(30)).await;
    let staying = h.cluster.state().devices.values().filter(|device| device.draining.is_none()).count();
    h.ensure(staying == count, "a drive was drained").await;
    for machine in h.cluster.machines() {
        machine.drives.borrow().iter().for_each(|drive| drive.smart.set(Some(ashlar_io::Smart::default())));
    }
}

/// Drives that have only reached their rated endurance are at risk, not failing.
pub(super) async fn worn_drives_stay(h: &Harness) {
    let worn = ashlar_io::Smart { critical_warning: 0b100, wear_percent: 100, ..Default::default() };
    all_drives_report(h, worn, "DeviceAtRisk").await;
}

/// Data does not move from one failing drive to another.
pub(super) async fn drives_that_fail_together_stay(h: &Harness) {
    all_drives_report(h, ashlar_io::Smart { critical_warning: 0b1, ..Default::default() }, "DeviceFailing")
        .await;
}

/// A drive fails while its lanes replay their journals, and recovers.
pub(super) async fn drive_fails_during_startup(h: &Harness) {
    let [_, node] = h.roles().await;
    h.make_stale(node).await;
    let drive = h.drive(node, 0);
    let journal_reads = || drive.device.counts().get(&Zone::Journal).map(|counts| counts.reads);
    let before = journal_reads();
    h.start(node);
    while journal_reads() == before {
        h.cluster.simulation.after_steps(1).await;
    }
    drive.device.fail();
    wait_until_missing(h, &drive).await;
}

/// A local drive fails again before its resync has ended. It must be unlocked to be attached a third time.
pub(super) async fn drive_fails_during_resync(h: &Harness) {
    let drive = h.drive(0, 1);
    h.delay(is_addition);
    drive.device.fail();
    h.write(0, 0).await;
    wait_until_missing(h, &drive).await;
    drive.device.recover();
    h.wait_for_delayed().await;
    drive.device.fail();
    h.write(0, 0).await;
    wait_until_missing(h, &drive).await;
}

/// A drive with a volatile cache fails. The mirror's replica is rebuilt on a new drive of the same pool, while another
/// volume waits for its only replica. The drive's return must then cast no doubt on the rebuilt replica.
pub(super) async fn drive_returns_after_a_partial_rebuild(h: &Harness) {
    let mirror = h.volume_id();
    h.write(0, 0).await;
    h.create_volume(Setup { replicas: 1, ..MIRROR }).await;
    h.write(h.primary().await, 0).await;
    h.ensure(h.path(0).flush().await.is_ok(), "the flush failed").await;
    let first_pool = h.cluster.state().devices[&h.drive(0, 0).id].pool;
    let drive = h.drive(0, if h.volume().pools().contains(&first_pool) { 0 } else { 1 });

    h.select(mirror);
    let in_sync_count = || h.volume().segments[0].in_sync().count();
    drive.device.fail();
    h.write(0, 0).await;
    wait_until_missing(h, &drive).await;
    h.wait("the replica's removal", || in_sync_count() == 1).await;
    h.operator.add_drive(&h.cluster.machine(0), &drive.pool).await;
    h.wait("the rebuild", || in_sync_count() == 2).await;

    drive.device.recover();
    h.wait("the drive's return", || !h.cluster.state().devices[&drive.id].is_missing).await;
    h.sleep_ms(2_000).await;
    let volume = h.volume();
    let mut replicas = volume.segments[0].replicas.values();
    let is_doubted = replicas.any(|replica| replica.in_sync == Some(Instance::REOPENED));
    h.ensure(!is_doubted, "the rebuilt replica counts as restarted (R3)").await;
}

/// Returns the only drive of the pool that has no replica.
fn unused_drive(h: &Harness) -> Rc<Drive> {
    let pool = h.cluster.state().devices[&h.drive(0, 0).id].pool;
    h.drive(0, h.volume().pools().contains(&pool).into())
}

/// Requests the removal of `drive`, and places a segment in its pool before the pool's capacity is updated.
async fn remove_and_grow(h: &Harness, drive: &Drive) {
    let process = h.cluster.machine(0).process().expect("the node is running");
    let agent = Rc::clone(process.agent.get().expect("the node has started"));
    let id = drive.id;
    crate::rpc::run_in(&process.world, async move { agent.remove_device(id).await }).await;
    h.grow().await;
    h.ensure(h.volume().pools().len() == 2, "the new segment avoided the drive's pool").await;
}

/// A segment is placed in a pool whose last drive is being removed (CONTROL C11).
pub(super) async fn resize_races_drive_removal(h: &Harness) {
    h.delay(|command| matches!(command, Command::Node(NodeCommand::SetPool { .. })));
    remove_and_grow(h, &unused_drive(h)).await;
}

/// The same race with a drive that has failed and later recovers.
pub(super) async fn resize_races_failed_drive_removal(h: &Harness) {
    let drive = unused_drive(h);
    h.delay(|command| matches!(command, Command::Node(NodeCommand::SetPool { .. })));
    drive.device.fail();
    h.wait_for_delayed().await;
    remove_and_grow(h, &drive).await;
}

/// One drive corrupts, loses and misdirects data while each node is the primary in turn. No read fails (D4), and the
/// scrub repairs what the reads do not.
pub(super) async fn media_faults(h: &Harness) {
    let drive = h.drive(0, 0);
    let injector = Injector {
        zones: &[Zone::Data, Zone::ChecksumPage],
        faults: &Fault::ALL,
        replicas: Replicas::Two,
        worst: Guarantee::Masked,
        per_million: 100_000,
        min_gap: 4,
    };
    for node in 0..3 {
        h.switch_over(node).await;
        drive.device.set_faults(Faults::random(injector));
        for round in 0..12 {
            h.burst(200).await;
            h.read(node, round % crate::history::BLOCKS).await;
        }
        drive.device.set_faults(Faults::NONE);
        h.settle().await;
    }
}
