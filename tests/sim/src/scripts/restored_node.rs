//! Nodes that are restored from an image of their drives and their state directory (PROTOCOL R40).

use std::time::Duration;

use ashlar_agent::ImportOptions;
use ashlar_control::Command;
use ashlar_control::health::{Kind, Object};
use ashlar_control::integrity::IntegrityCommand;
use ashlar_control::operator::Request;
use ashlar_control::raft::MemberChange;
use ashlar_control::state::{EventKind, NodeChange};
use ashlar_control::volumes::{SpecPatch, VolumePatch};
use ashlar_store::EXTENT_BLOCKS;
use serde_json::{Value, json};

use super::import::{import, move_drives};
use super::integrity::mark_lost;
use super::moves::on_agent;
use super::resync::is_addition;
use super::setup::ONE_DRIVE;
use crate::cluster::MachineImage;
use crate::harness::Harness;
use crate::health;

/// One block in each shard.
const BLOCKS: [u64; 2] = [0, EXTENT_BLOCKS as u64];

/// Writes and flushes, and lets one second pass.
async fn write_durably(h: &Harness) {
    let primary = h.primary().await;
    for block in BLOCKS {
        h.write(primary, block).await;
    }
    h.ensure(h.path(primary).flush().await.is_ok(), "the flush failed").await;
    h.sleep_ms(1_000).await;
}

async fn read_back(h: &Harness) {
    h.settle().await;
    for block in BLOCKS {
        h.read(h.primary().await, block).await;
    }
}

/// Takes images of machines that are running, after which the volume is written again.
async fn take_images(h: &Harness, nodes: &[usize]) -> Vec<(usize, MachineImage)> {
    h.cluster.settings.replica_wait.set(Some(Duration::from_secs(2)));
    write_durably(h).await;
    let images = nodes.iter().map(|node| (*node, h.cluster.machine(*node).image())).collect();
    write_durably(h).await;
    images
}

/// Crashes all machines, and restores some.
fn restore(h: &Harness, images: Vec<(usize, MachineImage)>) {
    for machine in h.cluster.machines() {
        h.crash(machine.index);
    }
    for (node, image) in images {
        h.cluster.restore_image(&h.cluster.machine(node), image);
    }
}

fn rollbacks(h: &Harness) -> usize {
    let state = h.cluster.state();
    let events = state.events.values();
    events
        .filter(|event| matches!(event.kind, EventKind::Node { change: NodeChange::RolledBack, .. }))
        .count()
}

/// Returns the node that the remedy of the stopped volume names first.
fn offered_node(h: &Harness) -> Option<usize> {
    let mut found = health::conditions(&*h.cluster.leader()?)?.into_iter();
    let volume = Object::Volume(h.volume_id());
    let remedy = found.find(|found| found.kind == Kind::VolumeUnavailable && found.object == volume)?.remedy;
    remedy.split("--from n").nth(1)?.split(' ').next()?.parse().ok()
}

/// Recovers the stopped volume from `node`, which health must offer. That gives up the writes of the other side.
async fn follow_remedy(h: &Harness, node: usize) {
    h.wait("the remedy", || offered_node(h) == Some(node)).await;
    h.execute(Request::RecoverVolume { volume: h.volume_id(), from: h.node_id(node) }).await;
    h.cluster.history(h.volume_id()).writes.clear();
    write_durably(h).await;
    read_back(h).await;
}

/// Imports the restored drives of `from`, which takes a declaration that its current ones are lost.
async fn import_image(h: &Harness, from: usize, to: usize) {
    let drives = move_drives(h, from, to).await;
    let is_imported = h.operator.import(&h.cluster.machine(to), &drives, ImportOptions::default()).await;
    h.ensure(!is_imported, "an image was imported although its node may have newer drives (R40)").await;
    mark_lost(h, from).await;
    import(h, to, &drives).await;
}

/// Empties a node's state directory, joins it again, and removes its previous membership.
async fn reinstall(h: &Harness, node: usize) {
    let machine = h.cluster.machine(node);
    let member = machine.identity.get().expect("the machine is a member").id;
    h.cluster.reinstall(&machine);
    h.heal();
    h.wait("the node to join", || machine.identity.get().is_some()).await;
    while h.cluster.state().members.contains_key(&member) {
        if let Some(leader) = h.cluster.leader() {
            let removal = MemberChange::Remove([member].into());
            leader.environment.raft.submit(|leader| leader.change_members(&removal).ok()).await;
        }
        h.sleep_ms(100).await;
    }
}

