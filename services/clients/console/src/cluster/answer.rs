//! A node's answer to a query, with what it is based on.

/// What an answer is based on, which decides whether it is current.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Basis {
    /// State that a quorum has confirmed.
    Quorum,
    /// The node's own state, because it has no quorum.
    NoQuorum,
    /// The node's own state, which is current if the node has a quorum. The answer does not say whether it has.
    LocalState,
    /// Something that does not depend on a quorum, such as a measurement.
    Observation,
}

#[derive(Debug)]
pub(crate) struct Answer<T> {
    pub(super) value: T,
    pub(super) basis: Basis,
}

impl Basis {
    /// Interprets the `stale` field of a response.
    pub(super) fn from_stale(stale: bool) -> Self {
        if stale { Self::NoQuorum } else { Self::Quorum }
    }

    pub(super) fn of<T>(self, value: T) -> Answer<T> {
        Answer { value, basis: self }
    }
}
