//! The placement settings, the block size and the write cache mode of a volume.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Failure domain for replica placement.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailureDomain {
    /// Replicas are in different pools, possibly on the same node.
    Device,
    /// Replicas are on different nodes.
    Node,
    /// Replicas are on nodes with different values of this topology label, such as `zone`.
    Topology(String),
}

impl fmt::Display for FailureDomain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FailureDomain::Device => f.write_str("device"),
            FailureDomain::Node => f.write_str("node"),
            FailureDomain::Topology(key) => f.write_str(key),
        }
    }
}

/// The settings that determine where a volume's replicas are.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlacementSettings {
    /// Desired number of replicas.
    pub replica_count: u32,
    /// Failure domain for replica placement.
    pub domain: FailureDomain,
    /// Required pool class, or `None` for any.
    pub class: Option<String>,
    /// The name of the node that must have all replicas, or `None` for any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

impl PlacementSettings {
    /// Returns whether a clone with these settings can share the pools of a source with the others (CONTROL C34).
    pub fn can_follow(&self, source: &Self) -> bool {
        self.replica_count <= source.replica_count
            && self.domain == source.domain
            && self.class == source.class
            && (self.node.is_none() || self.node == source.node)
    }
}

/// The logical block size presented to hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum BlockSize {
    /// 4096 bytes, the store's native block size.
    #[default]
    #[serde(rename = "4096")]
    B4096,
    /// 512 bytes, for applications that require it. Writes not aligned to 4096 bytes are slower.
    #[serde(rename = "512")]
    B512,
}

impl BlockSize {
    /// Converts a byte count, or returns `None` if it is not a supported block size.
    pub fn from_bytes(bytes: u32) -> Option<Self> {
        [Self::B4096, Self::B512].into_iter().find(|size| size.bytes() == bytes)
    }

    pub fn bytes(self) -> u32 {
        match self {
            Self::B4096 => 4096,
            Self::B512 => 512,
        }
    }
}

/// What a volume promises about completed writes. All paths report the same (NVME N16).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WriteCache {
    /// Hosts are told of a volatile write cache, and flush it. Records without a mode have this one.
    #[default]
    WriteBack,
    /// Hosts are told that there is no cache and never flush, so every write is durable when it completes.
    WriteThrough,
}
