//! RocksDB implementation of a Raft member's [`Storage`](ashlar_control::raft::Storage): separate log and state
//! databases in one directory (CONTROL C4). Also the key-value database for node-local metadata.
//!
//! This is a separate crate because RocksDB takes minutes to compile and only the daemon needs it.

mod holes;
mod key_value;
mod storage;

pub use key_value::RocksKeyValue;
pub use storage::RocksStorage;
