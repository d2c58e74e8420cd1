//! Feature levels: the commands and stored formats that every member supports (CONTROL C8).
//!
//! A member uses nothing that is newer than the cluster's level. Two consecutive versions can therefore run side by
//! side, and an upgrade can be rolled back, until `ashlar cluster finalize-upgrade` raises the level. After that,
//! members of the older version stop with an error.
//!
//! Version 0.5 is an exception, because it shares neither devices nor the data path with 0.4. Below level 14, a node
//! only runs its member, registers, and reports whether its devices can be converted. Finalization requires that all
//! can, and the nodes then convert them and open their volumes.
//!
//! Each version adds at most one level.
//!
//! | level | version |
//! |---|---|
//! | 13 | 0.4 |
//! | 14 | 0.5 |

use serde::{Deserialize, Serialize};

/// Identifies the set of commands and state fields that every member supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FeatureLevel(pub u32);

impl FeatureLevel {
    /// The lowest level that this version supports.
    pub const OLDEST: Self = Self(13);

    /// The highest level that this version supports, and that of a new cluster.
    pub const NEWEST: Self = Self(14);

    /// Returns whether this version may open devices and volumes, which ends the way back to version 0.4.
    pub fn allows_io(self) -> bool {
        self >= Self(14)
    }

    /// Checks that this version supports the level.
    ///
    /// # Errors
    /// Fails if the level is below [`Self::OLDEST`] or above [`Self::NEWEST`].
    pub fn check(self) -> Result<(), UnsupportedFeatureLevel> {
        if self < Self::OLDEST {
            return Err(UnsupportedFeatureLevel::TooOld(self));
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
        "the cluster predates Ashlar 0.4 (feature level {0}; this binary needs at least {oldest}); run it with \
         version 0.4, finalize that upgrade, and copy its volumes to a new cluster with `ashlar volume export` \
         and `import`",
        oldest = FeatureLevel::OLDEST
    )]
    TooOld(FeatureLevel),
    /// The level is above [`FeatureLevel::NEWEST`].
    #[error(
        "the cluster was upgraded to a newer version of Ashlar (feature level {0}; this binary supports up to \
         {newest}); install that version on this node",
        newest = FeatureLevel::NEWEST
    )]
    TooNew(FeatureLevel),
}
