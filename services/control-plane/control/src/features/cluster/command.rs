//! The commands that change the members, the settings and the feature level of the cluster.

use serde::{Deserialize, Serialize};

use super::FeatureLevel;
use crate::ids::{DiskId, MemberId, StartToken};
use crate::rebalance::{BackgroundPriority, RebalanceUpdate};
use crate::trash::TrashSettings;

/// A change to the members, the settings and the feature level of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ClusterCommand {
    /// Registers a join token (CONTROL C13).
    AddToken {
        /// Hash of the secret.
        hash: String,
        /// Expiry time, in milliseconds since the Unix epoch.
        expires_at_ms: u64,
        /// The name of the credential with which it ends, if any.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        creator: Option<String>,
    },
    /// Redeems a join token.
    UseToken {
        /// Hash of the secret.
        hash: String,
        /// The joining member's disk ID.
        disk: DiskId,
    },
    /// Updates a member's addresses and rotates its start token (CONTROL C7).
    SetAddress {
        member: MemberId,
        /// The member's disk ID, which must match the registered one.
        disk: DiskId,
        /// The new address, as HOST:PORT.
        address: String,
        /// See [`crate::cluster::ControlMember::fallback_addresses`].
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        fallback_addresses: Vec<String>,
        /// The last token that the member knows to be committed.
        previous: Option<StartToken>,
        /// The new token, which the member has already persisted.
        token: StartToken,
    },
    /// Changes settings of the cluster.
    Update { update: ClusterUpdate },
    /// Raises the cluster's feature level.
    SetFeatureLevel {
        /// The new level, which must not be lower than the current one.
        level: FeatureLevel,
    },
}

impl ClusterCommand {
    /// See [`Command::is_idempotent`](crate::Command::is_idempotent).
    pub(crate) fn is_idempotent(&self) -> bool {
        match self {
            Self::SetAddress { .. } | Self::SetFeatureLevel { .. } => true,
            // A late retry must not undo a later decision to encrypt.
            Self::Update { update } => update.encrypts_by_default.is_none(),
            Self::AddToken { .. } | Self::UseToken { .. } => false,
        }
    }
}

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
    /// The retention of the trash (CONTROL C62).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trash: Option<TrashSettings>,
    /// Whether new volumes are encrypted by default. Turning it on requires an active master key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encrypts_by_default: Option<bool>,
}
