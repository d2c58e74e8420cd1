//! Disaster recovery (PROTOCOL R10, CONTROL C13).

use ashlar_agent::VersionedState;
use ashlar_control::Command;
use ashlar_control::cluster::FeatureLevel;
use ashlar_control::nodes::NodeCommand;
use ashlar_control::operator::Request;
use ashlar_control::recovery::{self, Backup, RecoveryCommand, Revision};
use ashlar_control::replicas::ReplicaCommand;
use ashlar_control::volumes::{SpecPatch, VolumePatch};
use futures_util::future::join;

use super::moves::set_paused;
use crate::database::StateDisk;
use crate::harness::Harness;

/// The control plane is restored after a resize, before any node has created the new segment.
pub(super) async fn restore_after_resize(h: &Harness) {
    let backup = h.cluster.versioned_state();
    h.delay(|command| matches!(command, Command::Replica(ReplicaCommand::ChangePrimaries { .. })));
    h.grow().await;
    h.wait_for_delayed().await;
    let bytes = h.volume().bytes;
    h.cluster.bootstrap(&h.cluster.machine(0), Some(backup));
    h.settle().await;
    h.ensure(h.volume().bytes == bytes, "the resize was lost").await;
    let is_blank = h.volume().segments[1].replicas.values().any(|replica| replica.is_blank);
    h.ensure(!is_blank, "a served segment is still marked as blank (R10)").await;
}

/// The backup precedes the finalization of an upgrade, on which the guarantees of the running cluster depend.
pub(super) async fn restore_keeps_the_feature_level(h: &Harness) {
    let mut backup = h.cluster.versioned_state();
    backup.state.feature_level = FeatureLevel::OLDEST;
    h.cluster.bootstrap(&h.cluster.machine(0), Some(backup));
    h.wait("the adoption", || {
        h.cluster.state().node_reports.is_some() && !h.cluster.state().volumes.is_empty()
    })
    .await;
    h.ensure(h.cluster.state().feature_level == FeatureLevel::NEWEST, "the finalization was undone (C13)")
        .await;
}

/// The backup lists a replica as in sync that has missed writes since.
pub(super) async fn restore_after_replica_failure(h: &Harness) {
    let backup = h.cluster.versioned_state();
    let [primary, stale] = h.roles().await;
    h.make_stale(stale).await;
    h.drive(primary, 0).device.fail();
    h.cluster.bootstrap(&h.cluster.machine(primary), Some(backup));
    h.start(stale);
    h.wait("the adoption", || !h.cluster.state().volumes.is_empty()).await;
    h.ensure(!h.is_in_sync(stale), "a stale replica was adopted as in sync (R10)").await;
}

/// The backup lists a volume that has been deleted since, and of which only a stale replica is left.
pub(super) async fn restore_after_deletion(h: &Harness) {
    let backup = h.cluster.versioned_state();
    let volume = h.volume_id();
    let [primary, stale] = h.roles().await;
    h.make_stale(stale).await;
    h.cluster.history(volume).may_be_deleted = true;
    h.execute(Request::DeleteVolume { volume }).await;
    h.wait("the current replica to be freed", || h.cluster.state().tombstones.len() == 1).await;
    h.cluster.bootstrap(&h.cluster.machine(primary), Some(backup));
    h.start(stale);
    h.wait("the reports", || {
        let state = h.cluster.state();
        state.node_reports.is_some() && recovery::unreported_nodes(&state).is_empty()
    })
    .await;
    h.ensure(h.cluster.state().volumes.is_empty(), "a stale replica of a deleted volume was adopted (R10)")
        .await;
}

/// A restore undoes a deletion after the primary has closed the volume, but before the replicas are freed.
pub(super) async fn restore_revives_closed_volume(h: &Harness) {
    let primary = h.primary().await;
    let volume = h.volume_id();
    let backup = h.cluster.versioned_state();
    let epoch = h.volume().primary_epoch;
    let process = h.cluster.machine(primary).process().expect("primary is running");
    let open_epoch = || process.agent.get().and_then(|agent| agent.open_epoch(volume));
    h.cluster.history(volume).may_be_deleted = true;
    h.execute(Request::DeleteVolume { volume }).await;
    while open_epoch().is_some() {
        h.sleep_ms(1).await;
    }
    h.cluster.bootstrap(&h.cluster.machine(primary), Some(backup));
    h.wait("the reports", || recovery::unreported_nodes(&h.cluster.state()).is_empty()).await;
    // With some seeds, garbage collection comes first.
    if h.cluster.state().volumes.contains_key(&volume) {
        h.cluster.simulation.cover("deletions undone");
        h.primary().await;
        h.ensure(open_epoch() != Some(epoch), "a volume was opened twice in one epoch (R1)").await;
    }
}

