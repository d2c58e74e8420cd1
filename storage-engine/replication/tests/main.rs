//! Integration tests of replication.

mod membership;
mod mirror;
mod snapshots;
mod write_bench;
