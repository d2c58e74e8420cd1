//! The key of a recorded health condition, and the objects that conditions concern.

use serde::{Deserialize, Serialize};

use crate::ids::{DeviceId, MemberId, NodeId, PoolId, VolumeId};

/// What a condition is about.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Object {
    /// The cluster as a whole.
    Cluster,
    /// A Raft member without a registered node.
    Member(MemberId),
    Node(NodeId),
    Pool(PoolId),
    Device(DeviceId),
    Volume(VolumeId),
    /// An API credential, by name.
    Credential(String),
    /// A project, by name.
    Project(String),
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
            Self::Project(_) => "project",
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
            Self::Credential(name) | Self::Project(name) => name.clone(),
        }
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
