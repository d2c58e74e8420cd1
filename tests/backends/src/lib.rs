//! Namespace backends that let tests and benchmarks run the NVMe-oF target without the storage engine.
//!
//! The target's integration tests can use this crate, but its unit tests cannot: they are compiled into a second copy
//! of the target, whose traits are distinct.

mod memory;
mod null;

pub use memory::Memory;
pub use null::Null;
