//! Positions in a core's tables: of a shard in its group, and of a member in its shard.

use std::ops::{BitAnd, BitOr, BitOrAssign, Not};

/// Maximum number of replicas that a shard writes to: as many as a [`MemberSet`] holds. The control plane places at
/// most four, but absent ones can return while lost blocks keep it from removing any.
pub(crate) const MEMBERS_MAX: usize = u8::BITS as usize;

/// The position of a shard among those that one core owns in a volume, in the order in which they were opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct GroupSlot(pub(crate) u32);

impl GroupSlot {
    #[inline]
    pub(crate) fn index(self) -> usize {
        self.0 as usize
    }
}

/// Identifies a member within its shard. Reused once the member has been replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MemberSlot(u8);

impl MemberSlot {
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        (0..MEMBERS_MAX as u8).map(Self)
    }
}

/// A set of the members of one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct MemberSet(u8);

impl MemberSet {
    pub(crate) const EMPTY: Self = Self(0);
    pub(crate) const ALL: Self = Self(u8::MAX);

    #[inline]
    pub(crate) fn is_empty(self) -> bool {
        self == Self::EMPTY
    }

    #[inline]
    pub(crate) fn contains(self, slot: MemberSlot) -> bool {
        !(self & slot.into()).is_empty()
    }
}

impl From<MemberSlot> for MemberSet {
    #[inline]
    fn from(slot: MemberSlot) -> Self {
        Self(1 << slot.0)
    }
}

impl FromIterator<MemberSlot> for MemberSet {
    fn from_iter<I: IntoIterator<Item = MemberSlot>>(slots: I) -> Self {
        slots.into_iter().map(Self::from).fold(Self::EMPTY, BitOr::bitor)
    }
}

impl BitAnd for MemberSet {
    type Output = Self;

    #[inline]
    fn bitand(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

impl BitOr for MemberSet {
    type Output = Self;

    #[inline]
    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl BitOrAssign for MemberSet {
    #[inline]
    fn bitor_assign(&mut self, other: Self) {
        self.0 |= other.0;
    }
}

impl Not for MemberSet {
    type Output = Self;

    fn not(self) -> Self {
        Self(!self.0)
    }
}
