//! The commands for policies (BACKUP B19).

use serde::{Deserialize, Serialize};

use crate::ids::{SeriesId, VolumeId};
use crate::state::{Policy, SeriesKey};

/// A change to policies. All need feature level 14.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum PolicyChange {
    /// Creates or replaces a shared policy. The proposer has checked it with [`crate::calendar::check`].
    Set { policy: Policy },
    /// Deletes a shared policy. Its snapshots and backups remain.
    Delete {
        /// Its [key](Policy::key).
        name: String,
    },
    /// Deletes a backup for a policy's retention. Refused unless the series has a newer one, which may be damaged only
    /// if this one is.
    Expire {
        key: SeriesKey,
        /// The ID of the series.
        id: SeriesId,
        /// The backup.
        number: u64,
    },
    /// Brings back a policy that covered a volume in another cluster, unless the name is in use. The proposer has
    /// checked it like that of [`Self::Set`].
    Recover { volume: VolumeId, policy: Policy },
}

impl PolicyChange {
    /// See [`Command::is_idempotent`](super::Command::is_idempotent).
    pub(super) fn is_idempotent(&self) -> bool {
        !matches!(self, Self::Delete { .. })
    }
}
