//! The volume runtime of a node: devices, lanes, replicas and the host I/O path (design §5–§7).
//!
//! The [`Engine`] runs on the control thread and owns devices, shard placement and node metadata. Each data core has a
//! [`data_core::DataCore`] with its lanes and open volumes. Neither knows the control plane: `ashlar-agent` decides
//! what to open, resync and free. All I/O goes through [`Platform`], so the simulator runs this code unchanged.
//!
//! | module | contents |
//! |---|---|
//! | `startup` | loading metadata, attaching devices, starting background tasks |
//! | `engine` | the engine's state and access to the data cores |
//! | `device_discovery` | finding, locking and claiming devices |
//! | `hotplug` | device failure and return |
//! | `journal_positions`, `position_recorder` | detection of devices that return with older contents |
//! | `device_admin` | adding, retiring and replacing devices |
//! | `pool_import` | taking over the pool of another node, and giving one up |
//! | `layers` | enabling snapshots and clones in the on-disk format |
//! | `core_allocator` | assigning lanes and connections to cores |
//! | `budgets` | dividing cache memory among lanes |
//! | `placement` | assigning shards to lanes |
//! | `space` | quotas, and the capacity of devices and pools |
//! | `shard_sizes` | the sizes of all shards, and whether they have changed |
//! | `shared_space` | the limit on volumes with thin snapshots |
//! | `moves`, `mover` | moving shards between lanes |
//! | `replicas` | opening and freeing local replicas |
//! | `transfers` | reading and writing volume data for imports, exports and backups |
//! | `unlock` | giving the data cores the key of an encrypted volume |
//! | `probes` | measuring devices and links |
//! | `scrub_scheduler`, `scrubber` | scheduling and resuming scrubs |
//! | [`state`] | persistent node metadata |
//! | `state_backup`, `backup_progress` | backups of that metadata on the devices |
//! | [`status`] | volume and device status |
//! | [`data_core`] | lanes, takeover, leases, resync and host I/O on one core |
//! | [`task`] | timeouts and cancellation for any executor |

mod backup_progress;
mod budgets;
mod core_allocator;
mod damage;
pub mod data_core;
mod device_admin;
mod device_discovery;
mod engine;
mod error;
mod hotplug;
mod ids;
mod journal_positions;
mod layers;
mod mover;
mod moves;
mod placement;
mod platform;
mod pool_import;
mod position_recorder;
mod probes;
mod qos;
mod rate_limiter;
mod replicas;
mod scrub_scheduler;
mod scrubber;
mod settings;
mod shard_sizes;
mod shared_space;
mod space;
mod startup;
pub mod state;
mod state_backup;
pub mod status;
pub mod task;
mod transfers;
mod unlock;

pub use backup_progress::BackupCoverage;
pub use core_allocator::{ConnectionKey, CoreAllocator, NumaNode};
pub use device_admin::OnOtherPool;
pub use engine::Engine;
pub use error::{DeviceError, EngineError, MoveError, RecoverError};
pub use journal_positions::JournalPositions;
pub use mover::{MovePolicy, MoveProgress, MoveReason};
pub use placement::Clones;
pub use platform::{CoreStopped, DeviceOf, Platform};
pub use pool_import::ImportedPool;
pub use probes::{PROBE_OPERATION_TIMEOUT, ProbeResult};
pub use rate_limiter::RateLimit;
pub use replicas::{Assignment, OpenedReplicas, ShardCores};
pub use scrub_scheduler::{PassEnd, ScrubPermit};
pub use settings::{EngineSettings, MissingDevices, PoolSettings, RestoreSettings, ScrubSettings};
pub use shared_space::{SharedUsage, SharingPolicy, VolumeSet};
pub use space::{HeadSpace, LayeredSpace};
pub use state_backup::DeviceBackup;
pub use transfers::{DataRange, Transfer};
