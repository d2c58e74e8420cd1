//! The input of the health rules.

use std::collections::{BTreeMap, BTreeSet};

use crate::ids::{MemberId, NodeId};
use crate::raft::{FollowerStatus, Member, Storage};
use crate::report::{Reports, STALE_AFTER};
use crate::{ClusterView, State};

/// What one member knows about the cluster at one moment. Cheap to take, so it can be evaluated on another thread.
#[derive(Debug, Clone)]
pub struct Observation {
    /// The member's copy of the state.
    pub state: State,
    /// The reports that it has received.
    pub reports: Reports,
    /// The nodes that the leader can reach or, without a leader, those that are reporting to this member.
    pub live_nodes: BTreeSet<NodeId>,
    pub(crate) local: MemberId,
    pub(crate) has_leader: bool,
    /// Another member leads, but its report is missing or stale. Its heartbeats alone do not update the state.
    pub(crate) lacks_leader_report: bool,
    pub(crate) voters: BTreeSet<MemberId>,
    /// The leader's view of the other members. Those without a problem may be omitted.
    pub(crate) followers: BTreeMap<MemberId, FollowerStatus>,
    pub(crate) now_ms: u64,
}

impl Observation {
    /// Observes the cluster from `member` at cluster time `now_ms`.
    pub fn new<S: Storage>(member: &Member<S>, now_ms: u64) -> Self {
        let state = member.state().clone();
        let reports = member.reports().clone();
        let leader = member.status().leader;
        let local = member.identity().id;
        let voters = member.voters();
        let leader_node = leader.and_then(|leader| state.node_of_member(leader));
        let leader_report = leader_node.and_then(|(id, _)| reports.latest(id));
        let is_follower = leader != Some(local);
        let leader_report = leader_report.filter(|(_, age)| is_follower && *age < STALE_AFTER);
        // A report from an instance that the local state does not know shows that the state may be outdated.
        let instance = leader_node.map(|(_, node)| node.instance);
        let lacks_leader_report =
            is_follower && leader_report.is_none_or(|(report, _)| report.summary.instance != instance);
        let followers =
            leader_report.map_or_else(|| member.followers(), |(report, _)| report.summary.followers.clone());
        // The leader's report also reaches a member that can no longer follow the log.
        let is_reachable = |member| followers.get(member).is_none_or(|follower| follower.is_reachable);
        let up = state.nodes.iter().filter(|(_, node)| !node.is_down && is_reachable(&node.member));
        let live_nodes = member.live_nodes().unwrap_or_else(|| up.map(|(id, _)| *id).collect());
        let observation = Self {
            state,
            reports,
            live_nodes,
            local,
            has_leader: true,
            lacks_leader_report,
            voters,
            followers,
            now_ms,
        };
        if leader.is_some() { observation } else { observation.without_leader() }
    }

    /// Returns whether the member knows a leader.
    pub fn has_leader(&self) -> bool {
        self.has_leader
    }

    /// Discards everything that only a working leader keeps up to date.
    pub fn without_leader(self) -> Self {
        let is_reporting = |node| self.reports.latest(node).is_some_and(|(_, age)| age < STALE_AFTER);
        let live =
            self.state.nodes.iter().filter(|(id, node)| node.member == self.local || is_reporting(**id));
        Self {
            live_nodes: live.map(|(id, _)| *id).collect(),
            has_leader: false,
            lacks_leader_report: false,
            followers: BTreeMap::new(),
            ..self
        }
    }

    pub fn view(&self) -> ClusterView<'_> {
        let Self { state, live_nodes, reports, now_ms, .. } = self;
        ClusterView { state, live_nodes, reports, now_ms: *now_ms }
    }
}
