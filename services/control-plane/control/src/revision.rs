//! Counters that order the changes to the cluster state, or to a part of it.
//!
//! Each has its own type, because values of different counters cannot be compared. All are serialized and printed as
//! plain numbers, even by `Debug`.

use std::fmt;

use serde::{Deserialize, Serialize};

macro_rules! counters {
    ($($(#[$doc:meta])+ $name:ident,)+) => {$(
        $(#[$doc])+
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub u64);

        impl $name {
            /// The value before the first change.
            pub const ZERO: Self = Self(0);

            /// Returns the following value. It saturates, so a corrupt value cannot wrap around to one that was used.
            #[must_use]
            pub const fn next(self) -> Self {
                Self(self.0.saturating_add(1))
            }

            /// Advances to the [next](Self::next) value.
            pub const fn advance(&mut self) {
                *self = self.next();
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&self.0, f)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }
    )+};
}

counters! {
    /// Counts the changes to the cluster state (CONTROL C12). A restore can set it back, so only a
    /// [`Revision`](crate::recovery::Revision) is ordered across incarnations.
    StateRevision,
    /// Counts the changes to one volume's history that can affect its views or the space that they hold (CONTROL C33).
    HistoryRevision,
    /// Counts the changes to one backup series that require a garbage collection in its target.
    GarbageRevision,
    /// Counts the changes to the node reports that one member knows. It is not replicated.
    ReportsRevision,
    /// Counts the activations of master keys. It is zero until the first.
    MasterKeyGeneration,
}
