//! The set of bugs injected into a run.

use ashlar_io::Bug;

/// A bit set of injected bugs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Bugs([u64; Bug::ALL.len().div_ceil(64)]);

impl Bugs {
    /// The empty set.
    pub const NONE: Self = Self([0; _]);

    /// Returns the set with `bug` added.
    #[must_use]
    pub const fn with(mut self, bug: Bug) -> Self {
        self.0[bug as usize / 64] |= 1 << (bug as usize % 64);
        self
    }

    /// Returns whether `bug` is in the set.
    pub const fn contains(self, bug: Bug) -> bool {
        self.0[bug as usize / 64] >> (bug as usize % 64) & 1 == 1
    }

    /// Iterates over the bugs in the order of [`Bug::ALL`].
    pub fn iter(self) -> impl Iterator<Item = Bug> {
        Bug::ALL.iter().copied().filter(move |bug| self.contains(*bug))
    }
}

impl FromIterator<Bug> for Bugs {
    fn from_iter<I: IntoIterator<Item = Bug>>(bugs: I) -> Self {
        bugs.into_iter().fold(Self::NONE, Self::with)
    }
}
