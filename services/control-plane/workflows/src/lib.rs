//! The requests of the management API that take several steps, without I/O of their own.
//!
//! A workflow reads the cluster state, proposes commands, waits and retries, all through a [`Client`]. The gRPC
//! handlers and the simulator's operator therefore run the same code. Errors are gRPC statuses with a
//! [reason](ashlar_proto::reason::Reason).
//!
//! | module | contents |
//! |---|---|
//! | `execution` | planning and committing one operator request |
//! | `snapshot_creation` | taking and deleting snapshots |
//! | `clones` | clones and reverts |
//! | `copies` | the protection that a clone or a restored volume inherits |
//! | [`trash`] | deleting and undeleting volumes, and purging the trash for other requests |
//! | [`changed_ranges`] | the difference between two snapshots |
//! | [`transfer`] | reading and writing the data of volumes |
//! | `images` | imports and exports |
//! | [`backup`] | backups, restores and standbys, and the jobs that carry them out |
//! | [`policies`] | validation, defaults and the API form of policies |
//! | `encryption` | master keys, and the keys of new volumes |
//! | `switchover` | moving a primary once its hosts can follow |
//! | [`scope`] | the projects that a caller can reach |
//! | [`lookup`], [`snapshot_catalog`] | finding volumes and snapshots by name |
//! | [`volume_spec`] | validation and defaults of the settings of a volume |

pub mod backup;
pub mod changed_ranges;
mod client;
mod clones;
mod copies;
mod encryption;
mod execution;
mod images;
pub mod lookup;
pub mod policies;
pub mod scope;
pub mod snapshot_catalog;
mod snapshot_creation;
mod switchover;
pub mod transfer;
pub mod trash;
pub mod volume_spec;

pub use client::{Client, DataClient, Workflows};
pub use clones::CreatedClone;
