//! The state that a cluster must reach once faults have stopped.

use std::collections::BTreeSet;

use ashlar_control::cluster::VOTERS_MAX;
use ashlar_control::ids::VolumeId;
use ashlar_control::nodes::SchedulingState;
use ashlar_control::rebalance::SINGLE_NODE;
use ashlar_control::state::State;
use ashlar_control::volumes::{FailureDomain, Volume};
use ashlar_control::{failover, gray_failure, recovery};

use crate::cluster::{Cluster, Machine};
use crate::multipath;
use crate::trace::describe;

macro_rules! ensure {
    ($condition:expr, $($message:tt)+) => {
        match $condition {
            true => {}
            false => return Err(format!($($message)+)),
        }
    };
}

/// Returns the first reason why the cluster has not converged.
pub(crate) fn check(cluster: &Cluster) -> Result<(), String> {
    let state = cluster.state();
    let voters = cluster.leader().and_then(|leader| Some(leader.environment.raft.member()?.voters().len()));
    let voters = voters.ok_or("there is no leader")?;
    let members = state.members.len();
    // Learners are promoted up to the largest odd number of voters. Three zones may be better served by three.
    let has_zones = state.nodes.values().any(|node| !node.topology.is_empty());
    let expected = (members.min(if has_zones { 3 } else { VOTERS_MAX }) - 1) | 1;
    ensure!(voters >= expected, "only {voters} of {members} members vote");
    ensure!(voters != 2, "neither of two voters can be stopped");
    ensure!(
        gray_failure::slow_pools(&state).is_empty(),
        "pools are slow: {:?}",
        gray_failure::slow_pools(&state)
    );
    ensure!(state.adoptions.is_empty(), "volumes await reports of {:?}", recovery::pending_nodes(&state));
    for (id, history) in cluster.histories.borrow().iter() {
        let is_visible = state.volumes.get(id).is_some_and(|volume| !volume.is_hidden());
        ensure!(history.may_be_deleted || is_visible, "volume {id} has disappeared");
    }
    if let Some(snapshot) = cluster.snapshots.borrow().find_lost(&state) {
        return Err(format!("{snapshot:?} has disappeared"));
    }
    ensure!(state.rebalance.is_paused || state.replica_moves.is_empty(), "the rebalance has not ended");
    for device in state.devices.values() {
        ensure!(!device.is_missing && device.draining.is_none(), "drive is missing or draining: {device:?}");
    }
    for (id, volume) in &state.volumes {
        check_replicas(&state, volume)
            .and_then(|()| check_history(volume))
            .map_err(|problem| format!("{problem}: {}", describe(&state, *id)))?;
    }
    for machine in cluster.machines() {
        check_node(&state, &machine)
            .and_then(|()| check_drives(&state, &machine))
            .map_err(|problem| format!("{} {problem}", machine.name))?;
    }
    multipath::check_served(cluster)?;
    // The tombstones of a removed node are kept in case it rejoins.
    for (pool, replicas) in state.tombstones.iter().filter(|(pool, _)| state.pools.contains_key(*pool)) {
        ensure!(replicas.is_empty(), "{} has not freed {replicas:?}", state.pool_name(*pool));
    }
    // The other nodes may really be too full to take a replica.
    let mut failures = state.failures.values();
    ensure!(
        failures.all(|failure| failure.starts_with(SINGLE_NODE)),
        "reconciliation is failing: {:?}",
        state.failures
    );
    Ok(())
}

fn check_replicas(state: &State, volume: &Volume) -> Result<(), String> {
    let instance = |node| state.nodes.get(&node).map(|node| node.instance);
    ensure!(
        volume.primary.is_some_and(|primary| instance(primary.node) == Some(primary.instance)),
        "no running primary"
    );
    for segment in &volume.segments {
        ensure!(segment.replicas.len() == volume.spec.replica_count as usize, "wrong number of replicas");
        let mut nodes = BTreeSet::new();
        for replica in segment.replicas.values() {
            let node = state.node_of(replica.pool);
            ensure!(
                replica.in_sync == node.and_then(instance),
                "replica on {} is not in sync",
                state.pool_name(replica.pool)
            );
            ensure!(
                nodes.insert(node) || volume.spec.domain == FailureDomain::Device,
                "replicas share a node"
            );
        }
    }
    Ok(())
}

fn check_history(volume: &Volume) -> Result<(), String> {
    let history = &volume.history;
    let takes_snapshots = volume.policies.iter().any(|assignment| assignment.policy.target.is_none());
    ensure!(!takes_snapshots, "a policy would disturb the checks");
    ensure!(history.cut.is_none(), "a snapshot is pending");
    ensure!(!volume.is_flattening(), "the flatten has not ended");
    ensure!(volume.contents.revert().is_none(), "the revert has not ended");
    ensure!(history.revision == history.reported_revision, "the usage has not been reported");
    Ok(())
}

fn check_node(state: &State, machine: &Machine) -> Result<(), String> {
    let process = machine.process().ok_or("is down")?;
    let agent = process.agent.get().ok_or("has not started")?;
    let local = agent.local();
    let node = state
        .nodes
        .get(&local.node)
        .filter(|node| node.instance == local.instance)
        .ok_or("has not registered")?;
    ensure!(!node.is_down && node.scheduling == SchedulingState::Ready, "is not ready");
    ensure!(node.impairment.is_none(), "is impaired: {:?}", node.impairment);
    let is_read_only = state.devices.keys().any(|id| agent.engine().devices().is_read_only(*id));
    ensure!(!is_read_only, "has a read-only drive");
    let moves = agent.engine().move_tracker().move_progress();
    ensure!(moves.is_empty(), "is moving shards: {moves:?}");
    ensure!(process.requests.get() == 0, "has unfinished host requests");
    let exports = process.environment.exports.borrow();
    for id in state.volumes.keys().chain(exports.keys()).copied().collect::<BTreeSet<VolumeId>>() {
        let volume = state.volumes.get(&id);
        let epoch = volume.filter(|volume| volume.primary == Some(local)).map(|volume| volume.primary_epoch);
        ensure!(
            agent.open_epoch(id) == epoch,
            "is open in epoch {:?}: {}",
            agent.open_epoch(id),
            describe(state, id)
        );
        let expected = match volume {
            Some(volume)
                if !volume.is_hidden()
                    && failover::exporting_nodes(state, id, volume).contains(&local.node) =>
            {
                Some((volume.bytes, epoch.is_some(), volume.is_read_only()))
            }
            _ => None,
        };
        let actual = exports.get(&id).map(|export| (export.bytes, export.is_primary, export.is_read_only));
        ensure!(
            actual == expected,
            "exports (bytes, primary, read-only) {actual:?} instead of {expected:?}: {}",
            describe(state, id)
        );
    }
    Ok(())
}

/// Checks that the cluster has followed every change of a machine's drives (PROTOCOL S30, S31).
fn check_drives(state: &State, machine: &Machine) -> Result<(), String> {
    for drive in machine.drives.borrow().iter() {
        let Some(device) = state.devices.get(&drive.id) else { continue };
        let Some(superblock) = drive.superblock() else { continue };
        let disk = drive.device.disk_state();
        let name = drive.device.name();
        ensure!(superblock.layout.device_blocks() == disk.blocks, "has not grown {name}");
        let is_unprotected = drive.smart.get().is_some_and(|smart| smart.has_failed_backup());
        ensure!(
            is_unprotected || device.is_volatile == disk.volatile_cache,
            "misreports the cache of {name}"
        );
    }
    Ok(())
}
