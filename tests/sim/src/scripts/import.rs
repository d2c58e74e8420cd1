//! Drives that are plugged into another node (PROTOCOL R22).

use std::rc::Rc;
use std::time::Duration;

use ashlar_agent::ImportOptions;
use ashlar_control::nodes::{NodeCommand, SchedulingState};
use ashlar_control::operator::Request;
use ashlar_control::{Command, recovery};
use ashlar_sim::fault_matrix::Zone;
use ashlar_sim::tiny_layout::zone;
use ashlar_store::EXTENT_BLOCKS;
use futures_util::future::join;

use crate::drive::Drive;
use crate::harness::Harness;

/// The first block of the second shard, which is on another drive than the first if the pool has two.
const SECOND_SHARD: u64 = EXTENT_BLOCKS as u64;

/// A new leader assumes for one timeout that a node is reachable, even if it then applies an entry that marks it down.
async fn wait_until_unreachable(h: &Harness, node: usize) {
    let id = h.node_id(node);
    let live_nodes = || h.cluster.leader()?.environment.raft.member()?.live_nodes();
    h.wait("the node to be down", || {
        h.cluster.state().is_down(id) && live_nodes().is_some_and(|live| !live.contains(&id))
    })
    .await;
}

pub(super) async fn move_drives(h: &Harness, from: usize, to: usize) -> Vec<Rc<Drive>> {
    let drives = h.operator.move_drives(&h.cluster.machine(from), &h.cluster.machine(to), |_| true);
    wait_until_unreachable(h, from).await;
    drives
}

pub(super) async fn import(h: &Harness, node: usize, drives: &[Rc<Drive>]) {
    let is_imported = h.operator.import(&h.cluster.machine(node), drives, ImportOptions::default()).await;
    h.ensure(is_imported, "the import failed").await;
}

/// The node with the only current replica dies, and later returns without its drives.
pub(super) async fn only_current_replica_is_imported(h: &Harness) {
    let [last, stale, other] = h.roles().await;
    h.make_stale(stale).await;
    h.write(last, SECOND_SHARD).await;
    h.ensure(h.path(last).flush().await.is_ok(), "the flush failed").await;
    h.kill(last);
    h.start(stale);
    let to = *h.random().pick(&[stale, other]);
    import(h, to, &move_drives(h, last, to).await).await;
    h.read(h.primary().await, 0).await;
    h.crash(to);
}

/// An import does not make a stale replica current.
pub(super) async fn stale_replica_is_imported(h: &Harness) {
    let [last, stale, to] = h.roles().await;
    h.make_stale(stale).await;
    h.kill(last);
    import(h, to, &move_drives(h, stale, to).await).await;
    h.ensure_unavailable("an imported stale replica is served (R22)").await;
}

/// The shards on a drive that has not been imported yet do not count as empty.
pub(super) async fn pool_is_imported_in_parts(h: &Harness) {
    let [from, to] = h.roles().await;
    h.write(from, 0).await;
    h.write(from, SECOND_SHARD).await;
    let drives = move_drives(h, from, to).await;
    let machine = h.cluster.machine(to);
    for accept_missing_devices in [false, true] {
        let options = ImportOptions { accept_missing_devices, ..ImportOptions::default() };
        let is_imported = h.operator.import(&machine, &drives[..1], options).await;
        h.ensure(is_imported == accept_missing_devices, "a partial import ignored its option").await;
    }
    h.ensure_unavailable("half of a replica is served (R22)").await;
    import(h, to, &drives).await;
}

