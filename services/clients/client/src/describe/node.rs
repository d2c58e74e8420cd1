//! The state of a node, and its role in the control plane.

use ashlar_proto::v1::{Cluster, Member, MemberRole, Node};

/// The most important of the states that apply to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    Unreachable,
    Maintenance,
    Drained,
    Draining,
    Cordoned,
    Unstable,
    Probation,
    Ready,
}

impl State {
    pub fn of(node: &Node) -> Self {
        if node.unreachable {
            return Self::Unreachable;
        }
        if !node.maintenance_reason.is_empty() {
            return Self::Maintenance;
        }
        match &node.drain {
            Some(drain) if drain.done => Self::Drained,
            Some(_) => Self::Draining,
            None if node.cordoned => Self::Cordoned,
            None if node.unstable => Self::Unstable,
            None if node.probation_seconds > 0 => Self::Probation,
            None => Self::Ready,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Unreachable => "unreachable",
            Self::Maintenance => "maintenance",
            Self::Drained => "drained",
            Self::Draining => "draining",
            Self::Cordoned => "cordoned",
            Self::Unstable => "unstable",
            Self::Probation => "probation",
            Self::Ready => "ready",
        }
    }
}

pub fn role(cluster: &Cluster, member: &Member) -> &'static str {
    match member.role() {
        MemberRole::Unspecified => "unknown",
        MemberRole::Voter if member.id == cluster.leader_id => "leader",
        MemberRole::Voter => "voter",
        MemberRole::Learner => "learner",
    }
}