/// A volume is adopted and deleted before a node reports a replica that was removed after the backup.
pub(super) async fn deletion_before_last_report(h: &Harness) {
    let backup = h.cluster.versioned_state();
    let volume = h.volume_id();
    let [primary, stale] = h.roles().await;
    h.make_stale(stale).await;
    let patch = VolumePatch::from(SpecPatch { replica_count: Some(1), ..SpecPatch::default() });
    h.execute(Request::UpdateVolume { volume, patch }).await;
    h.wait("the removal of the replica", || h.volume().segments[0].replicas.len() == 1).await;
    // The primary persists the record asynchronously.
    h.sleep_ms(1_000).await;
    h.cluster.bootstrap(&h.cluster.machine(primary), Some(backup));
    h.wait("the other reports", || recovery::unreported_nodes(&h.cluster.state()).len() == 1).await;
    h.wait("the adoption", || !h.cluster.state().volumes.is_empty()).await;
    h.cluster.history(volume).may_be_deleted = true;
    h.execute(Request::DeleteVolume { volume }).await;
    // Several rounds of garbage collection.
    h.sleep_ms(10_000).await;
    h.start(stale);
    h.wait("the last report", || recovery::unreported_nodes(&h.cluster.state()).is_empty()).await;
    h.ensure(h.cluster.state().known_volumes().next().is_none(), "a deleted volume was revived (R10)").await;
}

/// A node is still recording a new replica when the control plane is restored. Unless its report waits for that, no
/// tombstone is ever created for the replica.
pub(super) async fn restore_during_replica_creation(h: &Harness) {
    let backup = h.cluster.versioned_state();
    let volume = h.volume_id();
    let [_, second, new] = h.roles().await;
    // The partition below must not separate the leader from either node.
    let leader = || h.cluster.leader().map(|leader| leader.environment.machine);
    if leader() == Some(new) {
        h.kill(new);
        h.wait("another leader", || leader().is_some()).await;
        h.settle().await;
    }
    if leader() == h.serving() {
        h.switch_over(second).await;
    }
    let primary = h.primary().await;
    let machine = h.cluster.machine(new);
    // The node learns of the replica from the leader, and its disk stalls before the primary's request arrives.
    h.cluster.network.partition(primary, new);
    let patch = VolumePatch::from(SpecPatch { replica_count: Some(3), ..SpecPatch::default() });
    h.execute(Request::UpdateVolume { volume, patch }).await;
    h.wait("the new replica", || h.volume().segments[0].replicas.len() == 3).await;
    h.sleep_ms(500).await;
    machine.state_disk.set(StateDisk::Stalled);
    h.cluster.network.heal();
    h.sleep_ms(3_000).await;
    h.cluster.bootstrap(&h.cluster.machine(primary), Some(backup));
    h.wait("the other reports", || recovery::unreported_nodes(&h.cluster.state()).len() <= 1).await;
    h.sleep_ms(3_000).await;
    let is_awaited = recovery::unreported_nodes(&h.cluster.state()).contains(&machine.name);
    h.ensure(is_awaited, "a node has reported without the replica that it was creating (R10)").await;
    machine.state_disk.set(StateDisk::Healthy);
}

/// The control plane is restored while a primary is persisting the removal of a replica. Its report still lists that
/// replica as in sync, so it must not write without it.
pub(super) async fn restore_during_replica_removal(h: &Harness) {
    let backup = h.cluster.versioned_state();
    let [primary, stale] = h.roles().await;
    let machine = h.cluster.machine(primary);
    let path = h.path(primary);
    // An unrelated commit keeps the dispatcher from seeing the removal, whose record would delay its report.
    h.cluster.frozen_machine.set(Some(primary));
    set_paused(h, true).await;
    h.sleep_ms(500).await;
    machine.state_disk.set(StateDisk::Stalled);
    h.kill(stale);
    h.wait("the replica's removal", || !h.is_in_sync(stale)).await;
    h.sleep_ms(500).await;
    h.cluster.bootstrap(&machine, Some(backup));
    h.cluster.frozen_machine.take();
    h.wait("the primary's report", || {
        !recovery::unreported_nodes(&h.cluster.state()).contains(&machine.name)
    })
    .await;
    machine.state_disk.set(StateDisk::Healthy);
    let write = async {
        let is_written = path.write(0..1, h.value()).await.is_ok();
        let is_adopted = !h.cluster.state().volumes.is_empty();
        h.ensure(is_adopted || !is_written, "a write skipped a replica that was reported in sync (R10)")
            .await;
    };
    let restart = async {
        h.sleep_ms(3_000).await;
        h.start(stale);
    };
    join(write, restart).await;
}

