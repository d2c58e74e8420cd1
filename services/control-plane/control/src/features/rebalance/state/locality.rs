//! Whether a volume follows its host, and the storage node on which that host runs (CONTROL C72, C73).

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;

/// Whether a volume's primary and data stay close to its host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Locality {
    /// The primary and one replica of each segment move to the volume's [`Home`].
    #[default]
    Follow,
    /// The location of the host has no effect.
    Off,
}

/// The storage node on which a volume's only connected host runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Home {
    pub node: NodeId,
    /// Cluster time since which that has been so without interruption.
    pub since_ms: u64,
    /// How often the node has since failed to serve the volume as its primary.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failures: Option<HomeFailures>,
}

/// The recent failures of a [`Home`] as primary, each of which has paused the host's I/O.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HomeFailures {
    /// At least 1.
    pub count: u32,
    /// Cluster time of the last one.
    pub last_ms: u64,
}
