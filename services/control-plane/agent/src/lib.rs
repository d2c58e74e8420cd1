//! The node agent: drives a node's storage engine and exports toward the state in the control plane (design §7, §8).
//!
//! The agent runs on one thread and does all I/O through [`Environment`] and [`ashlar_volume::Platform`], so the
//! simulator runs it unchanged. Other threads use an [`AgentHandle`].
//!
//! | module | contents |
//! |---|---|
//! | `lifecycle` | startup, and switchover at shutdown |
//! | `agent` | state shared by all tasks |
//! | `registration` | reporting the node, its pools and its devices |
//! | `dispatcher` | watching the cluster state and waking per-volume tasks |
//! | `volume_reconciler` | the state machine of one volume |
//! | `replicas` | opening local replicas and locating remote ones |
//! | `takeover`, `primary_volume`, `shard_owners` | opening and closing a volume as primary |
//! | `unwritten`, `unwritten_segments` | segments that open on their first write |
//! | `in_sync_set` | in-sync set changes while a volume is open |
//! | `resync` | starting resyncs and evicting removed replicas |
//! | `resize` | growing a volume |
//! | `history`, `open_history`, `agent_request` | taking and reclaiming snapshots; flattening clones |
//! | `keyring`, `unlock` | master keys and their rotation; unlocking encrypted volumes |
//! | `integrity` | recording and accepting lost blocks; requested scrubs |
//! | `reservations`, `reservation_state`, `reservation_client` | NVMe reservation commands |
//! | `gray_monitor`, `slow_pools`, `slow_replicas` | measuring this node; avoiding slow replicas |
//! | `cache_reports`, `pool_wait` | reporting volatile caches; the wait for absent replicas |
//! | `isolation` | withdrawing the paths of a primary that is cut off from the cluster |
//! | `missing_devices` | the effect of missing devices on volumes |
//! | `device_drain` | draining and rebuilding local devices |
//! | `import_plan`, `pool_import` | taking over the devices of another node |
//! | `shard_moves` | the policy for moving shards between local devices |
//! | `garbage_collection` | freeing obsolete replicas and deleted volumes |
//! | `volume_records`, `roster` | local records for control plane recovery |
//! | `report` | volatile observations for the other members |
//! | `host_paths` | reports of connected hosts |
//! | `failures` | backoff, logging and reporting of failed reconciliations |
//! | `corruption_log` | logging of corrupt and lost blocks |
//! | `handle` | requests from other threads |

mod agent;
mod agent_request;
mod cache_reports;
mod corruption_log;
mod device_drain;
mod dispatcher;
mod environment;
mod error;
mod failures;
mod garbage_collection;
mod gray_monitor;
mod handle;
mod history;
mod host_paths;
mod import_plan;
mod in_sync_set;
mod integrity;
mod isolation;
mod keyring;
mod lifecycle;
mod missing_devices;
mod open_history;
mod pool_import;
mod pool_wait;
mod primary_volume;
mod registration;
mod replicas;
mod report;
mod reservation_client;
mod reservation_state;
mod reservations;
mod resize;
mod resync;
mod roster;
mod shard_moves;
mod shard_owners;
mod shared_space;
mod slow_pools;
mod slow_replicas;
mod takeover;
mod unlock;
mod unwritten;
mod unwritten_segments;
mod volume_reconciler;
mod volume_records;

pub use agent::{Agent, NodeInfo};
pub use agent_request::{AgentRequest, CallError};
pub use ashlar_replication::ReplicaId;
pub use environment::{
    ConnectedHosts, ControlError, Environment, Export, ExportError, OpenScope, RemoteReplicas, VersionedState,
};
pub use error::{AgentError, ImportError, RebuildBlocker};
pub use handle::AgentHandle;
pub use history::{
    ChangeQuery, ChangedRanges, DataRequest, TRANSFER_BYTES_MAX, TRANSFER_RANGES_MAX, TRANSFER_SPAN_MAX,
    ViewSpace,
};
pub use import_plan::ImportOptions;
pub use reservation_client::{ReservationClient, ReservationServer};
pub use roster::StoredCluster;
