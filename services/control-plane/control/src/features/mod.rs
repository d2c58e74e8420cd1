//! The features of the control plane, one in each directory.
//!
//! A feature's `mod.rs` lists all that others can use. Its parts have the same names everywhere:
//!
//! | module | contents |
//! |---|---|
//! | `state` | its records in the replicated [`State`](crate::State) |
//! | `queries` | what can be derived from them |
//! | `command` | its commands in the Raft log |
//! | `plan` | turns a request into a command, and makes all choices |
//! | `apply` | checks the preconditions of a command, and changes the state |
//! | `reconcile` | what the leader does without a request |
//! | `health` | its conditions |

pub mod backups;
pub mod cluster;
pub mod credentials;
pub mod encryption;
pub mod failover;
pub mod gray_failure;
pub mod hosts;
pub mod integrity;
pub mod nodes;
pub mod notifications;
pub mod pki;
pub mod placement;
pub mod policies;
pub mod projects;
pub mod rebalance;
pub mod rebuild;
pub mod recovery;
pub mod replicas;
pub mod snapshots;
pub mod trash;
pub mod volumes;
