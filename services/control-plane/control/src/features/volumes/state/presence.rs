//! Whether a volume can be used, or remains only for what depends on it (CONTROL C35, C48, C62).
//!
//! ```text
//! Visible <-> Trashed -> Purged <- SnapshotCopy
//!    |                     ^
//!    +---------------------+
//! ```
//!
//! A purged volume is removed from the state together with its last snapshot.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::ids::{ReplicaId, VolumeId};
use crate::trash::TrashEntry;
use crate::volumes::Volume;

/// The stage of a volume's life. All but the first are *hidden*: the volume has no hosts, and its name is free.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Presence {
    #[default]
    Visible,
    /// Deleted, but it keeps its head, and can be undeleted.
    Trashed(Box<TrashEntry>),
    /// Deleted permanently. It has no head, and remains only for its snapshots.
    Purged,
    /// It has no head. Its only snapshot, in layer 0, is a copy of its origin from which new clones can inherit.
    SnapshotCopy {
        /// The replicas that are replaced by ones in emptier pools once the copy has been flattened.
        leaving: BTreeSet<ReplicaId>,
    },
}

impl Volume {
    pub fn is_hidden(&self) -> bool {
        !matches!(self.presence, Presence::Visible)
    }

    pub fn is_trashed(&self) -> bool {
        matches!(self.presence, Presence::Trashed(_))
    }

    pub fn is_snapshot_copy(&self) -> bool {
        matches!(self.presence, Presence::SnapshotCopy { .. })
    }

    /// Returns whether the volume has contents of its own, besides those of its snapshots.
    pub fn has_head(&self) -> bool {
        matches!(self.presence, Presence::Visible | Presence::Trashed(_))
    }

    /// Returns the name under which operators see the volume `id`. That of a hidden one ends with the start of its ID,
    /// because another volume may have taken its name.
    pub fn display_name(&self, id: VolumeId) -> String {
        if self.is_hidden() { format!("{}~{:08x}", self.name, id.0.as_fields().0) } else { self.name.clone() }
    }

    /// Returns whether a replica of a snapshot copy is due to move to another pool.
    pub fn must_leave(&self, replica: ReplicaId) -> bool {
        let Presence::SnapshotCopy { leaving } = &self.presence else { return false };
        !self.is_flattening() && leaving.contains(&replica)
    }

    /// Stops offering a snapshot copy to new clones. Has no effect on other volumes.
    pub(crate) fn release_copy(&mut self) {
        if self.is_snapshot_copy() {
            self.presence = Presence::Purged;
        }
    }
}
