//! Copies the histories of other nodes, so that the minutes before a node's failure outlast it.
//!
//! The live nodes form a ring in the order of their IDs, and each copies the next two. The cost for a node therefore
//! does not depend on the size of the cluster. A copy starts when the ring changes, and is kept for an hour after it
//! ends.

use std::collections::BTreeSet;
use std::time::Duration;

use ashlar_control::State;
use ashlar_control::ids::NodeId;
use ashlar_control_server::{clock, timers};
use ashlar_proto::control::v1::LatestSteps;
use ashlar_proto::control::v1::describe_load_request::Period;
use futures_util::future::join_all;

use super::history::STEP;
use super::requests::fetch_load;
use crate::context::Api;

/// The number of nodes whose history each node copies. Two nodes can then fail together.
const COPIED_NODES: usize = 2;

/// Short enough for the next update to start on time.
const TIMEOUT: Duration = Duration::from_secs(4);

/// Updates the copies once per step, until the runtime shuts down.
pub(crate) async fn update_periodically(api: Api) {
    loop {
        timers::tick(STEP).await;
        api.sampler.recent.lock().expire_copies(clock::now_ms());
        // A node that is not in a cluster has nothing to copy.
        let Ok(observation) = api.plane.observe().await else { continue };
        let nodes = successors(&observation.live_nodes, api.agent.local().node);
        join_all(nodes.into_iter().map(|node| update(&api, &observation.state, node))).await;
    }
}

fn successors(live: &BTreeSet<NodeId>, local: NodeId) -> Vec<NodeId> {
    let ring = live.range(local..).chain(live.range(..local));
    ring.copied().filter(|node| *node != local).take(COPIED_NODES).collect()
}

async fn update(api: &Api, state: &State, node: NodeId) {
    if let Some(response) = fetch_load(api, state, node, Period::LatestSteps(LatestSteps {}), TIMEOUT).await {
        api.sampler.recent.lock().update_copy(node, &response.latest_steps);
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    #[test]
    fn each_node_is_copied_by_two_others_if_there_are_that_many() {
        for count in 1..6 {
            let live = BTreeSet::from_iter((0..count).map(|number| NodeId(Uuid::from_u128(number))));
            for node in &live {
                let keepers = live.iter().filter(|keeper| successors(&live, **keeper).contains(node));
                assert_eq!(keepers.count(), COPIED_NODES.min(live.len() - 1));
            }
        }
    }
}
