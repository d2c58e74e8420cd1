//! Shard moves between the drives of a pool (PROTOCOL V1, V4, V5).

use std::rc::Rc;

use ashlar_agent::Agent;
use ashlar_control::ids::{DeviceId, VolumeId};
use ashlar_control::operator::Request;
use ashlar_control::rebalance::RebalanceUpdate;
use ashlar_control::state::EXTENT_BYTES;
use ashlar_control::volumes::VolumePatch;
use ashlar_io::SegmentIndex;
use ashlar_sim::disk::DeviceSettings;
use ashlar_store::format::layout::MIN_DEVICE_BLOCKS;
use ashlar_store::lane::ShardStage;
use ashlar_store::{EXTENT_BLOCKS, SegmentId, ShardId, ShardIndex};
use ashlar_volume::OnOtherPool;
use futures_util::future::join_all;

use crate::cluster::SimEnvironment;
use crate::drive::{Drive, DriveGeometry};
use crate::harness::Harness;
use crate::rpc::run_in;

/// Indices into a pair of drives.
pub(super) const SOURCE: usize = 0;
pub(super) const DESTINATION: usize = 1;

/// A point at which a move is interrupted: up to `polls` polls after a drive's copy has entered a stage, which happens
/// before the stage is durable.
#[derive(Clone, Copy)]
struct Step {
    /// [`SOURCE`] or [`DESTINATION`].
    side: usize,
    stage: ShardStage,
    polls: u64,
}

const STEPS: [Step; 4] = [
    Step { side: DESTINATION, stage: ShardStage::Incoming, polls: 60 },
    Step { side: SOURCE, stage: ShardStage::Retired, polls: 10 },
    Step { side: DESTINATION, stage: ShardStage::Live, polls: 1 },
    Step { side: DESTINATION, stage: ShardStage::Live, polls: 60 },
];

pub(super) async fn on_agent<T: 'static>(
    h: &Harness,
    node: usize,
    call: impl AsyncFnOnce(Rc<Agent<SimEnvironment>>) -> T + 'static,
) -> T {
    let process = h.cluster.machine(node).process().expect("the node is running");
    let agent = Rc::clone(process.agent.get().expect("the node has started"));
    run_in(&process.world, call(agent)).await.expect("the node keeps running")
}

/// Adds a drive. Returns the node's previous drive and the new one.
pub(super) async fn add_drive(h: &Harness, node: usize) -> [Rc<Drive>; 2] {
    let count = h.cluster.machine(node).drives.borrow().len();
    h.operator.add_drive(&h.cluster.machine(node), "a").await;
    [count - 1, count].map(|index| h.drive(node, index))
}

/// Adds a drive with one to three lanes to the first node.
async fn add_custom_drive(h: &Harness, slabs: u64, settings: DeviceSettings) -> Rc<Drive> {
    let machine = h.cluster.machine(0);
    let lanes = h.random().between(1, 3) as u32;
    let name = format!("n0/d{}", machine.drives.borrow().len());
    let drive = Rc::new(Drive::new(
        &h.cluster.world,
        &h.cluster.keys,
        &name,
        "a",
        DriveGeometry { lanes, slabs, journal_blocks: h.cluster.settings.journal_blocks },
        settings,
    ));
    machine.drives.borrow_mut().push(Rc::clone(&drive));
    on_agent(h, 0, async move |agent| agent.add_device(name.as_ref(), "a", OnOtherPool::Keep).await)
        .await
        .expect("add drive");
    drive
}

pub(super) async fn start_removal(h: &Harness, node: usize, drive: &Drive) {
    let id = drive.id;
    on_agent(h, node, async move |agent| agent.remove_device(id).await).await.expect("start removal");
}

pub(super) async fn wait_for_removal(h: &Harness, drive: &Drive) {
    h.wait("the drive's removal", || !h.cluster.state().devices.contains_key(&drive.id)).await;
}

pub(super) async fn set_paused(h: &Harness, is_paused: bool) {
    let update = RebalanceUpdate { is_paused: Some(is_paused), ..RebalanceUpdate::default() };
    h.ensure(h.operator.update_rebalance(update).await, "failed to pause or resume").await;
}

/// Writes to all extents at once.
pub(super) async fn fill(h: &Harness) {
    let primary = h.primary().await;
    let extents = h.volume().bytes / EXTENT_BYTES;
    join_all((0..extents).map(|extent| h.write(primary, extent * u64::from(EXTENT_BLOCKS)))).await;
}

