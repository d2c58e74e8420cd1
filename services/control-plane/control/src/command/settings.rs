//! Changes to the settings of the cluster.

use serde::{Deserialize, Serialize};

use crate::state::{BackgroundPriority, RebalanceUpdate};

/// A change to the settings of the cluster, which applies completely or not at all. `None` leaves a setting unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterUpdate {
    /// How busy devices are divided between hosts and background I/O (PROTOCOL Q3).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub background_priority: Option<BackgroundPriority>,
    /// Pauses, resumes or configures rebalancing (CONTROL C22).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebalance: Option<RebalanceUpdate>,
    /// The limits of the trash (CONTROL C62).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trash: Option<TrashUpdate>,
    /// Whether new volumes are encrypted by default. Turning it on requires an active master key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encrypts_by_default: Option<bool>,
}

/// A change to [`TrashSettings`](crate::state::TrashSettings). `None` leaves a setting unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TrashUpdate {
    /// With 0, a deletion is permanent at once.
    pub retention_s: Option<u32>,
    /// Volumes in excess of a new limit are purged.
    pub volumes_max: Option<u32>,
}
