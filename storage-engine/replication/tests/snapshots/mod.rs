//! Snapshots and clones on two replicas with real lanes on simulated disks. One replica is behind a fence, on the same
//! or another core, and the other behind the wire protocol.

mod cluster;
mod healing;
mod node;
mod operations;
mod rules;

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// Returns an error with a formatted message unless a condition holds.
macro_rules! ensure {
    ($condition:expr, $($message:tt)+) => {
        let holds: bool = $condition;
        if !holds {
            return Err(format!($($message)+).into());
        }
    };
}
use ensure;