/// Returns the drive and the stage of each copy of a volume's first shard.
pub(super) fn copies(h: &Harness, node: usize, volume: VolumeId) -> Vec<(DeviceId, ShardStage)> {
    let shard = ShardId { segment: SegmentId { volume, index: SegmentIndex::FIRST }, index: ShardIndex(0) };
    let process = h.cluster.machine(node).process().expect("the node is running");
    process.platform.cores.iter().flat_map(|core| core.shard_stages(shard)).collect()
}

/// Starts replacing a node's drive, and returns at one of the [`STEPS`] of the first shard's move.
async fn move_until(h: &Harness, node: usize, step: Step) -> [Rc<Drive>; 2] {
    let Step { side, stage, polls } = step;
    let drives = add_drive(h, node).await;
    fill(h).await;
    start_removal(h, node, &drives[SOURCE]).await;
    let mut has_started = false;
    loop {
        let copies = copies(h, node, h.volume_id());
        let live = copies.iter().filter(|(_, stage)| *stage == ShardStage::Live).count();
        h.ensure(live < 2, "two copies are live (V4)").await;
        if copies.len() == 2 && !has_started {
            has_started = true;
            crate::host::submit(&h.cluster, 12, &mut h.random());
        }
        if copies.contains(&(drives[side].id, stage)) {
            h.burst(polls).await;
            return drives;
        }
        h.cluster.simulation.after_steps(1).await;
    }
}

/// The only replica's node crashes at each step of a move, and restarts without one of the drives at first.
async fn crash_at_each_step(h: &Harness, absent: usize) {
    for step in STEPS {
        let drives = move_until(h, 0, step).await;
        let is_undecided =
            copies(h, 0, h.volume_id()).contains(&(drives[DESTINATION].id, ShardStage::Incoming));
        h.crash(0);
        drives[absent].device.fail();
        h.start(0);
        h.sleep_ms(6_000).await;
        h.ensure(
            !is_undecided || absent != SOURCE || h.serving().is_none(),
            "an incoming copy is served (V4)",
        )
        .await;
        h.burst(100).await;
        h.heal();
        wait_for_removal(h, &drives[SOURCE]).await;
        h.settle().await;
        h.read(0, 0).await;
    }
}

pub(super) async fn move_crashes_and_loses_source(h: &Harness) {
    crash_at_each_step(h, SOURCE).await;
}

pub(super) async fn move_crashes_and_loses_destination(h: &Harness) {
    crash_at_each_step(h, DESTINATION).await;
}

/// Either drive fails or hangs for a while at each step of a move, on the primary or a secondary.
pub(super) async fn drive_fails_during_move(h: &Harness) {
    for step in STEPS {
        let drives = move_until(h, h.random().index(2), step).await;
        let device = &drives[h.random().index(2)].device;
        if h.random().coin() {
            device.fail()
        } else {
            device.hang()
        }
        h.sleep_ms(h.random().below(7_000)).await;
        h.heal();
        wait_for_removal(h, &drives[SOURCE]).await;
        h.settle().await;
    }
}

/// A drive fails permanently during its evacuation, and no other pool can take its replica. Its removal still finishes.
pub(super) async fn evacuated_drive_is_lost(h: &Harness) {
    let [source, _] = move_until(h, h.random().index(2), STEPS[0]).await;
    source.is_broken.set(true);
    source.device.fail();
    wait_for_removal(h, &source).await;
}

/// A drive is unplugged during its evacuation, and plugged in again. It is not given up.
pub(super) async fn evacuated_drive_returns(h: &Harness) {
    let [_, node] = h.roles().await;
    let [source, _] = move_until(h, node, STEPS[0]).await;
    source.device.fail();
    let device = || h.cluster.state().devices.get(&source.id).cloned();
    h.wait("the drive to be reported missing", || device().is_none_or(|device| device.is_missing)).await;
    h.sleep_ms(10_000).await;
    h.ensure(device().is_some(), "the drive was marked lost before the rebuild delay").await;
    h.heal();
    wait_for_removal(h, &source).await;
}

/// The drives of the primary and of a secondary are replaced under load. No replica leaves the in-sync set.
pub(super) async fn replace_working_drives(h: &Harness) {
    let before = h.volume();
    for node in h.roles::<2>().await {
        let [old, _] = move_until(h, node, STEPS[0]).await;
        for _ in 0..10 {
            h.burst(100).await;
        }
        wait_for_removal(h, &old).await;
    }
    let after = h.volume();
    let is_unchanged = after.segments == before.segments && after.primary_epoch == before.primary_epoch;
    h.ensure(is_unchanged, "a move changed the volume's configuration").await;
}

