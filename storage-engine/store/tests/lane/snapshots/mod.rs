//! Tests of snapshots and clones (`docs/design/snapshots.md`).

mod compact_index;
mod cost;
mod faults;
mod index_cache;
mod model;
mod replica;
mod rules;
mod salvage;
mod simulation;
mod space_limit;
pub(super) mod volume;
mod workload;

/// Describes a violated expectation.
type Outcome<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// Fails with a formatted message unless the condition holds.
macro_rules! ensure {
    ($condition:expr, $($message:tt)+) => {
        if !$condition {
            return Err(format!($($message)+).into());
        }
    };
}
use ensure;
