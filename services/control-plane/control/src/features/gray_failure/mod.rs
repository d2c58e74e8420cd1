//! Nodes, devices and links that work, but are slow or keep dropping out (CONTROL C19, C54).
//!
//! `comparison` describes the steps from a suspicion to its consequences.

mod apply;
mod command;
mod comparison;
mod health;
mod link_history;
mod queries;
mod reconcile;
mod state;

pub(crate) use apply::apply;
pub(crate) use apply::dropouts::{forget_dropouts, on_device_failure, on_down, on_eviction, on_return};
pub use command::{GrayFailureCommand, PastDropouts};
pub use comparison::{BUSY_DEVICE_RATE, BUSY_NODE_RATE, Measurements, Probe, ROUND_INTERVAL};
pub(crate) use health::check_health;
pub use link_history::LinkHistory;
pub(crate) use queries::is_impaired;
pub use queries::{avoidance_reason, impairment_of, is_flapping, is_slow, measured_slow_pools, slow_pools};
pub(crate) use reconcile::flapping::Flapping;
pub(crate) use reconcile::impairments::{Impairments, relieve_leader};
pub use state::dropouts::{Dropouts, LostBy};
pub use state::impairment::Impairment;
