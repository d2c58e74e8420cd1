//! Black-box tests of `ashlard`: command line, configuration, signals, metrics, volumes and clustering.

mod attachments;
mod cluster;
mod cluster_devices;
mod command_line;
mod credentials;
mod daemon;
mod dev;
mod devices;
mod events;
mod exposition;
mod host_core;
mod hosts;
mod logs;
mod metrics;
mod operations;
mod process;
mod project_scope;
mod reconciliation;
mod replication;
mod revocation;
mod sample_metrics;
mod single_node;
mod stale_state;
mod statistics;
mod volume_deletion;
mod volumes;
