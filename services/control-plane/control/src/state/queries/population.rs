//! Whether the initial contents of a volume are complete (BACKUP B8).

use crate::ids::SnapshotId;
use crate::state::{History, Population, Rejection, Restore, Volume};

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
