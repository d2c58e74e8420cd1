//! Integration tests of replication.

mod mirror;
mod snapshots;
