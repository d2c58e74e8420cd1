//! Whether a volume's head is complete, or is being written by an import, a restore or a revert (BACKUP B8).
//!
//! This is part of the volume's record, so no recovery can mistake such a volume for a complete one.

use serde::{Deserialize, Serialize};

use crate::backups::Restore;
use crate::ids::{Layer, ReplicaId, SnapshotId};
use crate::snapshots::CopyStage;
use crate::state::Rejection;
use crate::volumes::{Segment, Volume};

/// What a volume's head holds. Hosts can connect only while it is complete.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Contents {
    #[default]
    Complete,
    /// A client is sending an image.
    Importing,
    /// The primary is reading a backup: into a new volume, in place, or as a standby.
    Restoring(Box<Restore>),
    /// The primary is copying a snapshot back.
    Reverting(Revert),
    /// A standby is being reverted to the last backup that it has applied in full, and is complete after that.
    Promoting { standby: Box<Restore>, revert: Revert },
}

/// A revert that copies the changed blocks back into the head (CONTROL C36).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Revert {
    /// The snapshot's layer.
    pub layer: Layer,
    /// The progress.
    pub stage: CopyStage,
}

impl Contents {
    pub fn is_complete(&self) -> bool {
        matches!(self, Self::Complete)
    }

    /// Returns whether an import or restore has yet to end, which includes the promotion of a standby.
    pub fn awaits_population(&self) -> bool {
        matches!(self, Self::Importing | Self::Restoring(_) | Self::Promoting { .. })
    }

    /// Returns whether an import or restore may write. A standby that is being promoted is reverted instead.
    pub fn is_populating(&self) -> bool {
        matches!(self, Self::Importing | Self::Restoring(_))
    }

    /// Returns the restore that is in progress, or the standby.
    pub fn restore(&self) -> Option<&Restore> {
        match self {
            Self::Restoring(restore) | Self::Promoting { standby: restore, .. } => Some(restore),
            Self::Complete | Self::Importing | Self::Reverting(_) => None,
        }
    }

    pub(crate) fn restore_mut(&mut self) -> Option<&mut Restore> {
        match self {
            Self::Restoring(restore) | Self::Promoting { standby: restore, .. } => Some(restore),
            Self::Complete | Self::Importing | Self::Reverting(_) => None,
        }
    }

    /// Returns the snapshot that preceded the restore in place that is in progress (BACKUP B17).
    pub fn before_restore(&self) -> Option<SnapshotId> {
        self.restore()?.previous
    }

    /// Returns the revert that is in progress, which may be that of a promotion.
    pub fn revert(&self) -> Option<Revert> {
        match self {
            Self::Reverting(revert) | Self::Promoting { revert, .. } => Some(*revert),
            Self::Complete | Self::Importing | Self::Restoring(_) => None,
        }
    }

    /// Starts, replaces or advances a revert. That of a standby promotes it.
    pub(crate) fn set_revert(&mut self, revert: Revert) {
        *self = match std::mem::take(self) {
            Self::Restoring(standby) | Self::Promoting { standby, .. } => Self::Promoting { standby, revert },
            Self::Complete | Self::Importing | Self::Reverting(_) => Self::Reverting(revert),
        };
    }

    /// Forgets a revert. A standby remains one.
    pub(crate) fn clear_revert(&mut self) {
        *self = match std::mem::take(self) {
            Self::Reverting(_) => Self::Complete,
            Self::Promoting { standby, .. } => Self::Restoring(standby),
            other => other,
        };
    }
}

impl Volume {
    /// Returns whether the hidden snapshot in `layer` is needed even if it has no clone.
    pub(crate) fn keeps_unlisted(&self, layer: Layer) -> bool {
        self.is_snapshot_copy() || self.contents.revert().is_some_and(|revert| revert.layer == layer)
    }

    /// Returns whether a recovery from a stale replica would expose a part of an import, restore or revert. One that is
    /// still in progress starts over or fails instead, but a revert can do so only if the replica has its snapshot.
    pub fn would_expose_partial(&self, segment: &Segment, replica: ReplicaId) -> bool {
        let first_missed = segment.history.missed.get(&replica);
        let starts_over = match &self.contents {
            Contents::Complete => false,
            Contents::Reverting(revert) => first_missed.is_none_or(|first| revert.layer < *first),
            Contents::Importing | Contents::Restoring(_) | Contents::Promoting { .. } => true,
        };
        segment.history.partial.contains(&replica) && !starts_over
    }

    /// Checks that no import or restore has yet to end. A revert does not count, because another can replace it.
    ///
    /// # Errors
    /// Says what the volume is waiting for.
    pub fn check_complete(&self) -> Result<(), Rejection> {
        let name = &self.name;
        let reason = match &self.contents {
            Contents::Complete | Contents::Reverting(_) => return Ok(()),
            Contents::Importing => format!(
                "the import of volume {name} has not finished; wait for it, or delete the volume and repeat it"
            ),
            Contents::Restoring(restore) if restore.poll_s.is_none() => {
                format!("volume {name} is being restored; see `ashlar operation list`")
            }
            Contents::Restoring(_) | Contents::Promoting { .. } => {
                format!("volume {name} is a standby; run `ashlar volume promote {name}` to use it")
            }
        };
        Err(Rejection::Incomplete(reason))
    }
}
