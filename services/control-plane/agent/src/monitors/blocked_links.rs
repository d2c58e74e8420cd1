//! Holds back the removal of remote replicas while this node's own links are blocked (CONTROL C53).
//!
//! To a primary whose large packets are dropped, all its remote replicas seem to have failed. Removing them would leave
//! the only copy on the one node from which it cannot be read. The primary therefore checks its links first. One that
//! is open shows within a few round trips that the fault is elsewhere, so a dead or frozen node is never waited for.
//! Otherwise, the writes stay blocked while the leader names this node and moves its primaries.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::ids::{NodeId, ReplicaId, SegmentId};
use ashlar_control::state::State;
use ashlar_io::{Bug, Instant};
use ashlar_replication::remote::LinkState;
use ashlar_volume::Platform;
use futures_util::stream::{FuturesUnordered, Stream, StreamExt as _};
use tokio::sync::Mutex;

use crate::environment::Environment;
use crate::node::local_node::LocalNode;
use crate::state::dispatched::DispatchedState;

/// Maximum number of links in one check.
const LINKS_MAX: usize = 4;

/// Minimum number of links in one check. The fault of a single one could be at either end.
const LINKS_MIN: usize = 2;

/// How long all volumes share the result of a check.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// How long removals are held back, in case the primaries cannot move. With the replica timeout before it and a
/// takeover after it, a write still ends within the 30 s that Linux allows.
const HOLD_MAX: Duration = Duration::from_secs(15);

/// Time without a check after which blocked links count as a new fault.
const FORGET_AFTER: Duration = Duration::from_secs(60);

/// The result of a check.
#[derive(Debug, Clone, Copy)]
struct Check {
    ended_at: Instant,
    /// The first of the successive checks that have blamed this node, if this one has.
    blamed_since: Option<Instant>,
}

pub(crate) struct BlockedLinks<E: Environment> {
    node: Rc<LocalNode<E>>,
    dispatched: Rc<DispatchedState>,
    /// Locked during a check.
    latest: Mutex<Option<Check>>,
    found: RefCell<BTreeSet<NodeId>>,
}

impl<E: Environment> BlockedLinks<E> {
    pub(crate) fn new(node: &Rc<LocalNode<E>>, dispatched: &Rc<DispatchedState>) -> Self {
        Self {
            node: Rc::clone(node),
            dispatched: Rc::clone(dispatched),
            latest: Mutex::default(),
            found: RefCell::default(),
        }
    }

    /// Returns the remote nodes of the links that were found blocked since the previous call.
    pub(crate) fn take_found(&self) -> BTreeSet<NodeId> {
        self.found.take()
    }

    /// Waits for as long as the failure of a replica may be this node's fault, but no longer than [`HOLD_MAX`].
    pub(crate) async fn wait_while_to_blame(&self, segment: SegmentId, replica: ReplicaId) {
        while !self.node.bug(Bug::AgentBlamesReplicas)
            && let Some(state) = self.dispatched.get()
            && self.could_take_over(&state, segment, replica)
            && let Some(since) = self.blamed_since(&state).await
            && self.node.platform().now().since(since) < HOLD_MAX
        {
            self.node.platform().sleep(CHECK_INTERVAL).await;
        }
    }

    /// Returns whether a replica is in sync on another node that is still running.
    fn could_take_over(&self, state: &State, segment: SegmentId, replica: ReplicaId) -> bool {
        let Some(replica) = state.segment(segment).and_then(|segment| segment.replicas.get(&replica)) else {
            return false;
        };
        let remote = state.node_of(replica.pool).filter(|node| *node != self.node.id());
        remote
            .and_then(|node| state.nodes.get(&node))
            .is_some_and(|node| replica.in_sync == Some(node.instance) && !node.is_down && !node.is_stopping)
    }

    async fn blamed_since(&self, state: &State) -> Option<Instant> {
        let age = |check: &Check| self.node.platform().now().since(check.ended_at);
        let mut latest = self.latest.lock().await;
        if let Some(check) = *latest
            && age(&check) < CHECK_INTERVAL
        {
            return check.blamed_since;
        }
        let earlier = latest.filter(|check| age(check) < FORGET_AFTER).and_then(|check| check.blamed_since);
        let is_to_blame = self.are_links_blocked(state).await;
        if is_to_blame && earlier.is_none() {
            tracing::warn!(
                "no link to another node passes large packets; keeping their replicas in sync for a switchover"
            );
        }
        let ended_at = self.node.platform().now();
        let blamed_since = is_to_blame.then_some(earlier.unwrap_or(ended_at));
        *latest = Some(Check { ended_at, blamed_since });
        blamed_since
    }

    /// Returns false as soon as any link turns out to be open.
    async fn are_links_blocked(&self, state: &State) -> bool {
        let local = self.node.id();
        let ring = state.nodes.range(local..).chain(state.nodes.range(..local));
        let peers = ring.filter(|(id, node)| **id != local && !node.is_down).take(LINKS_MAX);
        let checks: FuturesUnordered<_> =
            peers.map(|(&id, _)| async move { (id, self.check_link(state, id).await) }).collect();
        if checks.len() < LINKS_MIN {
            return false;
        }
        let blocked = blocked_unless_any_is_open(checks).await;
        self.found.borrow_mut().extend(&blocked);
        !blocked.is_empty()
    }

    /// Returns `None` if the address of `peer` is unknown.
    async fn check_link(&self, state: &State, peer: NodeId) -> Option<LinkState> {
        let address = state.address(peer)?;
        let address = self.node.timeout(CHECK_INTERVAL, self.node.env().resolve(&address)).await??;
        Some(self.node.engine().prober().check_link(address).await)
    }
}

/// Returns the peers whose links are blocked, or none as soon as any link is open. A silent link does not show that the
/// fault is elsewhere: its peer may be busy. If that peer has failed, it is soon down and no longer checked.
async fn blocked_unless_any_is_open(
    mut checks: impl Stream<Item = (NodeId, Option<LinkState>)> + Unpin,
) -> BTreeSet<NodeId> {
    let mut blocked = BTreeSet::new();
    while let Some((peer, link)) = checks.next().await {
        match link {
            Some(LinkState::Open) => return BTreeSet::new(),
            Some(LinkState::Blocked) => _ = blocked.insert(peer),
            Some(LinkState::Silent) | None => {}
        }
    }
    blocked
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt as _, stream};
    use uuid::Uuid;

    use super::*;

    #[test]
    fn only_an_open_link_outweighs_a_blocked_one() {
        let blocked = |links: [LinkState; 2]| {
            let checks = (0..).zip(links).map(|(id, link)| (NodeId(Uuid::from_u128(id)), Some(link)));
            blocked_unless_any_is_open(stream::iter(checks)).now_or_never().expect("checks have ended").len()
        };
        assert_eq!(blocked([LinkState::Blocked, LinkState::Blocked]), 2);
        assert_eq!(blocked([LinkState::Silent, LinkState::Blocked]), 1);
        assert_eq!(blocked([LinkState::Blocked, LinkState::Open]), 0);
        assert_eq!(blocked([LinkState::Silent, LinkState::Silent]), 0);
    }
}
