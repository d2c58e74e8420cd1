//! The upgrade from version 0.4. Its devices are imitated by clearing the feature of devices that were closed cleanly.

use ashlar_agent::VersionedState;
use ashlar_control::{Command, FeatureLevel};
use ashlar_io::BLOCK_BYTES;
use ashlar_sim::disk::Content;
use ashlar_store::format::Superblock;

use crate::drive::Drive;
use crate::faults::shut_down;
use crate::harness::Harness;

/// Maximum number of executor steps between the finalization and a crash, which spans the conversion.
const CRASH_STEPS_MAX: u64 = 3_000;

fn revert_superblock(drive: &Drive) {
    for address in drive.layout.superblocks() {
        let content = drive.device.peek(address);
        let copy =
            Superblock::decode(content.bytes().unwrap_or_default(), address).expect("decode superblock");
        let mut block = vec![0; BLOCK_BYTES];
        Superblock { write_log: false, ..copy }.encode(&mut block, address);
        drive.device.poke(address, Content::new(block));
    }
}

fn is_converted(drive: &Drive) -> bool {
    drive.superblock().is_some_and(|superblock| superblock.write_log)
}

fn blocks_written(h: &Harness) -> u64 {
    let on_drive =
        |drive: &Drive| drive.device.counts().values().map(|counts| counts.blocks_written).sum::<u64>();
    h.cluster.drives().iter().map(|drive| on_drive(drive)).sum()
}

/// Stops the nodes one by one, and leaves them as version 0.4 would. The feature level of a running cluster never
/// decreases, so the control plane is restored from a backup at level 13.
async fn stop_as_previous_version(h: &Harness) {
    for machine in &h.cluster.machines() {
        shut_down(&h.cluster, machine).await;
        h.kill(machine.index);
    }
    for drive in &h.cluster.drives() {
        revert_superblock(drive);
    }
    let VersionedState { revision, mut state } = h.cluster.versioned_state();
    state.feature_level = FeatureLevel(13);
    h.cluster.bootstrap(&h.cluster.machine(0), Some(VersionedState { revision, state }));
}

async fn finalize(h: &Harness) {
    while !h.operator.propose(Command::SetFeatureLevel { level: FeatureLevel::NEWEST }).await {
        h.sleep_ms(100).await;
    }
}

/// Nothing is written to a drive until the upgrade is finalized. A node then crashes during its conversion.
pub(super) async fn drives_are_converted_after_finalization(h: &Harness) {
    h.write(h.primary().await, 0).await;
    let [_, secondary] = h.roles().await;
    stop_as_previous_version(h).await;
    let written = blocks_written(h);
    h.heal();
    h.wait("all nodes to register", || {
        let state = h.cluster.state();
        state.nodes.values().all(|node| state.members.contains_key(&node.member))
    })
    .await;
    h.sleep_ms(10_000).await;
    h.ensure(blocks_written(h) == written, "a drive was written before the finalization").await;
    let state = h.cluster.state();
    h.ensure(state.volumes.is_empty(), "a node has reported its volumes before the finalization").await;
    h.ensure(state.devices.values().all(|device| !device.is_missing), "a held drive counts as missing").await;

    finalize(h).await;
    h.cluster.simulation.after_steps(h.random().below(CRASH_STEPS_MAX)).await;
    h.crash(secondary);
    h.settle().await;
    h.ensure(h.cluster.drives().iter().all(|drive| is_converted(drive)), "a drive was not converted").await;
    h.read(h.primary().await, 0).await;
}

/// A drive that was absent during the upgrade is converted when it returns.
pub(super) async fn late_drive_is_converted(h: &Harness) {
    h.write(h.primary().await, 0).await;
    let [_, secondary] = h.roles().await;
    stop_as_previous_version(h).await;
    let late = h.drive(secondary, 0);
    late.device.fail();
    for machine in &h.cluster.machines() {
        h.start(machine.index);
    }
    finalize(h).await;
    h.wait("the drive to be missing", || h.cluster.state().devices[&late.id].is_missing).await;
    h.settle().await;
    h.ensure(is_converted(&late), "the late drive was not converted").await;
    h.read(h.primary().await, 0).await;
}
