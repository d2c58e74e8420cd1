//! The control plane's replicated state machine and its Raft driver, without I/O (design §8).
//!
//! The state machine is deterministic: the same commands in the same order produce byte-identical state on every member
//! (CONTROL C8). The proposer makes all choices, such as IDs and placement; applying a command only validates its
//! preconditions. This crate uses no clock, random source or network.
//!
//! | module | contents |
//! |---|---|
//! | [`ids`] | identifier types |
//! | [`revision`] | revision and generation counters |
//! | [`state`] | nodes, pools, volumes, snapshots, events and tombstones |
//! | [`command`] | commands stored in the Raft log |
//! | [`apply`](mod@apply) | command validation and execution |
//! | [`invariants`] | what must hold after every command |
//! | [`backup`] | backup file format |
//! | [`calendar`] | the times at which policies run |
//! | [`feature_level`] | the versions that can share a cluster |
//! | [`raft`] | the Raft member that replicates commands |
//! | [`reconcile`] | the leader's reconcilers: failover, rebuild, drain |
//! | [`leader`] | runs the reconcilers and records health events |
//! | [`report`] | volatile observations of nodes |
//! | [`rebuild_outlook`] | the leader's report on future rebuilds |
//! | [`routes`] | the choice between the addresses of another member |
//! | [`health`] | health conditions |
//! | [`gray_failure`] | comparison of devices, nodes and links with their peers |
//! | [`operator`] | planning of operator requests: create, resize, update, move, delete |
//! | [`forecast`] | the cluster after purges from the trash, and the choice of what to purge |
//! | [`membership`] | decisions on requests to join and to leave |
//! | [`pki`] | decisions on CA keys, certificates and CA rotation |
//! | [`takeover`] | in-sync set changes made by a new primary |
//! | [`scheduler`] | replica placement, run by the proposer |

pub mod apply;
pub mod backup;
pub mod calendar;
pub mod command;
pub mod feature_level;
pub mod forecast;
pub mod gray_failure;
pub mod health;
pub mod ids;
pub mod invariants;
pub mod leader;
pub mod membership;
pub mod operator;
pub mod pki;
pub mod raft;
pub mod rebuild_outlook;
pub mod reconcile;
pub mod report;
pub mod revision;
pub mod routes;
pub mod scheduler;
pub mod state;
pub mod takeover;

mod backup_space;
mod connectivity;
#[cfg(test)]
mod fixture;
mod shared_space;
mod size;
#[cfg(test)]
mod tests;
mod view;

pub use apply::{Outcome, Rejection, apply};
pub use command::{Command, Entry};
pub use connectivity::MissingPath;
pub use feature_level::FeatureLevel;
pub use size::Size;
pub use state::State;
pub use view::ClusterView;
