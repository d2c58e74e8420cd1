//! The volume runtime of a node: devices, lanes, replicas and the host I/O path (design §5–§7).
//!
//! Each data core has a [`data_core::DataCore`] with its lanes and open volumes. The control thread has the parts
//! below, which the [`Engine`] creates, connects and exposes. Neither side knows the control plane: `ashlar-agent`
//! decides what to open, resync and free. All I/O goes through [`Platform`], so the simulator runs this code unchanged.
//!
//! A part keeps its state private, and holds the parts that it calls. Those are always further down in this table. Most
//! parts also use the platform and the node state, which the last column omits.
//!
//! | module | parts | responsibility | uses |
//! |---|---|---|---|
//! | `admin` | [`DeviceAdmin`] | adding and retiring devices | `hotplug`, `placement`, `devices` |
//! | | [`PoolImports`] | moving a pool between nodes | `hotplug`, `backup`, `placement`, `devices` |
//! | | [`Rebuilds`] | giving up on missing devices | `backup`, `placement`, `devices` |
//! | `hotplug` | `DevicePoller` | noticing failed and new devices | `Attacher`, `status`, and what these use |
//! | | `Attacher`, `Recovery` | attaching and detaching | `moves`, `lanes`, `placement`, `devices` |
//! | [`status`] | [`status::StatusReporter`] | volume and device status | `moves`, `devices` |
//! | `moves` | [`Mover`], [`MoveTracker`] | moving shards between lanes | `backup`, `placement` |
//! | `replicas` | [`Replicas`] | opening and freeing local replicas | `lanes`, `placement` |
//! | `scrubber` | [`Scrubber`] | scheduling and resuming scrubs | |
//! | `exports` | [`Gates`], [`Transfers`] | limits, keys and data of exported volumes | |
//! | `backup` | [`Backups`] | backups of the node state on the devices | `devices` |
//! | `lanes` | [`Lanes`], `PositionRecorder` | running lanes on the data cores | `placement`, `devices` |
//! | `placement` | [`SharedSpace`], [`Placement`] | the lane and the quota of each shard | |
//! | `devices` | [`Prober`], `Discovery`, [`Devices`], [`Pools`] | finding and recording devices | |
//! | [`state`] | [`state::MetadataStore`] | the persistent node state | |
//!
//! The other modules are shared by the parts and the data cores:
//!
//! | module | contents |
//! |---|---|
//! | `core_allocator` | assigning lanes and connections to cores |
//! | `space` | quotas, and the capacity of devices and pools |
//! | `rate_limiter` | the limits on the commands and bytes of a volume |
//! | [`task`] | timeouts and cancellation for any executor |

mod admin;
mod backup;
mod core_allocator;
pub mod data_core;
mod devices;
mod engine;
mod error;
mod exports;
mod hotplug;
mod ids;
mod lanes;
mod moves;
mod placement;
mod platform;
mod rate_limiter;
mod replicas;
mod scrubber;
mod settings;
mod space;
pub mod state;
pub mod status;
pub mod task;

pub use admin::{DeviceAdmin, ImportedPool, OnOtherPool, PoolImports, Rebuilds};
pub use backup::{BackupCoverage, Backups, DeviceBackup};
pub use core_allocator::{ConnectionKey, CoreAllocator, NumaNode};
pub use devices::{Devices, InterruptedReplica, PROBE_OPERATION_TIMEOUT, Pools, ProbeResult, Prober};
pub use engine::Engine;
pub use error::{DeviceError, EngineError, MoveError, RecoverError};
pub use exports::{DataRange, Gates, Transfer, Transfers};
pub use lanes::{JournalPositions, Lanes};
pub use moves::{MovePolicy, MoveProgress, MoveReason, MoveTracker, Mover};
pub use placement::{Clones, Placement, SharedSpace, SharedUsage, SharingPolicy};
pub use platform::{BoxedOutput, BoxedTask, CoreStopped, DeviceOf, Platform};
pub use rate_limiter::RateLimit;
pub use replicas::{Assignment, OpenedReplicas, Replicas, ShardCores};
pub use scrubber::{PassEnd, ScrubPermit, Scrubber};
pub use settings::{EngineSettings, MissingDevices, PoolSettings, RestoreSettings, ScrubSettings};
pub use space::{HeadSpace, LayeredSpace};
