//! The epochs by which the control plane and the storage engine order changes of primaries and of in-sync sets.
//!
//! Both are encoded as plain integers in the replicated state, on devices and in messages.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Counts the assignments of a volume's primary. A volume is opened at most once in each epoch, and replicas reject
/// requests from older ones (PROTOCOL R1, R6).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PrimaryEpoch(pub u32);

impl PrimaryEpoch {
    /// The epoch of a volume that has never had a primary. Nothing is written in it.
    pub const ZERO: Self = Self(0);

    /// Returns the following epoch. It saturates, so a corrupt epoch cannot wrap around to one that was used.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// Advances to the [next](Self::next) epoch.
    pub const fn advance(&mut self) {
        *self = self.next();
    }
}

impl fmt::Display for PrimaryEpoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Counts the changes of a segment's replicas and in-sync set. A change names the epoch that it is based on, and is
/// rejected if another one came first (PROTOCOL R15).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MembershipEpoch(pub u64);

impl MembershipEpoch {
    /// The epoch of a new segment.
    pub const FIRST: Self = Self(1);

    /// Returns the following epoch. It saturates, so a corrupt epoch cannot wrap around to one that was used.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// Advances to the [next](Self::next) epoch.
    pub const fn advance(&mut self) {
        *self = self.next();
    }

    /// Returns this epoch and all later ones, which the changes of a batch are based on in turn.
    pub fn onward(self) -> impl Iterator<Item = Self> {
        (self.0..=u64::MAX).map(Self)
    }
}

impl fmt::Display for MembershipEpoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
