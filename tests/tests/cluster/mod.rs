//! End-to-end tests of replicated volumes on multi-node clusters.

mod addresses;
mod administration;
mod ca_rotation;
mod capacity;
mod cli_checks;
mod device_add;
mod device_import;
mod encryption;
mod fixture;
mod host_keys;
mod linux_failover;
mod linux_paths;
mod linux_reservations;
mod linux_snapshots;
mod metrics;
mod multipath;
mod overload;
mod quorum_loss;
mod readiness;
mod recovery;
mod reinstall;
mod resync;
mod single_node;
mod slow_disk;
mod snapshot_api;
mod snapshots;