/// Only the node without a replica knows of the rollback. The volume waits for the other replica.
pub(super) async fn restored_node_waits_for_the_other_replica(h: &Harness) {
    let [primary, secondary, witness] = h.roles().await;
    let older = *h.random().pick(&[primary, secondary]);
    restore(h, take_images(h, &[older]).await);
    h.start(older);
    h.sleep_ms(h.random().below(3_000)).await;
    h.start(witness);
    for _ in 0..2 {
        h.ensure_unavailable("a node that was restored from an image serves its old data (R40)").await;
    }
    read_back(h).await;
    h.ensure(rollbacks(h) == 1, "the rollback was not reported once").await;
}

/// Any node is restored, from an image that was taken while it ran or was stopped, and all start in any order.
pub(super) async fn restored_node_is_resynced(h: &Harness) {
    let mut nodes = Vec::from_iter(h.cluster.machines().iter().map(|machine| machine.index));
    let older = *h.random().pick(&nodes);
    write_durably(h).await;
    if h.random().coin() {
        h.crash(older);
    }
    let image = h.cluster.machine(older).image();
    h.settle().await;
    write_durably(h).await;
    if h.random().coin() {
        restore(h, vec![(older, image)]);
    } else {
        h.cluster.restore_image(&h.cluster.machine(older), image);
    }
    while !nodes.is_empty() {
        h.start(nodes.swap_remove(h.random().index(nodes.len())));
        h.sleep_ms(h.random().below(2_000)).await;
    }
    h.sleep_ms(2_000).await;
    read_back(h).await;
    if h.is_in_sync(older) {
        h.switch_over(older).await;
        read_back(h).await;
    }
}

/// A volume is created and another deleted after the image was taken. The final audit looks for leftovers.
pub(super) async fn restored_node_frees_deleted_volumes(h: &Harness) {
    let older = h.primary().await;
    let images = take_images(h, &[older]).await;
    h.delete_volume().await;
    h.create_volume(super::setup::VOLATILE_TRIPLE).await;
    h.settle().await;
    write_durably(h).await;
    restore(h, images);
    read_back(h).await;
}

/// A quorum is restored, so the old data is served, and hosts make more writes than were lost. The primary restarts
/// before the newer replica returns.
pub(super) async fn restored_quorum_does_not_overwrite_the_newer_replica(h: &Harness) {
    let [older, newer, witness] = h.roles().await;
    h.sleep_ms(10_000).await;
    restore(h, take_images(h, &[older, witness]).await);
    h.start(older);
    h.start(witness);
    h.wait("a takeover without the newer replica", || h.serving().is_some() && !h.is_in_sync(newer)).await;
    for _ in 0..3 {
        write_durably(h).await;
    }
    h.kill(older);
    h.start(older);
    h.wait("a primary", || h.serving().is_some()).await;
    h.start(newer);
    h.wait("the rollback or a resync", || h.volume().integrity.is_stopped() || h.is_in_sync(newer)).await;
    h.ensure(!h.is_in_sync(newer), "the newer replica was overwritten (R40)").await;
    h.ensure_unavailable("a volume is served despite a known rollback (R40)").await;
    follow_remedy(h, newer).await;
}

/// No other replica exists, so the old data is served only once an operator has accepted the loss.
pub(super) async fn restored_only_replica_stops_the_volume(h: &Harness) {
    let older = h.primary().await;
    restore(h, take_images(h, &[older]).await);
    h.heal();
    h.ensure_unavailable("a node that was restored from an image serves its old data (R40)").await;
    follow_remedy(h, older).await;
}

/// The node has lost its own marks, so only the positions of its drives can be compared.
pub(super) async fn restored_drives_of_a_reinstalled_node_are_recognized(h: &Harness) {
    let older = h.primary().await;
    let images = take_images(h, &[older]).await;
    let is_restored = !h.random().one_in(4);
    if is_restored {
        restore(h, images);
    }
    reinstall(h, older).await;
    if is_restored {
        h.ensure_unavailable("a reinstalled node serves the old data of its drives (R40)").await;
        follow_remedy(h, older).await;
    }
    read_back(h).await;
    h.ensure(rollbacks(h) == usize::from(is_restored), "the rollbacks were miscounted").await;
}

