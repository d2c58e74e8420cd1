//! Missing keys, and rotations that meet the loss of the control plane (ENCRYPTION E8, E10–E12).

use ashlar_control::Command;
use ashlar_control::encryption::EncryptionCommand;
use ashlar_control::health::Kind;
use ashlar_control::ids::VolumeId;
use ashlar_control::operator::Request;
use ashlar_sim::disk::Faults;

use super::backups::fail_backups;
use super::moves::on_agent;
use super::recovery::reinstall_and_recover;
use super::setup::PAIR;
use crate::harness::Harness;
use crate::{health, host};

/// Replaces the script's volume with an encrypted one, and does not wait for it to open.
async fn create_encrypted(h: &Harness, replicas: u32) -> VolumeId {
    h.delete_volume().await;
    let mut request = h.operator.create_request(replicas, None, &mut h.random());
    if let Request::CreateVolume { volume, new } = &mut request {
        h.select(*volume);
        new.is_encrypted = Some(true);
    }
    h.execute(request).await;
    h.volume_id()
}

async fn set_up(h: &Harness, replicas: u32) {
    h.operator.enable_encryption().await;
    create_encrypted(h, replicas).await;
    h.settle().await;
    h.overwrite().await;
}

fn has_condition(h: &Harness, kind: Kind) -> bool {
    let conditions = h.cluster.leader().and_then(|leader| health::conditions(&leader));
    conditions.is_some_and(|all| all.iter().any(|condition| condition.kind == kind))
}

fn is_served(h: &Harness) -> bool {
    host::path_to(&h.cluster, h.volume_id()).is_some()
}

/// Without any key, a volume is locked but resyncs. It moves to the first node that gets the key.
pub(super) async fn locked_volume_resyncs_and_follows_its_key(h: &Harness) {
    set_up(h, 3).await;
    let [_, stale, _] = h.roles().await;
    h.make_stale(stale).await;
    for node in 0..3 {
        h.cluster.keys.withhold(node);
        h.kill(node);
    }
    h.heal();
    h.wait("the locked volume", || has_condition(h, Kind::VolumeLocked)).await;
    h.wait("the resync without a key (E1)", || (0..3).all(|node| h.is_in_sync(node))).await;
    h.ensure(!is_served(h), "a locked volume is served (E5)").await;
    let [primary, second, third] = h.roles().await;
    h.cluster.keys.provide(third);
    h.wait("the switchover to the key (E10)", || h.serving() == Some(third) && is_served(h)).await;
    h.verify().await;
    for node in [primary, second] {
        h.cluster.keys.provide(node);
    }
}

/// Nodes keep a key that has vanished from their files, and warn.
pub(super) async fn failover_uses_a_vanished_key(h: &Harness) {
    set_up(h, 3).await;
    for node in 0..3 {
        h.cluster.keys.withhold(node);
    }
    h.wait("the warning", || has_condition(h, Kind::MasterKeyMissing)).await;
    h.sleep_ms(3_000).await;
    let old = h.primary().await;
    h.kill(old);
    h.wait_for_failover(old).await;
    h.wait("I/O with the key in memory (E10)", || is_served(h)).await;
    h.verify().await;
    for node in 0..3 {
        h.cluster.keys.provide(node);
    }
}

/// Neither a new key nor a rewrapped one counts until the drives have it.
pub(super) async fn keys_wait_for_the_drives(h: &Harness) {
    let heal = || h.drive(0, 0).device.set_faults(Faults::default());
    h.operator.enable_encryption().await;
    fail_backups(h, 0);
    create_encrypted(h, 1).await;
    h.sleep_ms(5_000).await;
    h.ensure(!is_served(h), "a volume is served before its key is stored (E8)").await;
    heal();
    h.settle().await;
    h.overwrite().await;

    fail_backups(h, 0);
    let key = h.cluster.keys.add();
    h.retry("activate the key", async || h.operator.activate(key).await.then_some(())).await;
    h.sleep_ms(8_000).await;
    h.ensure(!h.operator.needs_only(key).await, "a key that the drives need is unused (E12)").await;
    heal();
    h.retry("finish the rotation", async || h.operator.needs_only(key).await.then_some(())).await;
    h.cluster.keys.keep_only(key);
    reinstall_and_recover(h, 0).await;
    h.wait("the recovery", || h.cluster.state().node_reports.is_some() && is_served(h)).await;
    h.verify().await;
}

/// The drives and the keyring suffice while some volumes have the old master key, and some the new one.
pub(super) async fn drives_recover_during_a_rotation(h: &Harness) {
    set_up(h, 2).await;
    let old = h.volume_id();
    h.delay(|command| matches!(command, Command::Encryption(EncryptionCommand::Rewrap { .. })));
    let key = h.cluster.keys.add();
    h.retry("activate the key", async || h.operator.activate(key).await.then_some(())).await;
    h.wait_for_delayed().await;
    let new = h.create_volume(PAIR).await;
    h.wait("the new volume", || is_served(h)).await;
    h.overwrite().await;
    // The first backup of the volume's record is asynchronous.
    for node in 0..3 {
        on_agent(h, node, async |agent| agent.engine().backups().wait_for_backup().await).await;
    }
    reinstall_and_recover(h, h.random().index(3)).await;
    h.settle().await;
    h.retry("finish the rotation", async || h.operator.needs_only(key).await.then_some(())).await;
    h.cluster.keys.keep_only(key);
    for node in 0..3 {
        h.kill(node);
    }
    h.settle().await;
    for volume in [old, new] {
        h.select(volume);
        h.verify().await;
    }
}

/// A backup of the control plane from before a rotation does not bring the old key back into use.
pub(super) async fn restore_keeps_the_newer_master_key(h: &Harness) {
    set_up(h, 2).await;
    let backup = h.cluster.versioned_state();
    let key = h.cluster.keys.add();
    h.retry("activate the key", async || h.operator.activate(key).await.then_some(())).await;
    h.retry("finish the rotation", async || h.operator.needs_only(key).await.then_some(())).await;
    h.cluster.bootstrap(&h.cluster.machine(h.random().index(3)), Some(backup));
    h.settle().await;
    let current = h.cluster.state().encryption.map(|settings| settings.current);
    h.ensure(current == Some(key), "a restore has undone a rotation (E12)").await;
}