/// The backup on the drive still lists a replica that has since been replaced by another in the same pool.
pub(super) async fn import_with_outdated_backup(h: &Harness) {
    let [from, other, to] = h.roles().await;
    let schedule = |node, scheduling| {
        h.operator.propose(Command::Node(NodeCommand::SetScheduling { node: h.node_id(node), scheduling }))
    };
    h.write(from, 0).await;
    h.sleep_ms(1_000).await;
    let drive = h.drive(from, 0);
    let catalog = (0..64).filter(|block| zone(&drive.layout, *block) == Zone::Catalog);
    let catalog = Vec::from_iter(catalog.map(|block| (block, drive.device.peek(block))));
    schedule(to, SchedulingState::Cordoned).await;
    for node in [from, other] {
        h.ensure(h.operator.drain(&h.cluster.machine(node)).await, "the drain failed").await;
        schedule(node, SchedulingState::Ready).await;
    }
    let drives = move_drives(h, from, to).await;
    for (block, content) in catalog {
        drive.device.poke(block, content);
    }
    import(h, to, &drives).await;
    h.read(h.primary().await, 0).await;
}

/// A volume is deleted while its drives are in transit, and their old node clears its tombstones (PROTOCOL R10).
pub(super) async fn deleted_volume_is_freed_after_import(h: &Harness) {
    let [_, from, to] = h.roles().await;
    h.write(h.primary().await, 0).await;
    h.sleep_ms(1_000).await;
    let drives = move_drives(h, from, to).await;
    h.start(from);
    h.cluster.history(h.volume_id()).may_be_deleted = true;
    h.execute(Request::DeleteVolume { volume: h.volume_id() }).await;
    h.wait("the tombstones to be cleared", || h.cluster.state().tombstones.is_empty()).await;
    h.kill(from);
    wait_until_unreachable(h, from).await;
    import(h, to, &drives).await;
}

/// Like [`deleted_volume_is_freed_after_import`], but the control plane is also restored while the drives are away.
pub(super) async fn deleted_volume_is_freed_after_restore(h: &Harness) {
    let [primary, from, to] = h.roles().await;
    h.write(primary, 0).await;
    h.sleep_ms(1_000).await;
    let backup = h.cluster.versioned_state();
    let drives = move_drives(h, from, to).await;
    h.start(from);
    h.cluster.bootstrap(&h.cluster.machine(primary), Some(backup));
    h.wait("the adoption", || {
        let state = h.cluster.state();
        !state.volumes.is_empty() && recovery::unreported_nodes(&state).is_empty()
    })
    .await;
    h.primary().await;
    h.delete_volume().await;
    h.wait("the tombstones to be cleared", || h.cluster.state().tombstones.is_empty()).await;
    h.kill(from);
    wait_until_unreachable(h, from).await;
    import(h, to, &drives).await;
}

/// A pool moves under load while its old node is running again, and then returns.
pub(super) async fn pool_moves_away_and_back(h: &Harness) {
    let [first, _, second] = h.roles().await;
    for (from, index, to) in [(first, 0, second), (second, 1, first)] {
        let drive = h.drive(from, index);
        h.operator.move_pool(&drive, &h.cluster.machine(from), &h.cluster.machine(to), Duration::ZERO).await;
        h.settle().await;
        h.ensure(
            drive.superblock().is_some_and(|found| found.node == h.node_id(to)),
            "the pool did not move",
        )
        .await;
    }
}

/// The old node gets a new drive under the pool's old name, before it has learned of the import.
pub(super) async fn drive_is_added_before_pool_is_released(h: &Harness) {
    let [from, _, to] = h.roles().await;
    import(h, to, &move_drives(h, from, to).await).await;
    h.isolate(from);
    h.start(from);
    let machine = h.cluster.machine(from);
    h.wait("the node to start", || machine.process().is_some_and(|process| process.agent.get().is_some()))
        .await;
    let reconnect = async {
        h.sleep_ms(5_000).await;
        h.heal();
    };
    join(h.operator.add_drive(&machine, "a"), reconnect).await;
}

/// A control plane that is restored from before an import learns the pool's new owner.
pub(super) async fn restore_after_import(h: &Harness) {
    let [from, to] = h.roles().await;
    let backup = h.cluster.versioned_state();
    import(h, to, &move_drives(h, from, to).await).await;
    h.write(h.primary().await, 0).await;
    h.settle().await;
    h.cluster.bootstrap(&h.cluster.machine(from), Some(backup));
}