/// A node was reinstalled with an image of its drives by mistake, and gets its current ones back. No write is lost.
pub(super) async fn current_drives_return_after_an_image(h: &Harness) {
    let node = h.primary().await;
    let images = take_images(h, &[node]).await;
    let current = h.cluster.machine(node).image();
    restore(h, images);
    reinstall(h, node).await;
    h.wait("the remedy", || offered_node(h) == Some(node)).await;
    h.cluster.restore_image(&h.cluster.machine(node), current);
    reinstall(h, node).await;
    h.ensure_unavailable("a stopped volume was resumed without an operator (R40)").await;
    h.execute(Request::RecoverVolume { volume: h.volume_id(), from: h.node_id(node) }).await;
    read_back(h).await;
}

/// The later snapshot would have the contents of the image.
pub(super) async fn snapshots_that_an_image_lacks_are_deleted(h: &Harness) {
    let [older, other] = h.roles().await;
    write_durably(h).await;
    let kept = h.snapshot().await;
    let images = take_images(h, &[older]).await;
    let lost = h.snapshot().await;
    h.cluster.snapshots.borrow_mut().allow_deletion(lost.snapshot, None);
    restore(h, images);
    let mut node = older;
    if h.random().coin() {
        // The node is restarted after it has seen the current records, but before it has reported the image.
        h.heal();
        h.delay(|command| matches!(command, Command::Integrity(IntegrityCommand::ReportRestoredNode { .. })));
        h.wait_for_delayed().await;
        h.sleep_ms(1_000).await;
        h.cluster.delayed.take();
        h.crash(older);
    } else if h.random().coin() {
        for machine in h.cluster.machines().iter().filter(|machine| machine.index != older) {
            h.start(machine.index);
        }
        import_image(h, older, other).await;
        node = other;
    }
    h.heal();
    follow_remedy(h, node).await;
    let listed = Vec::from_iter(h.volume().history.listed().map(|(_, snapshot)| snapshot.id));
    h.ensure(listed == [kept.snapshot], "the snapshots are not those of the image (R40)").await;
}

/// The other replica is lost before it has resynced the restored one. In some runs, the image is of a replica that had
/// already missed a snapshot.
pub(super) async fn stale_image_keeps_its_snapshots(h: &Harness) {
    let [other, older] = h.roles().await;
    write_durably(h).await;
    let kept = h.snapshot().await;
    let mut lost = Vec::new();
    let images = if h.random().coin() {
        take_images(h, &[older]).await
    } else {
        h.make_stale(older).await;
        lost.push(h.snapshot().await);
        h.delay(is_addition);
        h.start(older);
        h.wait_for_delayed().await;
        let image = h.cluster.machine(older).image();
        h.settle().await;
        vec![(older, image)]
    };
    lost.push(h.snapshot().await);
    write_durably(h).await;
    restore(h, images);
    for machine in h.cluster.machines().iter().filter(|machine| machine.index != other) {
        h.start(machine.index);
    }
    h.wait("the report of the image", || rollbacks(h) == 1).await;
    mark_lost(h, other).await;
    for source in lost {
        h.cluster.snapshots.borrow_mut().allow_deletion(source.snapshot, None);
    }
    follow_remedy(h, older).await;
    let listed = Vec::from_iter(h.volume().history.listed().map(|(_, snapshot)| snapshot.id));
    h.ensure(listed == [kept.snapshot], "the snapshots are not those of the image (R40)").await;
}

/// The restored replica is the one that is listed as in sync, and the operator names its node.
pub(super) async fn stale_replica_that_is_newer_than_the_image_is_kept(h: &Harness) {
    let [older, newer] = h.roles().await;
    let images = take_images(h, &[older]).await;
    h.make_stale(newer).await;
    write_durably(h).await;
    restore(h, images);
    h.heal();
    h.wait("the remedy", || offered_node(h) == Some(newer)).await;
    h.execute(Request::RecoverVolume { volume: h.volume_id(), from: h.node_id(older) }).await;
    h.ensure(h.is_in_sync(newer), "the image was preferred to a newer replica (R40)").await;
    h.cluster.history(h.volume_id()).writes.clear();
    write_durably(h).await;
    read_back(h).await;
}

