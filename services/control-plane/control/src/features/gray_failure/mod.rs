//! Nodes, devices and links that work, but are slow or keep failing (CONTROL C19, C54).
//!
//! `comparison` describes the steps from a suspicion of slowness to its consequences. `state::stability` is the record
//! of faults that every planner reads.

mod apply;
mod command;
mod comparison;
mod health;
mod link_history;
mod queries;
mod reconcile;
mod state;

pub(crate) use apply::apply;
pub(crate) use apply::stability::{Shutdown, on_device_failure, on_down, on_eviction, on_restart, on_return};
pub use command::GrayFailureCommand;
pub use comparison::{BUSY_DEVICE_RATE, BUSY_NODE_RATE, Measurements, Probe, ROUND_INTERVAL};
pub(crate) use health::check_health;
pub use link_history::LinkHistory;
pub(crate) use queries::is_impaired;
pub use queries::{
    avoidance_reason, faults_of, impairment_of, is_flapping, is_slow, measured_slow_pools, slow_pools,
};
pub(crate) use reconcile::aging::{AGING_STEP_S, Aging, QuorumWatch};
pub(crate) use reconcile::impairments::{Impairments, relieve_leader};
pub use state::impairment::Impairment;
pub use state::stability::{Faults, Stability};
