//! How long a listing waits for each node, so that one that is known to be silent does not delay every listing.

use std::collections::BTreeSet;
use std::time::Duration;

use ashlar_control::ids::NodeId;

use super::Api;

/// The timeout for a node that is not live. It is still asked, because it may have just returned, or be cut off only
/// from the leader.
const SILENT_NODE_TIMEOUT: Duration = Duration::from_millis(200);

pub(crate) struct NodeTimeouts {
    pub(crate) live_nodes: BTreeSet<NodeId>,
    /// The timeout for a live node.
    pub(crate) timeout: Duration,
}

impl NodeTimeouts {
    pub(crate) fn of(&self, node: NodeId) -> Duration {
        if self.live_nodes.contains(&node) { self.timeout } else { self.timeout.min(SILENT_NODE_TIMEOUT) }
    }
}

impl Api {
    /// Returns timeouts that allow `timeout` for each live node.
    pub(crate) async fn node_timeouts(&self, timeout: Duration) -> NodeTimeouts {
        let observation = self.plane.observe().await;
        let mut live_nodes = observation.map(|observation| observation.live_nodes).unwrap_or_default();
        live_nodes.insert(self.agent.local().node);
        NodeTimeouts { live_nodes, timeout }
    }
}
