//! Feature levels: the commands and stored formats that every member supports (CONTROL C8).
//!
//! A member proposes only commands of the cluster's current level. Two consecutive versions can therefore run side by
//! side, and an upgrade can be rolled back, until `ashlar cluster finalize-upgrade` raises the level. After that,
//! members of the older version stop with an error.
//!
//! | level | version | adds |
//! |---|---|---|
//! | 3 | 0.3 | baseline; lower levels are not supported |
//! | 4 | 0.3 | volume labels, read-only hosts and host registration |
//! | 5 | 0.4 | host keys, CA rotation and persistent reservations |
//! | 6 | 0.4 | snapshots and clones |
//! | 7 | 0.4 | lost blocks, damaged metadata and replicas that never return |
//! | 8 | 0.4 | change tracking for resyncs, and priorities of background I/O |
//! | 9 | 0.4 | clock corrections, request cache eviction, duplicate nodes, reservations by NQN, incremental backups |
//! | 10 | 0.4 | snapshot names per volume, thin snapshots, automatic flattening and in-place reverts |
//! | 11 | 0.4 | imports, exports, backups and standbys |
//! | 12 | 0.4 | encrypted volumes |
//! | 13 | 0.4 | node maintenance and the renaming of volumes |

use serde::{Deserialize, Serialize};

/// Identifies the set of commands and state fields that every member supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FeatureLevel(pub u32);

impl FeatureLevel {
    /// Lowest level that this version supports.
    pub const FIRST: Self = Self(3);

    /// The level that adds volume labels, read-only hosts and host registration.
    pub const CSI_METADATA: Self = Self(4);

    /// The level that adds host keys, CA rotation and persistent reservations.
    pub const SECURITY: Self = Self(5);

    /// The level that adds snapshots and clones.
    pub const SNAPSHOTS: Self = Self(6);

    /// The level that adds the handling of lost blocks, damaged metadata and replicas that never return.
    pub const INTEGRITY: Self = Self(7);

    /// The level that adds change tracking for resyncs, and priorities of background I/O.
    pub const RESYNC: Self = Self(8);

    /// The level that adds clock corrections, request cache eviction, the refusal of duplicate nodes, reservations
    /// that are bound to host NQNs, the evacuation of failing drives and incremental state backups.
    pub const HARDENING: Self = Self(9);

    /// The level that adds snapshot names per volume, thin snapshots, automatic flattening and in-place reverts.
    pub const THIN_SNAPSHOTS: Self = Self(10);

    /// The level that adds imports, exports, backups and standbys.
    pub const BACKUPS: Self = Self(11);

    /// The level that adds encrypted volumes.
    pub const ENCRYPTION: Self = Self(12);

    /// The level that adds node maintenance, the renaming of volumes, and equalization beyond the shared limit.
    pub const MAINTENANCE: Self = Self(13);

    /// The highest level that this version supports.
    pub const NEWEST: Self = Self::MAINTENANCE;
}

impl std::fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

/// The cluster's feature level is higher than this version supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster was upgraded to a newer version of Ashlar (feature level {0}; this binary supports up to \
     {newest}); install that version on this node",
    newest = FeatureLevel::NEWEST
)]
pub struct UnsupportedFeatureLevel(pub FeatureLevel);

impl FeatureLevel {
    /// Checks that this version supports the level.
    ///
    /// # Errors
    /// Fails if the level is above [`Self::NEWEST`].
    pub fn check(self) -> Result<(), UnsupportedFeatureLevel> {
        if self <= Self::NEWEST { Ok(()) } else { Err(UnsupportedFeatureLevel(self)) }
    }
}
