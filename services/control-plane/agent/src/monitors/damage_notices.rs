//! Tells primaries that replicas on this node have lost metadata (PROTOCOL S23).
//!
//! A primary looks for damage when it opens a volume. A lane can find more at any time, and in the course of a request
//! that succeeds, so the primary would not notice until it happens to read an affected block from this replica.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::ids::VolumeId;
use ashlar_control::state::State;
use ashlar_io::Instant;
use ashlar_volume::Platform;
use futures_util::future::join_all;

use crate::agent_request::Operation;
use crate::calls::agent_calls::AgentCalls;
use crate::environment::Environment;
use crate::node::local_node::LocalNode;
use crate::node::report::Reporter;
use crate::state::dispatched::DispatchedState;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Interval between the notices about a volume that stays damaged. More of its shards may have been affected.
const REPEAT_INTERVAL: Duration = Duration::from_secs(30);

/// Runs for as long as the agent does.
pub(crate) async fn send_damage_notices<E: Environment>(
    node: Rc<LocalNode<E>>,
    dispatched: Rc<DispatchedState>,
    reporter: Rc<Reporter<E>>,
    calls: Rc<AgentCalls<E>>,
) {
    let mut sent_at = BTreeMap::<VolumeId, Instant>::new();
    loop {
        node.platform().tick(CHECK_INTERVAL).await;
        let Some(state) = dispatched.get() else { continue };
        let now = node.platform().now();
        let mut due = damaged_volumes(&reporter);
        sent_at.retain(|id, at| due.contains(id) && now.since(*at) < REPEAT_INTERVAL);
        due.retain(|id| !sent_at.contains_key(id));
        sent_at.extend(due.iter().map(|id| (*id, now)));
        join_all(due.into_iter().map(|id| notify_primary(&calls, &state, id))).await;
    }
}

fn damaged_volumes<E: Environment>(reporter: &Reporter<E>) -> Vec<VolumeId> {
    let report = reporter.current();
    let damaged = report.volumes.iter().filter(|(_, volume)| !volume.damaged_pools.is_empty());
    damaged.map(|(id, _)| *id).collect()
}

/// A failure needs no report: the notice is repeated, and a new primary finds the damage by itself.
async fn notify_primary<E: Environment>(calls: &AgentCalls<E>, state: &State, volume: VolumeId) {
    let Some(primary) = state.volumes.get(&volume).and_then(|volume| volume.primary) else { return };
    if let Err(error) = calls.call(state, primary.node, Operation::FindDamage { volume }).await {
        tracing::debug!(%volume, %error, "failed to request the repair of lost metadata");
    }
}
