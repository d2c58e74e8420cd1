//! Shard moves and drive failures on nodes that store clones (SNAPSHOTS F2–F7).

use std::rc::Rc;

use ashlar_control::ids::VolumeId;
use ashlar_control::operator::Request;
use ashlar_control::snapshots::{Access, SnapshotRef};
use ashlar_control::state::EXTENT_BYTES;
use ashlar_control::volumes::{SpecPatch, VolumePatch};
use ashlar_store::EXTENT_BLOCKS;
use ashlar_store::lane::ShardStage;
use futures_util::future::join_all;

use super::import::{import, move_drives};
use super::moves::{
    DESTINATION, SOURCE, add_drive, copies, on_agent, set_paused, start_removal, wait_for_removal,
};
use crate::drive::Drive;
use crate::harness::Harness;
use crate::history::BLOCKS;

/// Indices into a family.
const ROOT: usize = 0;
const LEAF: usize = 2;

/// A point at which a move is interrupted: shortly after a member's copy on a drive has entered a stage.
#[derive(Clone, Copy)]
struct Step {
    /// Index into the family.
    member: usize,
    /// [`SOURCE`] or [`DESTINATION`].
    side: usize,
    stage: ShardStage,
}

const STEPS: [Step; 5] = [
    Step { member: LEAF, side: DESTINATION, stage: ShardStage::Incoming },
    Step { member: ROOT, side: SOURCE, stage: ShardStage::Retired },
    Step { member: LEAF, side: SOURCE, stage: ShardStage::Retired },
    Step { member: LEAF, side: DESTINATION, stage: ShardStage::Live },
    Step { member: ROOT, side: DESTINATION, stage: ShardStage::Live },
];

/// Creates, selects and writes a clone.
async fn written_clone(h: &Harness, source: SnapshotRef) -> VolumeId {
    h.select(h.clone_snapshot(source, Access::ReadWrite).await);
    h.overwrite().await;
    h.volume_id()
}

/// Returns the volume, a clone of it, and a clone of that. The first two have packs.
async fn create_family(h: &Harness) -> Vec<VolumeId> {
    let mut family = vec![h.volume_id()];
    h.overwrite().await;
    while family.len() <= LEAF {
        let snapshot = h.snapshot().await;
        h.overwrite().await;
        family.push(written_clone(h, snapshot).await);
    }
    family
}

async fn verify_all(h: &Harness, family: &[VolumeId]) {
    for member in family {
        h.select(*member);
        h.verify().await;
    }
}

/// Returns at the moment when a drive of the first node has a volume's first shard in `stage`.
async fn step_until(h: &Harness, volume: VolumeId, drive: &Drive, stage: ShardStage) {
    while !copies(h, 0, volume).contains(&(drive.id, stage)) {
        h.cluster.simulation.after_steps(1).await;
    }
}

/// Waits until the root's first shard is live on a drive of the first node, and checks that its clones are too.
async fn wait_for_arrival(h: &Harness, family: &[VolumeId], drive: &Drive) {
    let has_arrived = |volume: &VolumeId| copies(h, 0, *volume).contains(&(drive.id, ShardStage::Live));
    h.wait("the root's move", || has_arrived(&family[ROOT])).await;
    h.ensure(family.iter().all(has_arrived), "a clone is not with its ancestors (F2)").await;
}

/// Starts replacing the first node's drive, and returns at one of the [`STEPS`] of the first shard's move.
async fn move_until(h: &Harness, family: &[VolumeId], step: Step) -> [Rc<Drive>; 2] {
    let Step { member, side, stage } = step;
    set_paused(h, true).await;
    let drives = add_drive(h, 0).await;
    start_removal(h, 0, &drives[SOURCE]).await;
    step_until(h, family[ROOT], &drives[DESTINATION], ShardStage::Incoming).await;
    crate::host::submit(&h.cluster, 12, &mut h.random());
    step_until(h, family[member], &drives[side], stage).await;
    h.burst(20).await;
    drives
}

/// Requests the removal of a failed drive, which is refused while an in-sync replica needs it, and waits briefly.
async fn request_removal(h: &Harness, node: usize, drive: &Drive) {
    let id = drive.id;
    let _ = on_agent(h, node, async move |agent| agent.remove_device(id).await).await;
    h.sleep_ms(1_000).await;
}

/// A clone reads its inherited blocks before and after a move to a drive that is newer than the snapshot.
pub(super) async fn family_drive_is_replaced(h: &Harness) {
    h.overwrite().await;
    h.select(h.clone_snapshot(h.snapshot().await, Access::ReadWrite).await);
    h.read(0, 0).await;
    h.snapshot().await;
    h.overwrite().await;
    let [old, _] = add_drive(h, 0).await;
    start_removal(h, 0, &old).await;
    wait_for_removal(h, &old).await;
}

