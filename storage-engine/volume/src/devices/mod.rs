//! The devices of a node: which pools and paths are known, which devices are attached, and how they are found.
//!
//! Nothing here opens a lane. The `hotplug` module does that for the devices that discovery has locked.

mod discovery;
mod pools;
mod probes;
mod registry;

pub(crate) use discovery::{BUSY_TIMEOUT, Discovery, ScanScope, lock};
pub(crate) use pools::ClaimRules;
pub use pools::Pools;
pub use probes::{PROBE_OPERATION_TIMEOUT, ProbeResult, Prober};
pub(crate) use registry::{Device, ReadOnly};
pub use registry::{Devices, InterruptedReplica};
