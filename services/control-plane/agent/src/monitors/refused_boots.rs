//! Passes the boots that this node's target has refused to the primaries of their volumes (CONTROL C89). A host may
//! not reach the primary itself, and can make it move only once it is connected.

use std::rc::Rc;

use ashlar_control::FeatureLevel;
use futures_util::{StreamExt as _, stream};

use crate::agent_request::Operation;
use crate::calls::agent_calls::AgentCalls;
use crate::environment::{Environment, RefusedBoot};
use crate::node::local_node::LocalNode;
use crate::state::dispatched::DispatchedState;

/// Maximum number of calls in flight.
const CONCURRENT_CALLS_MAX: usize = 32;

pub(crate) async fn forward_refused_boots<E: Environment>(
    node: Rc<LocalNode<E>>,
    dispatched: Rc<DispatchedState>,
    calls: Rc<AgentCalls<E>>,
) {
    let forward = async |RefusedBoot { volume, host, boot, original }| {
        let Some(state) = dispatched.get() else { return };
        let Some(primary) = state.volumes.get(&volume).and_then(|record| record.primary) else { return };
        if state.is_down(primary.node) {
            return;
        }
        let operation = match original {
            None => Operation::ConsiderBoot { volume, host, boot },
            Some(_) if state.feature_level < FeatureLevel::V0_7 && primary.node != node.id() => return,
            Some(original) => Operation::ExcludeCopy { volume, host, copy: boot, original },
        };
        // The host's next attempt repeats a call that has failed.
        if let Err(error) = calls.call(&state, primary.node, operation).await {
            tracing::debug!(%volume, %error, "failed to pass a refused boot to the primary");
        }
    };
    let refusals = stream::repeat(()).then(|()| node.env().refused_boots()).flat_map(stream::iter);
    refusals.for_each_concurrent(CONCURRENT_CALLS_MAX, &forward).await;
}
