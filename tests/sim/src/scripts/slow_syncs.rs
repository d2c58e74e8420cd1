//! Slow state disks delay changes, but move nothing. One that has stopped costs its node the leadership (CONTROL C4).

use std::time::Duration;

use ashlar_control::Command;
use ashlar_control::cluster::{ClusterCommand, ClusterUpdate};
use ashlar_io::World;

use crate::database::{SLOW_SYNC, StateDisk};
use crate::harness::Harness;

/// The time after which Linux fails a command.
const HOST_TIMEOUT: Duration = Duration::from_secs(30);

fn set_state_disks(h: &Harness, disk: StateDisk) {
    for machine in h.cluster.machines() {
        machine.state_disk.set(disk);
    }
}

/// Returns the leader's machine and term.
fn leadership(h: &Harness) -> Option<(usize, u64)> {
    let leader = h.cluster.leader()?;
    let term = leader.environment.raft.member()?.status().term;
    Some((leader.environment.machine, term))
}

/// Commits an entry that changes nothing, and returns whether that was confirmed.
async fn commit(h: &Harness) -> bool {
    h.operator.propose(Command::Cluster(ClusterCommand::Update { update: ClusterUpdate::default() })).await
}

pub(super) async fn slow_state_disks_move_nothing(h: &Harness) {
    let primary = h.primary().await;
    let epochs = || (h.volume().primary_epoch, h.volume().segments[0].membership_epoch);
    h.write(primary, 0).await;
    let before = (leadership(h), epochs());
    set_state_disks(h, StateDisk::Slow);
    for _ in 0..10 {
        h.ensure(commit(h).await, "a change has failed").await;
        h.write(primary, 0).await;
    }
    h.ensure((leadership(h), epochs()) == before, "there was an election, a failover or an eviction").await;
    set_state_disks(h, StateDisk::Healthy);
}

/// The failed node is also the leader, so the failover needs an election whose votes outlast its timeout.
pub(super) async fn failover_with_slow_state_disks(h: &Harness) {
    h.wait("a leader", || leadership(h).is_some()).await;
    let Some((leader, _)) = leadership(h) else { return };
    if h.primary().await != leader {
        h.switch_over(leader).await;
    }
    h.write(leader, 0).await;
    set_state_disks(h, StateDisk::Slow);
    let start = h.cluster.world.now();
    h.crash(leader);
    h.write(h.wait_for_failover(leader).await, 0).await;
    let pause = h.cluster.world.now().since(start);
    h.ensure(pause < HOST_TIMEOUT, &format!("the failover took {pause:?} with syncs of {SLOW_SYNC:?}")).await;
    let segment = h.volume().segments[0].clone();
    let has_survivors = segment.in_sync().count() == segment.replicas.len() - 1;
    h.ensure(has_survivors, "the takeover has removed a healthy replica").await;
    set_state_disks(h, StateDisk::Healthy);
}

pub(super) async fn leader_with_hung_disk_is_replaced(h: &Harness) {
    h.wait("a leader", || leadership(h).is_some()).await;
    let Some((leader, _)) = leadership(h) else { return };
    let machine = h.cluster.machine(leader);
    machine.set_extra_raft_sync_time(HOST_TIMEOUT);
    let start = h.cluster.world.now();
    // The others commit the entry, but the leader cannot confirm that.
    commit(h).await;
    h.wait("the node to be declared down", || h.cluster.state().is_down(h.node_id(leader))).await;
    h.ensure(h.cluster.world.now().since(start) < HOST_TIMEOUT, "the leader has kept its role").await;
    machine.set_extra_raft_sync_time(Duration::ZERO);
    h.wait("the node to return", || !h.cluster.state().is_down(h.node_id(leader))).await;
}
