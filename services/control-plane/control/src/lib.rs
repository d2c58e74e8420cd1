//! The control plane's replicated state machine and its Raft driver, without I/O (design §8).
//!
//! The state machine is deterministic: the same commands in the same order produce byte-identical state on every member
//! (CONTROL C8). The proposer makes all choices, such as IDs and placement; applying a command only validates its
//! preconditions. This crate uses no clock, random source or network.
//!
//! Most of the code is in `features`, such as [`volumes`], [`snapshots`] and [`backups`]. The other modules are the
//! core that they share:
//!
//! | module | contents |
//! |---|---|
//! | [`ids`], [`revision`] | identifier types, and counters that order changes |
//! | [`state`] | the tables of all features, the event log, and their storage as rows |
//! | [`command`] | the entries of the Raft log |
//! | [`operator`] | passes a request to the feature that plans it |
//! | [`apply`](mod@apply) | passes a command to the feature that applies it |
//! | [`consequences`] | what a change would destroy, so that an operator can confirm it |
//! | [`invariants`] | what must hold after every command |
//! | [`raft`], [`routes`] | the Raft member that replicates commands, and its choice between addresses |
//! | [`report`] | volatile observations of nodes |
//! | [`leader`], [`reconcile`] | runs the reconcilers of all features |
//! | [`health`] | collects the conditions of all features |

pub mod apply;
pub mod command;
pub mod consequences;
pub mod health;
pub mod ids;
pub mod invariants;
pub mod leader;
pub mod operator;
pub mod raft;
pub mod reconcile;
pub mod report;
pub mod revision;
pub mod routes;
pub mod state;

mod features;
#[cfg(test)]
mod fixture;
mod size;
#[cfg(test)]
mod tests;
mod view;

pub use apply::apply;
pub use command::{Command, Entry};
pub use features::cluster::FeatureLevel;
pub use features::failover::MissingPath;
pub use features::{
    backups, cluster, credentials, encryption, failover, gray_failure, hosts, integrity, nodes,
    notifications, pki, placement, policies, projects, rebalance, rebuild, recovery, replicas, snapshots,
    trash, volumes,
};
pub use size::Size;
pub use state::{Outcome, Rejection, State};
pub use view::ClusterView;