/// The only replica's node crashes at each step of a move, and restarts without one of the drives at first.
pub(super) async fn family_move_crashes(h: &Harness) {
    let family = create_family(h).await;
    for step in STEPS {
        let drives = move_until(h, &family, step).await;
        h.crash(0);
        h.random().pick(&drives).device.fail();
        h.start(0);
        h.sleep_ms(4_000).await;
        h.burst(100).await;
        h.heal();
        wait_for_arrival(h, &family, &drives[DESTINATION]).await;
        wait_for_removal(h, &drives[SOURCE]).await;
        h.settle().await;
        verify_all(h, &family).await;
    }
}

/// During one move, a clone is created and another is deleted or flattened.
pub(super) async fn family_moves_while_clones_change(h: &Harness) {
    let mut family = create_family(h).await;
    let source = h.volume().source().expect("the leaf is a clone");
    let [old, new] =
        move_until(h, &family, Step { member: ROOT, side: DESTINATION, stage: ShardStage::Incoming }).await;
    // Holds up the copy, but usually not long enough for the drive to count as failed.
    new.device.hang();
    if h.random().coin() {
        h.delete_volume().await
    } else {
        h.start_flatten().await
    }
    family[LEAF] = h.clone_snapshot(source, Access::ReadWrite).await;
    h.select(family[LEAF]);
    h.burst(100).await;
    h.sleep_ms(h.random().below(3_000)).await;
    h.heal();
    wait_for_arrival(h, &family, &new).await;
    wait_for_removal(h, &old).await;
    verify_all(h, &family).await;
}

/// Either drive fails permanently at some step of a move. The family is rebuilt within the pool, and then read there.
pub(super) async fn family_move_loses_a_drive(h: &Harness) {
    let family = create_family(h).await;
    let drives = move_until(h, &family, *h.random().pick(&STEPS)).await;
    let lost = h.random().pick(&drives);
    lost.is_broken.set(true);
    lost.device.fail();
    add_drive(h, 0).await;
    while h.cluster.state().devices.contains_key(&lost.id) {
        request_removal(h, 0, lost).await;
    }
    wait_for_removal(h, &drives[SOURCE]).await;
    h.settle().await;
    for member in family {
        h.select(member);
        h.switch_over(0).await;
        h.verify().await;
    }
}

/// A missing drive has the only replica of a clone. Its ancestors have others, but are not recreated in that pool.
pub(super) async fn family_waits_for_its_drive(h: &Harness) {
    let family = create_family(h).await;
    set_paused(h, true).await;
    let patch = VolumePatch::from(SpecPatch { replica_count: Some(1), ..SpecPatch::default() });
    h.execute(Request::UpdateVolume { volume: family[LEAF], patch }).await;
    h.settle().await;
    let node =
        h.roles::<3>().await.into_iter().find(|node| h.is_in_sync(*node)).expect("one replica remains");
    let [old, _] = add_drive(h, node).await;
    old.device.fail();
    h.wait("the drive to be missing", || h.cluster.state().devices[&old.id].is_missing).await;
    for _ in 0..8 {
        request_removal(h, node, &old).await;
    }
    let is_missing = family.iter().all(|id| copies(h, node, *id).is_empty());
    h.settle().await;
    verify_all(h, &family).await;
    h.ensure(is_missing, "a shard was recreated (F3)").await;
}

/// A node that has never seen a snapshot imports a family with a hidden root.
pub(super) async fn family_is_imported(h: &Harness) {
    let [from, to] = h.roles().await;
    let family = create_family(h).await;
    h.select(family[ROOT]);
    h.delete_volume().await;
    import(h, to, &move_drives(h, from, to).await).await;
    verify_all(h, &family[ROOT + 1..]).await;
    h.overwrite().await;
}

/// Clones are provisioned beyond the size of their source's drive, and are all written. Rebalancing is paused.
pub(super) async fn family_outgrows_its_drive(h: &Harness) {
    set_paused(h, true).await;
    h.overwrite().await;
    let capacity = h.cluster.state().pools.values().map(|pool| pool.capacity_bytes).sum::<u64>();
    // With fewer, the families could not always be divided among the drives, and a clone would be refused (C33).
    for _ in 0..3 {
        add_drive(h, 0).await;
    }
    let snapshot = h.snapshot().await;
    for _ in 0..capacity.div_ceil(h.volume().bytes) {
        h.select(h.clone_snapshot(snapshot, Access::ReadWrite).await);
        let path = h.path(h.primary().await);
        // Smaller writes would allocate no homes.
        let firsts = (0..h.volume().bytes / EXTENT_BYTES).map(|extent| extent * u64::from(EXTENT_BLOCKS));
        for result in join_all(firsts.map(|first| path.write(first..first + BLOCKS, h.value()))).await {
            h.ensure(result.is_ok(), &format!("a write failed: {result:?}")).await;
        }
    }
}
