//! Nodes, pools and devices: their registration, maintenance, drain and removal.

mod apply;
mod command;
mod drain;
mod health;
mod pinned_volumes;
mod queries;
mod state;
mod stop_check;

pub(crate) use apply::apply;
pub use command::{MaintenanceStart, NodeCommand, ReplicaLoss};
pub(crate) use drain::check_drain;
pub use drain::{DrainBlocker, DrainProgress, check_drain_capacity, drain_progress};
pub(crate) use health::check_health;
#[cfg(test)]
pub(crate) use health::describe_cordon;
#[cfg(test)]
pub(crate) use health::storage::check_pools;
pub(crate) use health::storage::{
    FULL_FREE_PERCENT, NEAR_FULL_FREE_PERCENT, awaits_resources, read_only_remedy,
};
pub use pinned_volumes::PinnedVolumes;
pub(crate) use queries::{
    devices_in, draining_replicas, has_missing_device, is_given_up, is_marked_lost, is_undersized,
    offline_pools, provisioned, recompute_provisioned,
};
pub use queries::{nodes_in_maintenance, nonempty_pools, undersized_pools};
pub use state::{Device, NODES_MAX, Node, Pool, SchedulingState};
