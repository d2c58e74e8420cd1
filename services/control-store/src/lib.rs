//! RocksDB implementation of a Raft member's [`Storage`](ashlar_control::raft::Storage): separate log and state
//! databases in one directory (CONTROL C3).
//!
//! This is a separate crate because RocksDB takes minutes to compile and only the daemon needs it.

mod storage;

pub use storage::RocksStorage;
