//! Deletions and settings that a recovery of the control plane must not undo (CONTROL C13).

use ashlar_agent::VersionedState;
use ashlar_control::credentials::{self, Credential, CredentialCommand, CredentialRole};
use ashlar_control::operator::Request;
use ashlar_control::{Command, recovery};

use super::moves::on_agent;
use super::recovery::reinstall_and_recover;
use crate::harness::Harness;

/// Does what the API does before it acknowledges a deletion.
async fn acknowledge(h: &Harness) {
    let node = h.cluster.leader().expect("the cluster has a leader").environment.machine;
    on_agent(h, node, async |agent| agent.store_committed().await.expect("store the deletion")).await;
}

/// At once loses all state directories, and restores `backup` or recovers from the drives.
async fn recover(h: &Harness, founder: usize, backup: VersionedState) {
    if h.random().coin() {
        reinstall_and_recover(h, founder).await;
    } else {
        for machine in &h.cluster.machines() {
            h.cluster.reinstall(machine);
        }
        h.cluster.bootstrap(&h.cluster.machine(founder), Some(backup));
        h.heal();
    }
    h.wait("the end of the recovery", || {
        let state = h.cluster.state();
        recovery::unreported_nodes(&state).is_empty() && state.adoptions.is_empty()
    })
    .await;
}

/// Stops the node with the only replica, and returns one that keeps running.
async fn stop_primary(h: &Harness) -> usize {
    // The first backup of the volume's record is asynchronous.
    acknowledge(h).await;
    let [primary, other] = h.roles().await;
    h.crash(primary);
    h.wait("the node to be down", || h.cluster.state().is_down(h.node_id(primary))).await;
    other
}

/// The volume is deleted just before the loss, long before it, or while its only node is down.
pub(super) async fn deleted_volume_stays_deleted(h: &Harness) {
    h.write(h.primary().await, 0).await;
    let backup = h.cluster.versioned_state();
    let volume = h.volume_id();
    let is_down = h.random().coin();
    let founder = if is_down { stop_primary(h).await } else { h.random().index(3) };
    h.cluster.history(volume).may_be_deleted = true;
    h.execute(Request::DeleteVolume { volume }).await;
    acknowledge(h).await;
    h.sleep_ms(*h.random().pick(&[0, 10_000])).await;
    recover(h, founder, backup).await;
    h.ensure(h.cluster.state().volumes.is_empty(), "a deleted volume has returned (C13)").await;
}

/// The snapshot is deleted just before the loss, or while its only node is down.
pub(super) async fn deleted_snapshot_stays_deleted(h: &Harness) {
    h.overwrite().await;
    let deleted = h.snapshot().await;
    h.overwrite().await;
    let kept = h.snapshot().await;
    let backup = h.cluster.versioned_state();
    let founder = if h.random().coin() { stop_primary(h).await } else { h.random().index(3) };
    h.delete_snapshot(deleted).await;
    acknowledge(h).await;
    recover(h, founder, backup).await;
    let listed = Vec::from_iter(h.volume().history.listed().map(|(_, snapshot)| snapshot.id));
    h.ensure(listed == [kept.snapshot], "a deleted snapshot has returned (C13)").await;
}

/// A credential of the backup works only once a node has confirmed that it was not deleted.
pub(super) async fn deleted_credential_stays_deleted(h: &Harness) {
    for name in ["kept", "deleted"] {
        let credential = Credential {
            certificate: name.to_owned(),
            role: CredentialRole::Admin,
            expires_at_ms: h.cluster.state().now_ms + 400 * 86_400_000,
            ttl_s: 400 * 86_400,
            host: None,
            project: None,
            creator: None,
            has_chosen_ttl: None,
        };
        h.operator
            .propose(Command::Credential(CredentialCommand::Add { name: name.to_owned(), credential }))
            .await;
    }
    let is_valid = |name: &str| credentials::authenticate(&h.cluster.state(), name, 0).is_some();
    h.ensure(is_valid("deleted"), "failed to add a credential").await;
    let backup = h.cluster.versioned_state();
    h.operator
        .propose(Command::Credential(CredentialCommand::Remove {
            name: "deleted".to_owned(),
            successor: None,
        }))
        .await;
    acknowledge(h).await;
    h.cluster.bootstrap(&h.cluster.machine(h.random().index(3)), Some(backup));
    h.wait("the confirmation", || is_valid("kept") || is_valid("deleted")).await;
    h.ensure(!is_valid("deleted"), "a deleted credential is valid again (C13)").await;
}
