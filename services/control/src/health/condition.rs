//! A health condition and the object that it concerns.

use serde::{Deserialize, Serialize};

use super::Kind;
use crate::State;
use crate::ids::{DeviceId, MemberId, NodeId, PoolId, VolumeId};

/// How urgently a condition needs attention.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Redundancy, performance or headroom is reduced.
    Warning,
    /// Data or the control plane is unavailable, or cannot be shown to be available.
    Critical,
}

impl Severity {
    /// Returns the name used in metrics and documents.
    pub fn name(self) -> &'static str {
        match self {
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

/// What a condition is about.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Object {
    /// The cluster as a whole.
    Cluster,
    /// A Raft member without a registered node.
    Member(MemberId),
    /// A node.
    Node(NodeId),
    /// A pool.
    Pool(PoolId),
    /// A device.
    Device(DeviceId),
    /// A volume.
    Volume(VolumeId),
    /// An API credential, by name.
    Credential(String),
}

impl Object {
    /// Returns the node that is or contains the object.
    pub fn node(&self, state: &State) -> Option<NodeId> {
        match self {
            Self::Node(id) => Some(*id),
            Self::Pool(id) => state.node_of(*id),
            Self::Device(id) => state.node_of(state.devices.get(id)?.pool),
            Self::Cluster | Self::Member(_) | Self::Volume(_) | Self::Credential(_) => None,
        }
    }
}

/// One problem of one object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Condition {
    /// The type of problem, which determines the severity.
    pub kind: Kind,
    /// The affected object.
    pub object: Object,
    /// What is wrong and why. It is shown after the object's name, so it does not repeat that.
    pub cause: String,
    /// What the operator should do, in the imperative.
    pub remedy: String,
}

impl Kind {
    /// Creates a condition of this kind.
    pub fn on(self, object: Object, cause: impl Into<String>, remedy: impl Into<String>) -> Condition {
        Condition { kind: self, object, cause: cause.into(), remedy: remedy.into() }
    }
}
