//! Tells how well one node can read the replicas of another (CONTROL C53).

use std::collections::BTreeSet;

use crate::ClusterView;
use crate::gray_failure::{self, Impairment};
use crate::ids::NodeId;
use crate::state::State;

/// The state of a link. Lower is better.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LinkQuality {
    Good,
    /// On record as slow or lossy.
    Slow,
    /// The latest probes show that it drops large packets.
    Blocked,
}

/// The links in one view of the cluster.
pub(crate) struct Links<'a> {
    state: &'a State,
    /// The blocked links, as the node that has probed and its peer.
    blocked: BTreeSet<[NodeId; 2]>,
    /// Whether any node is impaired or any link is blocked.
    has_faults: bool,
}

impl<'a> Links<'a> {
    pub(crate) fn new(view: ClusterView<'a>) -> Self {
        let mut blocked = BTreeSet::new();
        for &from in view.live_nodes {
            let Some(report) = view.report(from) else { continue };
            let links = report.summary.measurements.links.iter();
            blocked.extend(links.filter(|(_, probe)| probe.is_blocked()).map(|(to, _)| [from, *to]));
        }
        let has_faults =
            !blocked.is_empty() || view.state.nodes.values().any(|node| node.impairment.is_some());
        Self { state: view.state, blocked, has_faults }
    }

    /// Returns the quality of the best link from `node` to any of `sources`, and `Good` if it is one of them.
    pub(super) fn best(&self, node: NodeId, sources: impl Iterator<Item = NodeId>) -> LinkQuality {
        if !self.has_faults {
            return LinkQuality::Good;
        }
        let qualities = sources.map(|source| self.at_end(node, source).max(self.at_end(source, node)));
        qualities.min().unwrap_or(LinkQuality::Blocked)
    }

    /// Returns what is known about a link at the end `node`.
    fn at_end(&self, node: NodeId, peer: NodeId) -> LinkQuality {
        if node == peer {
            return LinkQuality::Good;
        }
        if self.blocked.contains(&[node, peer]) {
            return LinkQuality::Blocked;
        }
        match gray_failure::impairment_of(self.state, node) {
            // In a large cluster, the few links that a node probes stand for all.
            Some(Impairment::Network) if self.blocked.iter().any(|ends| ends.contains(&node)) => {
                LinkQuality::Blocked
            }
            Some(Impairment::Network) => LinkQuality::Slow,
            Some(Impairment::Link(other)) if other == peer => LinkQuality::Slow,
            _ => LinkQuality::Good,
        }
    }
}