/// A shard moves to a drive with a volatile cache, while its primary assumes that acknowledged writes are durable.
pub(super) async fn move_to_volatile_cache(h: &Harness) {
    let drive = add_custom_drive(h, Drive::SLABS, DeviceSettings::volatile(MIN_DEVICE_BLOCKS)).await;
    h.write(0, 0).await;
    start_removal(h, 0, &h.drive(0, 0)).await;
    wait_for_removal(h, &h.drive(0, 0)).await;
    // Unlike an overwrite that waits for its record, zeroing needs no flush of its own.
    let flushes = drive.device.flushes();
    h.path(0).write(0..1, ashlar_sim::value::Value::Zero).await.expect("zero a block");
    h.ensure(drive.device.flushes() > flushes, "the update was not flushed (V1)").await;
    h.cut_power(0);
}

/// After a move to a volatile cache, a write-through volume flushes updates although its host never asks for it.
pub(super) async fn write_through_on_volatile_cache(h: &Harness) {
    let drive = add_custom_drive(h, Drive::SLABS, DeviceSettings::volatile(MIN_DEVICE_BLOCKS)).await;
    h.write(0, 0).await;
    start_removal(h, 0, &h.drive(0, 0)).await;
    wait_for_removal(h, &h.drive(0, 0)).await;
    // The primary reopens the volume and learns of the cache, so V1 no longer causes the flush.
    h.enable_write_through().await;
    let flushes = drive.device.flushes();
    h.path(0).write(0..1, ashlar_sim::value::Value::Zero).await.expect("zero a block");
    h.ensure(drive.device.flushes() > flushes, "the update was not flushed (N16)").await;
    h.read(0, 0).await;
}

/// Full pools get a second drive each. The volume grows to their whole capacity and is written at once.
pub(super) async fn grow_after_adding_a_drive(h: &Harness) {
    set_paused(h, true).await;
    fill(h).await;
    for node in 0..2 {
        add_drive(h, node).await;
    }
    grow_to_capacity(h).await;
    fill(h).await;
}

/// Drives of random sizes are added one by one, and the volume takes all the capacity that each brings (V5).
pub(super) async fn grow_over_mixed_drives(h: &Harness) {
    for _ in 0..3 {
        set_paused(h, h.random().coin()).await;
        if !h.random().one_in(3) {
            fill(h).await;
        }
        add_custom_drive(h, h.random().between(3, 7), h.cluster.settings.drive.clone()).await;
        h.sleep_ms(h.random().below(4_000)).await;
        // Three lanes can need all of the smallest drive for their write logs and their margins.
        if h.cluster.state().pools.values().all(|pool| pool.capacity_bytes != h.volume().bytes) {
            grow_to_capacity(h).await;
        }
    }
    fill(h).await;
}

pub(super) async fn grow_to_capacity(h: &Harness) {
    let epoch = h.volume().primary_epoch;
    let bytes = h.cluster.state().pools.values().map(|pool| pool.capacity_bytes).min();
    let patch = VolumePatch { bytes, ..VolumePatch::default() };
    h.execute(Request::UpdateVolume { volume: h.volume_id(), patch }).await;
    h.wait("the resize", || h.volume().primary_epoch > epoch).await;
}

/// A new drive gets half of the data, but only once rebalancing is resumed.
pub(super) async fn rebalance_onto_new_drive(h: &Harness) {
    fill(h).await;
    set_paused(h, true).await;
    let [_, new] = add_drive(h, 0).await;
    for expected in [0, h.volume().bytes / 2] {
        h.sleep_ms(6_000).await;
        let statuses = on_agent(h, 0, async |agent| agent.engine().reporter().device_statuses().await)
            .await
            .expect("get status");
        let status =
            statuses.iter().find(|status| status.id == new.id.to_string()).expect("the drive is listed");
        let message = format!("the new drive has {} bytes instead of {expected}", status.used_bytes);
        h.ensure(status.used_bytes == expected, &message).await;
        h.ensure(status.moved_bytes == 0, "data moved back").await;
        let mut blockers = statuses.iter().filter_map(|status| status.moves.as_ref()?.blocked.as_ref());
        let is_reported = blockers.any(|reason| reason.contains("paused"));
        h.ensure(is_reported == (expected == 0), "the status does not match the pause").await;
        set_paused(h, false).await;
    }
}
