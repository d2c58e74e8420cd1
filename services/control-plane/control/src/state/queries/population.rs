//! Whether the initial contents of a volume are complete (BACKUP B8).

use crate::ids::{ReplicaId, SnapshotId};
use crate::state::{History, Population, Rejection, Restore, Segment, Volume};

impl History {
    /// Returns the restore that is in progress, or the standby.
    pub fn restore(&self) -> Option<&Restore> {
        match self.population.as_ref()? {
            Population::Import => None,
            Population::Restore(restore) => Some(restore),
        }
    }

    /// Returns the snapshot that preceded the restore in place that is in progress (BACKUP B17).
    pub fn before_restore(&self) -> Option<SnapshotId> {
        self.restore()?.previous
    }

    /// Returns whether an import or restore may write. A standby that is being promoted is reverted instead.
    pub fn is_populating(&self) -> bool {
        self.population.is_some() && self.reverting.is_none()
    }
}

impl Volume {
    /// Returns whether a recovery from a stale replica would expose a part of an import, restore or revert. One that is
    /// still in progress starts over or fails instead, but a revert can do so only if the replica has its snapshot.
    pub fn would_expose_partial(&self, segment: &Segment, replica: ReplicaId) -> bool {
        let first_missed = segment.history.missed.get(&replica);
        let repeats_revert = self
            .history
            .reverting
            .is_some_and(|revert| first_missed.is_none_or(|first| revert.layer < *first));
        segment.history.partial.contains(&replica) && self.history.population.is_none() && !repeats_revert
    }

    /// Checks that the volume has all its initial contents.
    ///
    /// # Errors
    /// Says what the volume is waiting for.
    pub fn check_complete(&self) -> Result<(), Rejection> {
        let name = &self.name;
        let reason = match &self.history.population {
            None => return Ok(()),
            Some(Population::Import) => {
                format!(
                    "the import of volume {name} has not finished; wait for it, or delete the volume and repeat it"
                )
            }
            Some(Population::Restore(restore)) if restore.poll_s.is_some() => {
                format!("volume {name} is a standby; run `ashlar volume promote {name}` to use it")
            }
            Some(Population::Restore(_)) => {
                format!("volume {name} is being restored; see `ashlar operation list`")
            }
        };
        Err(Rejection::Incomplete(reason))
    }
}
