//! Withdraws the paths of a primary that reaches neither its replicas nor the control plane (CONTROL C20).
//!
//! Such a primary cannot learn of a failover. Hosts that still reach it would wait for their I/O timeout before they
//! try the new primary.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::State;
use ashlar_control::ids::{NodeId, VolumeId};
use ashlar_replication::ReplicaId;
use ashlar_volume::Platform;
use ashlar_volume::data_core::Symptoms;
use uuid::Uuid;

use crate::agent::Agent;
use crate::environment::Environment;

/// Interval for checking for blocked volumes, and between attempts to reach the control plane.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How long the control plane must be unreachable. An election has usually ended by then.
const CONTROL_PLANE_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns whether a volume's I/O waits for an in-sync replica on another node than `local`, or for its removal.
pub(crate) fn is_blocked_by_peer(
    state: &State,
    (id, local): (VolumeId, NodeId),
    cores: &[BTreeMap<Uuid, Option<Box<Symptoms>>>],
) -> bool {
    cores.iter().filter_map(|core| core.get(&id.0)?.as_deref()).any(
        |Symptoms { replicas: symptoms, .. }| {
            let segments = state.volumes.get(&id).into_iter().flat_map(|volume| &volume.segments);
            segments.flat_map(|segment| &segment.replicas).any(|(id, replica)| {
                let id = &ReplicaId(id.0);
                replica.in_sync.is_some()
                    && state.node_of(replica.pool) != Some(local)
                    && (symptoms.blocking.contains(id) || symptoms.failures.contains_key(id))
            })
        },
    )
}

/// Marks blocked volumes as isolated for as long as the control plane is unreachable.
pub(crate) async fn watch<E: Environment>(agent: &Rc<Agent<E>>) {
    loop {
        agent.blocked_changed.notified().await;
        loop {
            let has_blocked = agent.volumes.borrow().values().any(|task| task.blocked_epoch.get().is_some());
            let is_isolated = has_blocked && !reaches_control_plane(agent).await;
            for task in agent.volumes.borrow().values() {
                let epoch = task.blocked_epoch.get().filter(|_| is_isolated);
                if task.isolated_epoch.replace(epoch) != epoch {
                    task.wake.notify_one();
                }
            }
            if !has_blocked {
                break;
            }
            agent.platform().sleep(CHECK_INTERVAL).await;
        }
    }
}

/// Uses a linearizable read, which also fails on a node that only receives from the leader.
async fn reaches_control_plane<E: Environment>(agent: &Agent<E>) -> bool {
    let read = async {
        while agent.env.read().await.is_err() {
            agent.platform().sleep(CHECK_INTERVAL).await;
        }
    };
    agent.timeout(CONTROL_PLANE_TIMEOUT, read).await.is_some()
}
