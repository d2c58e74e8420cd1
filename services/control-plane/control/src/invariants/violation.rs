//! The error that describes a broken invariant.

/// A broken invariant, which only a bug can cause. The text names the record and the rule.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Violation(pub(crate) String);

/// Returns a [`Violation`] with the formatted message unless the condition holds.
macro_rules! ensure {
    ($condition:expr, $($message:tt)+) => {{
        let holds: bool = $condition;
        if !holds {
            return Err($crate::invariants::Violation(format!($($message)+)));
        }
    }};
}
pub(crate) use ensure;
