//! The node's storage engine: devices, lanes and replicated volumes (design §5–§7).
//!
//! Lane *i* of every device belongs to core *i* modulo the core count. A shard's local replicas use the same lane
//! number, so they share a core for any core count.
//!
//! | module | contents |
//! |---|---|
//! | `engine` | startup, and opening and closing standalone volumes |
//! | `device_discovery` | finding, locking and claiming devices |
//! | `hotplug` | device failure, return and replacement at runtime |
//! | `device_admin` | adding and removing devices on request |
//! | `lanes` | opening a device's lanes on their cores |
//! | `placement` | assigning shards to lanes |
//! | `core_state` | lanes and open volumes of one data core |
//! | `io_gate` | holding I/O while a volume is reopened |
//! | `backend` | routing host I/O to shards |
//! | `in_sync_set` | in-sync set changes of standalone volumes |
//! | `resync` | standalone resync, and verification after a crash |
//! | `scrub_scheduler` | scheduling and resuming scrubs |
//! | `deletion` | deleting volumes and freeing their space |
//! | `state_updates` | updates to the persistent node state |
//! | `state_backup` | backups of the node state on the devices |
//! | `status` | volume and device status |
//! | `health_log` | rate-limited logging of volume health |
//! | `cluster` | volumes replicated across nodes |

mod backend;
mod cluster;
mod core_state;
mod deletion;
mod device_admin;
mod device_discovery;
mod engine;
mod health_log;
mod hotplug;
mod in_sync_set;
mod io_gate;
mod lanes;
mod placement;
mod resync;
mod scrub_scheduler;
mod state_backup;
mod state_updates;
mod status;

pub use backend::VolumeBackend;
pub use cluster::{
    ClusterStatus, ClusterVolumeError, ClusterVolumes, MissingStorage, NodeCount, OpenFailure, PrimaryVolume,
    ShardCores,
};
pub use device_discovery::{DeviceError, PoolDevices, check_devices};
pub use engine::{Engine, EngineError, VolumeHandle};
pub use state_backup::{MissingDevices, RecoverError};
pub use state_updates::RemovalBlocker;
pub use status::{DeviceStatus, Health, ReplicaStatus, ScrubProgress, ScrubStage, VolumeStatus};
