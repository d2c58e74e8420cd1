//! Pools whose shared space is used up, as if by the snapshots of other volumes (SNAPSHOTS F9).

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::ids::{PoolId, VolumeId};
use ashlar_io::World;
use ashlar_volume::{SharingPolicy, VolumeSet};
use futures_util::future::join_all;

use crate::cluster::{Cluster, Machine};
use crate::host_log::FullPeriods;
use crate::rpc::run_in;

/// Interval at which the limits are lowered again, because agents keep resetting them.
const INTERVAL: Duration = Duration::from_millis(200);

async fn set_policies(machine: &Machine, policies: BTreeMap<PoolId, SharingPolicy>) {
    let Some(process) = machine.process() else { return };
    let Some(agent) = process.agent.get().cloned() else { return };
    let limit = async move {
        _ = agent.engine().shared_space().limit_shared_space(policies).await;
    };
    run_in(&process.world, limit).await;
}

/// Keeps the pools of `machines` full for `duration`.
pub(crate) async fn fill(cluster: &Cluster, machines: &[Rc<Machine>], duration: Duration) {
    let end = cluster.world.now() + duration;
    cluster.simulation.note(format!("the pools of {} machines are full", machines.len()));
    cluster.full_periods.update(|periods| FullPeriods { started: periods.started + 1, ..periods });
    while cluster.world.now() < end {
        let state = cluster.state();
        let volumes = state.volumes.iter().filter(|(_, volume)| volume.uses_shared_space());
        let thin = VolumeSet { volumes: volumes.map(|(id, _)| *id).collect(), provisioned_bytes: 0 };
        let policy = SharingPolicy { limit_bytes: 0, thin, ..SharingPolicy::default() };
        let policies = BTreeMap::from_iter(state.pools.keys().map(|pool| (*pool, policy.clone())));
        join_all(machines.iter().map(|machine| set_policies(machine, policies.clone()))).await;
        cluster.world.sleep(INTERVAL).await;
    }
    join_all(machines.iter().map(|machine| set_policies(machine, BTreeMap::new()))).await;
    cluster.full_periods.update(|periods| FullPeriods { ended: periods.ended + 1, ..periods });
    cluster.simulation.note("the pools have space again");
}

/// Returns whether a write may fail for lack of space. `before` is from the time at which it started.
pub(crate) fn may_refuse(cluster: &Cluster, volume: VolumeId, before: FullPeriods) -> bool {
    cluster.full_periods.get().started > before.ended
        && cluster.state().volumes.get(&volume).is_none_or(|volume| volume.uses_shared_space())
}
