//! Deleted volumes that can still be undeleted (CONTROL C62, C64).
//!
//! A trashed volume is a hidden volume (C35) that still has its head. It therefore keeps its primary and its replicas,
//! but not its reservation, and is failed over, rebuilt and drained like any other. Its entry is part of its record, so
//! adoption restores it.

use std::collections::BTreeMap;
use std::sync::Arc;

use ashlar_io::PrimaryEpoch;
use serde::{Deserialize, Serialize};

use crate::backups::SavedGrant;
use crate::ids::VolumeId;
use crate::policies::Policy;

/// The number of volumes beyond which the leader purges those that it may. Each costs as much memory as an idle one.
pub const TRASH_VOLUMES_MAX: usize = 1024;

/// Seconds for which nothing but a request destroys the data of a deleted volume. Enough to notice a mistake.
const MINIMUM_S: u32 = 3600;

/// Seconds after which the leader records the ages of trashed volumes again. A new leader loses at most this much.
pub const TRASH_AGE_STEP_S: u32 = 600;

/// The settings of the trash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TrashSettings {
    /// The age at which a volume is purged. With 0, every deletion is permanent.
    pub retention_s: u32,
}

impl Default for TrashSettings {
    fn default() -> Self {
        Self { retention_s: 24 * 3600 }
    }
}

impl TrashSettings {
    /// Returns the age in seconds from which a volume may be purged for its space.
    pub fn minimum_s(self) -> u32 {
        MINIMUM_S.min(self.retention_s)
    }
}

/// When a volume was moved to the trash, and what it gets back if it is undeleted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TrashEntry {
    /// Higher than that of every volume that was in the trash already, whatever the clocks said.
    pub position: u64,
    /// The primary epoch that the deletion began. It tells two deletions of one volume apart.
    pub epoch: PrimaryEpoch,
    /// Time of the deletion, in milliseconds since the Unix epoch. Only for display.
    pub deleted_ms: u64,
    /// The hosts that an administrator had granted access, by NQN.
    pub grants: BTreeMap<String, SavedGrant>,
    pub allows_any_host: bool,
    /// The policies that belong to the volume.
    pub policies: Vec<Arc<Policy>>,
}

/// One stay of a volume in the trash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TrashRef {
    pub volume: VolumeId,
    /// See [`TrashEntry::epoch`].
    pub epoch: PrimaryEpoch,
}

/// The reason that a trashed volume was destroyed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PurgeCause {
    /// An operator asked for it.
    Requested,
    /// Its retention has ended.
    Expired,
    /// The trash had more than [`TRASH_VOLUMES_MAX`].
    TrashFull,
    PoolNearFull,
    /// A request would have been refused otherwise.
    BlockedRequest,
    /// A rebuild or a drain had no pool for a replica.
    BlockedRebuild,
}

impl PurgeCause {
    pub(crate) fn description(self) -> &'static str {
        match self {
            Self::Requested => "was purged from the trash",
            Self::Expired => "was purged from the trash: its retention has ended",
            Self::TrashFull => "was purged from the trash early: the trash has too many volumes",
            Self::PoolNearFull => "was purged from the trash early: a pool is nearly full",
            Self::BlockedRequest => "was purged from the trash early, so that a request can succeed",
            Self::BlockedRebuild => "was purged from the trash early, so that a rebuild or drain can succeed",
        }
    }
}
