//! The commands for policies (BACKUP B19).

use serde::{Deserialize, Serialize};

use super::{Policy, PolicyScope};
use crate::FeatureLevel;
use crate::ids::VolumeId;

/// Identifies a policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum PolicyRef {
    /// A policy of the cluster or of a project, by its [key](Policy::key).
    Shared(String),
    /// A policy of one volume, which can use a name once for its snapshots and once for each target.
    Own { volume: VolumeId, name: String, target: Option<String> },
}

impl PolicyRef {
    /// Refers to a policy that belongs to `volume`.
    pub fn own(volume: VolumeId, policy: &Policy) -> Self {
        Self::Own { volume, name: policy.name.clone(), target: policy.target.clone() }
    }
}

/// A change to policies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum PolicyCommand {
    /// Creates or replaces a policy. The proposer has checked it with [`check_timing`](super::check_timing).
    Set {
        policy: Policy,
        /// The volume that the policy belongs to, unless it is shared.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        volume: Option<VolumeId>,
    },
    /// Deletes a policy. Its snapshots and backups remain.
    Delete { policy: PolicyRef },
    /// Brings back a policy that covered a volume in another cluster, unless the name is in use. The proposer has
    /// checked it like that of [`Self::Set`].
    Recover { volume: VolumeId, policy: Policy },
}

impl PolicyCommand {
    /// See [`Command::feature_level`](crate::Command::feature_level).
    pub(crate) fn feature_level(&self) -> FeatureLevel {
        match self {
            Self::Set { policy, .. } | Self::Recover { policy, .. } if policy.scope == PolicyScope::All => {
                FeatureLevel::V0_7
            }
            _ => FeatureLevel::OLDEST,
        }
    }

    /// See [`Command::is_idempotent`](crate::Command::is_idempotent).
    pub(crate) fn is_idempotent(&self) -> bool {
        !matches!(self, Self::Delete { .. })
    }
}