/// The other replica was stale before the image was taken, and the operator names its node.
pub(super) async fn image_that_is_newer_than_the_stale_replica_is_kept(h: &Harness) {
    let [restored, stale] = h.roles().await;
    h.make_stale(stale).await;
    let images = take_images(h, &[restored]).await;
    restore(h, images);
    h.heal();
    h.wait("the remedy", || offered_node(h).is_some()).await;
    h.ensure(offered_node(h) == Some(restored), "an older replica is offered before the image (R40)").await;
    h.execute(Request::RecoverVolume { volume: h.volume_id(), from: h.node_id(stale) }).await;
    h.ensure(h.is_in_sync(restored), "an older replica was preferred to the image (R40)").await;
    h.cluster.history(h.volume_id()).writes.clear();
    write_durably(h).await;
    read_back(h).await;
}

/// In some runs, the node has lost its own marks since its last write.
pub(super) async fn imported_image_is_recognized(h: &Harness) {
    let [older, to] = h.roles().await;
    let images = take_images(h, &[older]).await;
    if h.random().coin() {
        h.kill(older);
        h.cluster.machine(older).progress.replace(Some(Vec::new()));
        h.settle().await;
        h.sleep_ms(2_000).await;
    }
    for (node, image) in images {
        h.cluster.restore_image(&h.cluster.machine(node), image);
    }
    import_image(h, older, to).await;
    h.ensure_unavailable("an imported image is served (R40)").await;
    follow_remedy(h, to).await;
}

/// A process cannot be copied, so a peer gets the mark that the process would have sent before it was set back.
pub(super) async fn resumed_node_notices_its_rollback(h: &Harness) {
    let [resumed, witness] = h.roles().await;
    write_durably(h).await;
    h.sleep_ms(10_000).await;
    let node = h.node_id(resumed);
    let progress = h.cluster.machine(witness).progress.borrow().clone().expect("the witness has marks");
    let progress: Value = serde_json::from_slice(&progress).expect("decode marks");
    let old = &progress["peers"][node.to_string()];
    let mut new = old.clone();
    new["writes"] = json!(old["writes"].as_u64().expect("the mark counts writes") + 2);
    let swap = json!({ "swap_mark": { "node": node, "old": old, "new": new } });
    let request = serde_json::from_value(json!({ "node": h.node_id(witness), "operation": swap }));
    let request = request.expect("decode request");
    on_agent(h, witness, async |agent| drop(agent.serve_agent(request).await.expect("store the mark"))).await;
    h.sleep_ms(3_000).await;
    h.ensure(rollbacks(h) == 1, "an idle node has not noticed its rollback (R40)").await;
    follow_remedy(h, resumed).await;
}

/// The image is of a single-node cluster, so it forms a quorum alone and has no peers.
pub(super) async fn image_from_before_the_other_nodes_is_recognized(h: &Harness) {
    let images = take_images(h, &[0]).await;
    for _ in 0..2 {
        h.cluster.start(&h.cluster.add_machine(ONE_DRIVE));
    }
    h.wait("the new nodes", || h.cluster.state().nodes.len() == 3).await;
    h.settle().await;
    let patch = VolumePatch::from(SpecPatch { replica_count: Some(3), ..SpecPatch::default() });
    h.execute(Request::UpdateVolume { volume: h.volume_id(), patch }).await;
    h.settle().await;
    write_durably(h).await;
    for (node, image) in images {
        h.cluster.restore_image(&h.cluster.machine(node), image);
    }
    h.sleep_ms(h.random().below(10_000)).await;
    h.start(0);
    h.wait("the report of the image", || rollbacks(h) == 1).await;
    read_back(h).await;
}

/// A member that has forgotten entries does not vote until the others have repaired it (CONTROL C84).
pub(super) async fn restored_voter_is_repaired(h: &Harness) {
    let [_, absent, older] = h.roles().await;
    let images = take_images(h, &[older]).await;
    h.grow().await;
    h.sleep_ms(1_000).await;
    restore(h, images);
    for machine in h.cluster.machines().iter().filter(|machine| machine.index != absent) {
        h.start(machine.index);
    }
    h.wait("the member to stop", || h.cluster.machine(older).is_member_discarded()).await;
    read_back(h).await;
}
