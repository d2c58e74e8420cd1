//! The timeout of a call for which the recipient has to sync its state directory (CONTROL C4).
//!
//! A node that does not answer a primary in time loses its place in the in-sync sets. That must happen quickly if it is
//! dead or cut off, because hosts wait meanwhile. But a busy system disk can stretch a sync to seconds on a node whose
//! replicas are fine. Pings tell the two apart.

use std::time::Duration;

use ashlar_control::ids::NodeId;
use ashlar_volume::Platform as _;
use ashlar_volume::data_core::SLOW_PEER_GRACE;
use futures_util::future::join;

use crate::agent_request::{AgentRequest, Operation};
use crate::environment::Environment;
use crate::node::local_node::LocalNode;

/// The time between two pings, and the time in which each must be answered.
const PING_INTERVAL: Duration = Duration::from_millis(500);

/// Completes after `limit` if `peer` is silent by then. Otherwise it completes once the peer falls silent, and at most
/// [`SLOW_PEER_GRACE`] later.
pub(crate) async fn peer_timeout<E: Environment>(
    node: &LocalNode<E>,
    peer: NodeId,
    address: &str,
    limit: Duration,
) {
    let until_silent = async {
        node.platform().sleep(limit.saturating_sub(PING_INTERVAL)).await;
        loop {
            let ping =
                node.env().call_agent(address, AgentRequest { node: peer, operation: Operation::Ping });
            if !matches!(node.timeout(PING_INTERVAL, ping).await, Some(Ok(_))) {
                return;
            }
            node.platform().sleep(PING_INTERVAL).await;
        }
    };
    join(node.platform().sleep(limit), node.timeout(limit + SLOW_PEER_GRACE, until_silent)).await;
}
