//! The result of running a fuzz target on one input.

/// How far an input got. The tests use it to detect seeds that no longer match a format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The code under test processed the input to the end.
    Accepted,
    /// It returned an error.
    Rejected,
}

impl Outcome {
    pub(crate) fn accepted_if(condition: bool) -> Self {
        if condition { Self::Accepted } else { Self::Rejected }
    }
}
