//! Finds the nodes that are up, but whose reports do not reach this one (CONTROL C16).
//!
//! The link between two followers may carry nothing else until a failover, and the leader cannot see that it is cut.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::ids::NodeId;
use crate::report::{Reports, STALE_AFTER};
use crate::state::State;

/// How long a node must be up without a current report. Longer than a restarted one takes to connect and report.
const SILENCE_MIN: Duration = Duration::from_secs(10);

/// For how long each node has been up without a current report.
#[derive(Debug, Default)]
pub(super) struct SilentPeers(BTreeMap<NodeId, Duration>);

impl SilentPeers {
    pub(super) fn advance(&mut self, elapsed: Duration, state: &State, reports: &Reports) {
        let previous = std::mem::take(&mut self.0);
        let mut up = 0;
        for (id, _) in state.nodes.iter().filter(|(_, node)| !node.is_down) {
            up += 1;
            if reports.latest(*id).is_none_or(|(_, age)| age >= STALE_AFTER) {
                self.0.insert(*id, previous.get(id).copied().unwrap_or_default() + elapsed);
            }
        }
        // This node is cut off itself, and its state is outdated.
        if 2 * self.0.len() > up {
            self.0.clear();
        }
    }

    pub(super) fn nodes(&self) -> BTreeSet<NodeId> {
        self.0.iter().filter(|(_, silence)| **silence >= SILENCE_MIN).map(|(id, _)| *id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{cluster, id, nodes};
    use crate::report::NodeReport;

    #[test]
    fn node_is_silent_only_while_it_is_up_and_most_others_are_heard() {
        let mut state = cluster(1);
        let mut reports = Reports::default();
        let mut silent = SilentPeers::default();
        reports.insert(NodeId(id(1)), NodeReport::default());
        silent.advance(SILENCE_MIN, &state, &reports);
        assert_eq!(silent.nodes(), nodes([]));
        reports.insert(NodeId(id(2)), NodeReport::default());
        for expected in [nodes([]), nodes([3])] {
            silent.advance(SILENCE_MIN / 2, &state, &reports);
            assert_eq!(silent.nodes(), expected);
        }
        state.nodes.get_mut(&NodeId(id(3))).expect("node exists").is_down = true;
        silent.advance(SILENCE_MIN, &state, &reports);
        assert_eq!(silent.nodes(), nodes([]));
    }
}
