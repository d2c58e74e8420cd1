//! Feature levels: the commands and stored formats that every member supports (CONTROL C8).
//!
//! A member proposes only commands of the cluster's current level. Two consecutive versions can therefore run side by
//! side, and an upgrade can be rolled back, until `ashlar cluster finalize-upgrade` raises the level. After that,
//! members of the older version stop with an error.
//!
//! | level | version | adds |
//! |---|---|---|
//! | 3 | 0.3 | baseline; lower levels are not supported |

use serde::{Deserialize, Serialize};

use crate::command::Command;

/// See the module.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Level(pub u32);

impl Level {
    /// Lowest level that this version supports.
    pub const FIRST: Self = Self(3);

    /// What this version understands.
    pub const NEWEST: Self = Self(3);
}

impl std::fmt::Display for Level {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

/// A cluster's level is above what this version understands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster's upgrade was finalized with a later version of Ashlar (feature level {0}; this one knows {newest}): \
     install that version here",
    newest = Level::NEWEST
)]
pub struct TooNew(pub Level);

impl Level {
    /// # Errors
    /// This version does not understand all that it stands for.
    pub fn check(self) -> Result<(), TooNew> {
        if self <= Self::NEWEST { Ok(()) } else { Err(TooNew(self)) }
    }
}

impl Command {
    /// From which level on it may be proposed.
    pub fn level(&self) -> Level {
        match self {
            Self::SetClass { .. }
            | Self::SetCatchUpLimit { .. }
            | Self::SetLevel { .. }
            | Self::AddToken { .. }
            | Self::UseToken { .. }
            | Self::SetAddress { .. }
            | Self::RegisterNode { .. }
            | Self::SetPool { .. }
            | Self::SetDevice { .. }
            | Self::EmptyDevice { .. }
            | Self::RemoveDevice { .. }
            | Self::LoseReplicas { .. }
            | Self::SetAdmission { .. }
            | Self::SetLost { .. }
            | Self::RemoveNode { .. }
            | Self::CreateVolume { .. }
            | Self::GrowVolume { .. }
            | Self::SetAuthority { .. }
            | Self::AddCredential { .. }
            | Self::RemoveCredential { .. }
            | Self::SetCopies { .. }
            | Self::SetHosts { .. }
            | Self::GrantHost { .. }
            | Self::RevokeHost { .. }
            | Self::HostGone { .. }
            | Self::RecordFormat { .. }
            | Self::DeleteVolume { .. }
            | Self::MoveTargets { .. }
            | Self::ChangeMembers { .. }
            | Self::PlaceReplica { .. }
            | Self::RemoveReplica { .. }
            | Self::AcceptLoss { .. }
            | Self::Recall { .. }
            | Self::GiveUpNode { .. }
            | Self::Freed { .. } => Level::FIRST,
        }
    }
}
