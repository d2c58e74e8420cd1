//! Feature levels: the commands and stored formats that every member supports (CONTROL C8).
//!
//! A member uses nothing that is newer than the cluster's level. Two consecutive versions can therefore run side by
//! side, and an upgrade can be rolled back, until `ashlar cluster finalize-upgrade` raises the level. After that,
//! members of the older version stop with an error.
//!
//! Each version adds at most one level.

use serde::{Deserialize, Serialize};

/// Ends each refusal of a cluster that is older than [`FeatureLevel::OLDEST`].
pub const OLD_CLUSTER_REMEDY: &str = "back up its volumes with the version that it runs, create a new cluster, and \
    run `ashlar backup recover` there (docs/how-to/upgrade.md)";

/// Identifies the set of commands and state fields that every member supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FeatureLevel(pub u32);

impl FeatureLevel {
    /// The lowest level that this version supports.
    pub const OLDEST: Self = Self(15);

    /// The level that 0.7 adds.
    pub const V0_7: Self = Self(16);

    /// The highest level that this version supports, and that of a new cluster.
    pub const NEWEST: Self = Self::V0_7;

    /// Checks that this version supports the level.
    ///
    /// # Errors
    /// Fails if the level is below [`Self::OLDEST`] or above [`Self::NEWEST`].
    pub fn check(self) -> Result<(), UnsupportedFeatureLevel> {
        if self < Self::OLDEST {
            return Err(UnsupportedFeatureLevel::TooOld);
        }
        if self > Self::NEWEST {
            return Err(UnsupportedFeatureLevel::TooNew(self));
        }
        Ok(())
    }
}

impl std::fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

/// A cluster or a backup has a feature level that this version cannot read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UnsupportedFeatureLevel {
    /// The level is below [`FeatureLevel::OLDEST`].
    #[error(
        "the cluster is of Ashlar 0.5 or earlier, which this version does not support; {OLD_CLUSTER_REMEDY}"
    )]
    TooOld,
    /// The level is above [`FeatureLevel::NEWEST`].
    #[error(
        "the cluster was upgraded to a newer version of Ashlar (feature level {0}; this binary supports up to \
         {newest}); install that version on this node",
        newest = FeatureLevel::NEWEST
    )]
    TooNew(FeatureLevel),
}
