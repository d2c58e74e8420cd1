//! The health model: a pure function from the state and the node reports to a list of conditions (CONTROL C16).
//!
//! Nodes report facts, and only the rules here judge them. The API, the CLI, events, metrics and the CSI plugin show
//! the result without adding logic of their own. Any member can evaluate its own [`Observation`], with or without a
//! leader. Whatever it cannot observe is a condition too, so an empty list always means a healthy cluster.

mod backups;
mod condition;
mod control_plane;
mod encryption;
mod hosts;
mod impairments;
mod kind;
mod lost_blocks;
mod nodes;
pub(crate) mod pki;
mod rebuilds;
pub(crate) mod snapshots;
mod stop_check;
mod storage;
mod volumes;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

pub use crate::state::{ConditionKey, Object};
pub use condition::Condition;
pub use kind::{Kind, Severity};
pub use volumes::{VolumeHealth, adoption_condition};

use crate::ids::{MemberId, NodeId, VolumeId};
use crate::pki::PkiView;
use crate::raft::{FollowerStatus, Member, Storage};
use crate::report::{Reports, STALE_AFTER};
use crate::{ClusterView, State};

/// Maximum number of conditions of one kind that are listed individually. One failure can affect thousands of volumes.
pub const LISTED_PER_KIND_MAX: usize = 100;

/// Appends the conditions that hold in a view, except those of volumes.
type Rule = fn(ClusterView<'_>, &mut Vec<Condition>);

const RULES: &[Rule] = &[
    backups::check,
    encryption::check,
    impairments::check,
    rebuilds::check,
    snapshots::check,
    storage::check,
];

/// What one member knows about the cluster at one moment. Cheap to take, so it can be evaluated on another thread.
#[derive(Debug, Clone)]
pub struct Observation {
    /// The member's copy of the state.
    pub state: State,
    /// The reports that it has received.
    pub reports: Reports,
    /// The nodes that the leader can reach or, without a leader, those that are reporting to this member.
    pub live_nodes: BTreeSet<NodeId>,
    local: MemberId,
    has_leader: bool,
    /// Another member leads, but its report is missing or stale. Its heartbeats alone do not update the state.
    lacks_leader_report: bool,
    voters: BTreeSet<MemberId>,
    /// The leader's view of the other members. Those without a problem may be omitted.
    followers: BTreeMap<MemberId, FollowerStatus>,
    now_ms: u64,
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

    fn view(&self) -> ClusterView<'_> {
        let Self { state, live_nodes, reports, now_ms, .. } = self;
        ClusterView { state, live_nodes, reports, now_ms: *now_ms }
    }

    /// Returns all conditions, most severe first and grouped by kind.
    pub fn conditions(&self) -> Vec<Condition> {
        let mut found = self.infrastructure_conditions();
        let volumes = self.state.volumes.keys().chain(self.state.adoptions.keys());
        found.extend(volumes.copied().flat_map(self.volume_checker()));
        sorted(found)
    }

    /// Returns the conditions of everything but volumes, most severe first.
    pub fn infrastructure_conditions(&self) -> Vec<Condition> {
        let mut found = Vec::new();
        control_plane::check(self, &mut found);
        nodes::check(self, &mut found);
        pki::check(PkiView { state: &self.state, voters: &self.voters }, self.now_ms, &mut found);
        RULES.iter().for_each(|rule| rule(self.view(), &mut found));
        sorted(found)
    }

    /// Returns the NQNs of the hosts that are connected to a volume, but not to its primary.
    pub fn stranded_host_nqns(&self, id: VolumeId) -> Vec<String> {
        self.view().map_stranded_hosts(id, |nqn, _| nqn.to_owned())
    }

    /// Returns a function that lists the conditions of one volume, most severe first. The cost of a call does not
    /// depend on the size of the cluster.
    pub fn volume_checker(&self) -> impl Fn(VolumeId) -> Vec<Condition> {
        let slow_pools = self.state.slow_pools();
        move |id| {
            let mut found = Vec::new();
            match self.state.volumes.get(&id) {
                Some(volume) => {
                    hosts::check(self.view(), id, volume, &mut found);
                    volumes::check(self, (id, volume), &slow_pools, &mut found);
                }
                None => found.extend(adoption_condition(&self.state, id)),
            }
            sorted(found)
        }
    }

    /// Returns a function that tells whether the absence of a condition on an object shows that it has ended.
    pub(crate) fn conclusiveness_checker(&self) -> impl Fn(&Object) -> bool {
        let volume_conditions = self.volume_checker();
        move |object| match object {
            Object::Volume(id) => VolumeHealth::from_conditions(&volume_conditions(*id)).is_available(),
            _ => object.node(&self.state).is_none_or(|node| {
                !self.state.nodes.contains_key(&node) || self.view().report(node).is_some()
            }),
        }
    }
}

/// Sorts conditions, and keeps one per kind and object.
fn sorted(mut found: Vec<Condition>) -> Vec<Condition> {
    found.sort_by_key(|condition| {
        (Reverse(condition.kind.severity()), condition.kind, condition.object.clone())
    });
    found.dedup_by(|a, b| (a.kind, &a.object) == (b.kind, &b.object));
    found
}

/// Returns up to [`LISTED_PER_KIND_MAX`] conditions of each kind from a sorted list.
pub fn listed(conditions: &[Condition]) -> impl Iterator<Item = &Condition> {
    conditions.chunk_by(|a, b| a.kind == b.kind).flat_map(|same| same.iter().take(LISTED_PER_KIND_MAX))
}

/// Returns the only condition of a node that cannot take an [`Observation`].
pub fn member_failed(cause: &str) -> Condition {
    Kind::MemberFailed.on(
        Object::Cluster,
        cause,
        "check this node's log and state directory, and query another node",
    )
}

#[cfg(test)]
mod tests;