/// A replica node is destroyed along with the control plane. The volume is adopted once the node is marked lost.
pub(super) async fn mark_node_lost(h: &Harness) {
    let backup = h.cluster.versioned_state();
    let [first, second, spare] = h.roles().await;
    h.switch_over(second).await;
    h.burst(300).await;
    let lost = *h.random().pick(&[first, second]);
    let node = h.node_id(lost);
    h.cut_power(lost);
    h.cluster.machine(lost).is_retired.set(true);
    h.cluster.bootstrap(&h.cluster.machine(spare), Some(backup));
    h.wait("the other reports", || recovery::unreported_nodes(&h.cluster.state()).len() == 1).await;
    h.ensure(h.cluster.state().volumes.is_empty(), "the volume was adopted without consent (R10)").await;
    for command in [
        Command::Recovery(RecoveryCommand::MarkNodeLost { node }),
        Command::Node(NodeCommand::Remove { node }),
    ] {
        h.ensure(h.operator.propose(command).await, "failed to give up the node").await;
    }
}

/// The operator promotes a stale replica. The abandoned writes stay lost when their node returns (PROTOCOL R15).
pub(super) async fn forced_promotion(h: &Harness) {
    let [last, stale] = h.roles().await;
    let volume = h.volume_id();
    let from = h.node_id(stale);
    h.write(last, 0).await;
    let before = h.cluster.history(volume).clone();
    h.make_stale(stale).await;
    h.write(last, 1).await;
    h.kill(last);
    h.start(stale);
    h.ensure_unavailable("a stale replica is served without consent (R15)").await;
    let request = Request::RecoverVolume { volume, from };
    h.ensure(!h.operator.execute(&request).await, "a node that may return was given up (R38)").await;
    *h.cluster.history(volume) = before;
    h.operator.declare_absent_lost(volume).await;
    h.execute(request).await;
    h.read(h.primary().await, 0).await;
}

/// All state directories are lost, in some runs before the drives have recorded that a replica fell out of sync.
/// `cluster recover` restores the roster from the drives.
pub(super) async fn recover_from_drives(h: &Harness) {
    // The first backup of the volume's record is asynchronous.
    h.sleep_ms(1_000).await;
    let nodes: [_; 3] = h.roles().await;
    h.burst(300).await;
    h.make_stale(*h.random().pick(&nodes)).await;
    h.burst(300).await;
    reinstall_and_recover(h, *h.random().pick(&nodes)).await;
}

/// Erases all state directories, and recreates the control plane from the drives of `founder`.
pub(super) async fn reinstall_and_recover(h: &Harness, founder: usize) {
    for machine in &h.cluster.machines() {
        h.cluster.reinstall(machine);
    }
    h.heal();
    let founder = h.cluster.machine(founder);
    let roster = || {
        let process = founder.process()?;
        let (_, stored) = process.agent.get()?.stored_clusters().ok()?.pop_first()?;
        stored.roster
    };
    h.wait("the roster", || roster().is_some()).await;
    let Backup { incarnation, state } =
        Backup::decode(roster().unwrap_or_default().as_bytes()).expect("decode roster");
    let revision = Revision { incarnation, revision: state.revision };
    h.cluster.bootstrap(&founder, Some(VersionedState { revision, state }));
}

/// A volume is renamed after the last backup of the control plane (PROTOCOL R10).
pub(super) async fn new_name_survives_a_restore(h: &Harness) {
    let backup = h.cluster.versioned_state();
    let name = "renamed".to_owned();
    h.write(h.primary().await, 0).await;
    h.operator
        .propose(Command::update_volume(
            h.volume_id(),
            VolumePatch { name: Some(name.clone()), ..VolumePatch::default() },
        ))
        .await;
    // Nodes store their records in the background.
    h.sleep_ms(2_000).await;
    for node in 0..3 {
        h.cut_power(node);
    }
    h.cluster.bootstrap(&h.cluster.machine(0), Some(backup));
    h.settle().await;
    h.ensure(h.volume().name == name, "the volume has its old name again").await;
}
