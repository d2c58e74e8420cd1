//! Pools whose shared space is used up, as if by the snapshots of other volumes (SNAPSHOTS F9).

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::ids::{Layer, PoolId, VolumeId};
use ashlar_control::volumes::Volume;
use ashlar_io::World;
use ashlar_volume::SharingPolicy;
use futures_util::future::join_all;

use crate::cluster::{Cluster, Machine};
use crate::host_log::FullPeriods;
use crate::rpc::run_in;

/// Interval at which the limits are lowered again, because agents keep resetting them.
const INTERVAL: Duration = Duration::from_millis(200);

/// Returns whether a volume is thin, or has ever had thin snapshots.
pub(crate) fn uses_shared_space(volume: &Volume) -> bool {
    volume.spec.is_thin || (!volume.spec.has_thick_snapshots && volume.history.head > Layer(0))
}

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
        let volumes = state.volumes.iter().filter(|(_, volume)| uses_shared_space(volume));
        let thin = volumes.map(|(id, _)| *id).collect();
        let policy = SharingPolicy { limit_bytes: 0, thin, ..SharingPolicy::default() };
        let policies = BTreeMap::from_iter(state.pools.keys().map(|pool| (*pool, policy.clone())));
        join_all(machines.iter().map(|machine| set_policies(machine, policies.clone()))).await;
        cluster.world.sleep(INTERVAL).await;
    }
    join_all(machines.iter().map(|machine| set_policies(machine, BTreeMap::new()))).await;
    cluster.full_periods.update(|periods| FullPeriods { ended: periods.ended + 1, ..periods });
    cluster.simulation.note("the pools have space again");
}

/// Returns whether a write may fail for lack of space, which none to a reserved volume does (SNAPSHOTS F10). `before`
/// is from the time at which it started.
pub(crate) fn may_refuse(cluster: &Cluster, volume: VolumeId, before: FullPeriods) -> bool {
    cluster.full_periods.get().started > before.ended
        && cluster.state().volumes.get(&volume).is_none_or(|volume| volume.spec.is_thin)
}
