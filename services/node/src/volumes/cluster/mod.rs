//! Cluster volumes, which have replicas on several nodes and one primary (design §7, PROTOCOL R1–R17).
//!
//! | module | contents |
//! |---|---|
//! | `lifecycle` | opening replicas, takeover, starting resyncs, closing |
//! | `per_core` | the data core side of those operations |
//! | `takeover_membership` | in-sync set changes during a takeover |
//! | `in_sync_set` | in-sync set changes while a volume is open |
//! | `device_drain` | draining and rebuilding local devices |
//! | `missing_devices` | the effect of missing devices on volumes |
//! | `garbage_collection` | freeing obsolete replicas and deleted volumes |
//! | `epoch_ledger` | persisted primary epochs, for fencing |
//! | `volume_records` | local records for control plane recovery |
//! | `peer_links` | connections between data cores of different nodes |
//! | `volume_status` | status of this node's primary volumes |
//! | `cluster_status` | cluster-wide summary for metrics |

mod cluster_status;
mod device_drain;
mod epoch_ledger;
mod garbage_collection;
mod in_sync_set;
mod lifecycle;
mod missing_devices;
mod peer_links;
mod per_core;
mod takeover_membership;
mod volume_records;
mod volume_status;

pub use cluster_status::{ClusterStatus, NodeCount};
pub(super) use in_sync_set::ClusterMembership;
pub use lifecycle::{ClusterVolumeError, ClusterVolumes, PrimaryVolume, ShardCores};
pub use missing_devices::{MissingStorage, OpenFailure};
pub(super) use peer_links::CoreDialer;
pub(super) use per_core::ClusterCoreState;
