//! The requests of the management API that take several steps, without I/O of their own.
//!
//! A workflow is a function that reads the cluster state, proposes commands, waits and retries, all through the
//! [`Client`] that is its first argument. The gRPC handlers and the simulator's operator therefore run the same code.
//! Errors are gRPC statuses with a [reason](ashlar_proto::reason::Reason).
//!
//! The features have the same names as in `ashlar-control`: [`volumes`], [`snapshots`], [`backups`], [`policies`],
//! [`trash`], [`encryption`] and [`failover`]. They share these modules:
//!
//! | module | contents |
//! |---|---|
//! | `client` | the access to the cluster, the clock and random numbers |
//! | `execution` | [`execute`] plans and commits a request; [`submit`] commits a command that needs no plan |
//! | [`confirmation`] | holds back a command until the caller has confirmed its consequences |
//! | [`scope`] | the projects that a caller can reach |
//! | [`lookup`] | finding volumes, nodes and pools by name |
//! | [`transfer`] | reading and writing the data of volumes |

pub mod backups;
mod client;
pub mod confirmation;
pub mod encryption;
mod execution;
pub mod failover;
pub mod lookup;
pub mod policies;
pub mod scope;
pub mod snapshots;
pub mod transfer;
pub mod trash;
pub mod volumes;

pub use client::{Client, DataClient};
pub use execution::{dry_run, execute, submit};
