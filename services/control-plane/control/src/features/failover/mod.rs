//! The choice of each volume's primary (CONTROL C17, C18).
//!
//! Nodes report the paths of hosts, `connectivity` derives whom each node can serve, and the reconciler promotes the
//! best candidate.

mod apply;
mod command;
mod connectivity;
mod plan;
mod queries;
pub(crate) mod reconcile;
mod state;

pub(crate) use apply::apply;
pub(crate) use apply::paths::{
    await_reconnection, clear_request, disconnect_node, record_failure, record_promotion, remove_node,
    update_homes,
};
pub use command::{FailoverCommand, PathChange};
pub(crate) use connectivity::{
    Connectivity, MissingStandby, STANDBY_DELAY_MS, black_hole, map_stranded_hosts, replacement_paths,
};
pub use connectivity::{MissingPath, stranded_hosts};
pub(crate) use plan::plan_move;
pub(crate) use queries::host_paths;
pub use queries::{advertised_nodes, exporting_nodes};
pub(crate) use reconcile::candidates::Candidates;
pub(crate) use reconcile::link_quality::Links;
pub use reconcile::plan_shutdown;
pub(crate) use reconcile::{Failover, NO_CANDIDATE};
pub use state::{HostPath, PathPolicy, PathState, VolumePaths};
