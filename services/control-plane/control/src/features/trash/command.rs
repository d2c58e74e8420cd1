//! Commands for the trash (CONTROL C62, C64).

use serde::{Deserialize, Serialize};

use super::{PurgeCause, TrashRef};
use crate::ids::VolumeId;

/// A change to the trash.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum TrashCommand {
    /// Takes a volume out of the trash.
    Undelete {
        volume: VolumeId,
        /// The name that it gets, which may be its former one.
        name: String,
        /// Set if it must not allow any host, even if it did before. Only a cluster administrator may cause that.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        stays_closed: bool,
        /// Set if the proposer has found no space for its reservation. The state machine may find the same.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        becomes_thin: bool,
    },
    /// Deletes volumes permanently. If one has left the trash since, or is too young for the cause, all stay.
    Purge { volumes: Vec<TrashRef>, cause: PurgeCause },
    /// Records for how many seconds volumes have been in the trash. Those that have left it are skipped.
    RecordAges { ages_s: Vec<(TrashRef, u32)> },
}

impl TrashCommand {
    /// See [`crate::Command::is_idempotent`].
    pub(crate) fn is_idempotent(&self) -> bool {
        match self {
            Self::Undelete { .. } => false,
            Self::Purge { cause, .. } => *cause != PurgeCause::Requested,
            Self::RecordAges { .. } => true,
        }
    }
}
