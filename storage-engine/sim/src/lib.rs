//! Deterministic simulator for the storage engine (design §10). A seed reproduces a run exactly.
//!
//! The engine runs against a simulated [`ashlar_io::World`], on one thread and in virtual time. The seed determines
//! task order, latencies, faults and crashes, and a reference model checks every read.
//!
//! | module | contents |
//! |---|---|
//! | [`executor`] | tasks, processes, virtual time |
//! | [`world`] | the `World` implementation of a simulated process |
//! | [`cores`] | delayed calls between the cores of a process |
//! | [`disk`] | devices with latency, volatile caches, torn writes and faults |
//! | [`fault_matrix`] | the required outcome of each fault in each device zone |
//! | [`network`] | connections, bandwidth, subnets, partitions and resets |
//! | [`model`] | the consistency checker (D1–D4) |
//! | [`value`] | self-identifying block contents |
//! | [`trace`] | the event trace |
//! | [`scenario`] | the interface of a workload with a fault schedule |
//! | [`tiny_layout`] | devices whose journal and space run out quickly |
//! | [`runner`] | parallel execution of many seeds |
//! | [`write_cost`] | device I/Os per random write on large devices |

pub mod buffer;
pub mod cores;
pub mod disk;
pub mod executor;
pub mod fault_matrix;
mod log;
pub mod model;
pub mod network;
pub mod process;
pub mod random;
pub mod runner;
pub mod scenario;
pub mod tiny_layout;
pub mod trace;
pub mod value;
pub mod world;
pub mod write_cost;

pub use executor::{RunError, Simulation};
pub use process::{ProcessId, ProcessSettings};
pub use random::Random;
pub use world::SimWorld;
