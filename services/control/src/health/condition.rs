//! A health condition and the object that it concerns.

use std::collections::BTreeSet;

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
    /// Returns the object's type, such as `node`.
    pub fn type_name(&self) -> &'static str {
        match self {
            Self::Cluster => "cluster",
            Self::Member(_) => "member",
            Self::Node(_) => "node",
            Self::Pool(_) => "pool",
            Self::Device(_) => "device",
            Self::Volume(_) => "volume",
            Self::Credential(_) => "credential",
        }
    }

    /// Returns the object's ID, which is empty for the cluster.
    pub fn id(&self) -> String {
        match self {
            Self::Cluster => String::new(),
            Self::Member(id) => id.to_string(),
            Self::Node(NodeId(id))
            | Self::Pool(PoolId(id))
            | Self::Device(DeviceId(id))
            | Self::Volume(VolumeId(id)) => id.to_string(),
            Self::Credential(name) => name.clone(),
        }
    }

    /// Returns the object's display name, or its ID if it has none. A device is named `NODE:PATH`.
    pub fn name(&self, state: &State) -> String {
        let name = match self {
            Self::Node(id) => Some(state.node_name(*id)),
            Self::Pool(id) => Some(state.pool_name(*id)),
            Self::Device(id) => state
                .devices
                .get(id)
                .zip(self.node(state))
                .map(|(device, node)| format!("{}:{}", state.node_name(node), device.path)),
            Self::Volume(id) => Some(state.volume_name(*id)),
            Self::Cluster | Self::Member(_) | Self::Credential(_) => None,
        };
        name.unwrap_or_else(|| self.id())
    }

    /// Returns the type and the name, such as `node a`.
    pub fn describe(&self, state: &State) -> String {
        format!("{} {}", self.type_name(), self.name(state)).trim_end().to_owned()
    }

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
    /// The other objects that `cause` holds responsible.
    pub caused_by: BTreeSet<Object>,
}

impl Condition {
    /// Adds the objects that are responsible.
    pub fn caused_by(mut self, objects: impl IntoIterator<Item = Object>) -> Self {
        self.caused_by.extend(objects);
        self
    }

    /// Returns the key under which the condition is recorded in the state.
    pub fn key(&self) -> ConditionKey {
        ConditionKey { kind: self.kind.name().to_owned(), object: self.object.clone() }
    }
}

/// Identifies a recorded condition.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConditionKey {
    /// The name of the kind. A string, so that a new kind needs no feature level.
    pub kind: String,
    /// The affected object.
    pub object: Object,
}

impl Kind {
    /// Creates a condition of this kind.
    pub fn on(self, object: Object, cause: impl Into<String>, remedy: impl Into<String>) -> Condition {
        Condition {
            kind: self,
            object,
            cause: cause.into(),
            remedy: remedy.into(),
            caused_by: BTreeSet::new(),
        }
    }
}
