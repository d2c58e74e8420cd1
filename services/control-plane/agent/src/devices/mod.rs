//! This node's pools and devices.
//!
//! | module | contents |
//! |---|---|
//! | `registration` | `Registration`: the control plane's records of the node, its pools and its devices |
//! | `cache_reports`, `pool_wait` | `CacheReporter`: volatile caches, and the wait for absent replicas |
//! | `device_drain` | `DeviceAdmin`: adds, drains and rebuilds devices |
//! | `pool_import`, `import_plan` | `PoolImporter`: takes over the devices of another node |
//! | `revived_replicas` | frees the deleted replicas that a rollback of a device has brought back |
//! | `shard_moves` | the policy for moving shards between local devices |
//! | `shared_space` | `SharedSpaceLimiter`: the limit on thin volumes and snapshots |

mod cache_reports;
pub(crate) mod device_drain;
pub(crate) mod import_plan;
pub(crate) mod pool_import;
mod pool_wait;
pub(crate) mod registration;
mod revived_replicas;
pub(crate) mod shard_moves;
pub(crate) mod shared_space;
