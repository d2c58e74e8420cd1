//! Simulated block devices, which outlive processes, and the handles through which processes access them.
//!
//! Operations have random latency and can complete out of order. Completed writes persist unless a power loss clears a
//! volatile cache. When a process dies, each in-flight write completes fully, partially, late or not at all. On power
//! loss, any subset of its blocks may be stored, and blocks may be torn if the device is not atomic.

mod contents;
mod device;
mod fault;
mod handle;
mod open;
mod operation;
mod settings;
mod state;

pub use contents::{Content, Image};
pub use device::{Busy, Device, DeviceLock};
pub use fault::{Faults, Injector};
pub use handle::SimDisk;
pub use settings::{DeviceSettings, IoCounts, Latency};
pub use state::{Refusal, WriteObserver, Zones};
