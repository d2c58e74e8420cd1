//! What a clone knows about its source (CONTROL C34, C36).

use serde::{Deserialize, Serialize};

use crate::ids::Layer;
use crate::snapshots::{CopyStage, SnapshotRef};
use crate::state::is_default;
use crate::volumes::{PlacementSettings, Volume};

/// The part of a volume's record that only clones have. A flatten does not remove it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Origin {
    /// The snapshot from which the volume was cloned. It may no longer exist.
    pub snapshot: SnapshotRef,
    #[serde(default, skip_serializing_if = "is_default")]
    pub access: Access,
    /// Set while the inherited blocks are being copied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flatten: Option<Flatten>,
}

/// What hosts can do with a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Access {
    #[default]
    ReadWrite,
    /// The volume is a clone that exposes its source snapshot.
    ReadOnly,
}

/// A flatten in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Flatten {
    pub stage: CopyStage,
    /// The settings that take effect when the flatten ends, because the ancestors do not allow them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_placement: Option<PlacementSettings>,
}

impl Volume {
    /// Returns the snapshot from which the volume was cloned.
    pub fn source(&self) -> Option<SnapshotRef> {
        self.origin.as_ref().map(|origin| origin.snapshot)
    }

    /// Returns whether the volume is not a clone and never had a snapshot, so that its shards have only homes.
    pub fn is_plain(&self) -> bool {
        self.history.head == Layer::default() && self.origin.is_none()
    }

    /// Returns what can be done with the volume's head, or `None` if it has none.
    pub fn access(&self) -> Option<Access> {
        let access = self.origin.as_ref().map_or(Access::ReadWrite, |origin| origin.access);
        self.has_head().then_some(access)
    }

    /// Returns whether the volume has a head that can be written. That includes one in the trash.
    pub fn is_writable(&self) -> bool {
        self.access() == Some(Access::ReadWrite)
    }

    pub fn is_read_only(&self) -> bool {
        self.access() == Some(Access::ReadOnly)
    }

    pub fn is_flattening(&self) -> bool {
        self.flatten_stage().is_some()
    }

    pub fn flatten_stage(&self) -> Option<CopyStage> {
        Some(self.origin.as_ref()?.flatten.as_ref()?.stage)
    }

    /// See [`Flatten::next_placement`].
    pub fn next_placement(&self) -> Option<&PlacementSettings> {
        self.origin.as_ref()?.flatten.as_ref()?.next_placement.as_ref()
    }

    pub(crate) fn flatten_mut(&mut self) -> Option<&mut Flatten> {
        self.origin.as_mut()?.flatten.as_mut()
    }

    /// Starts or advances the flatten of a clone.
    pub(crate) fn set_flatten_stage(&mut self, stage: CopyStage) {
        if let Some(origin) = &mut self.origin {
            origin.flatten.get_or_insert(Flatten { stage, next_placement: None }).stage = stage;
        }
    }

    /// Forgets a flatten, with the settings that wait for it.
    pub(crate) fn clear_flatten(&mut self) {
        if let Some(origin) = &mut self.origin {
            origin.flatten = None;
        }
    }
}
