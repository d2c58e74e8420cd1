//! A shard, the unit of I/O ordering: the extents of a segment with the same index modulo the shard count.
//!
//! **A write** locks its blocks (`range_lock`), is assigned a version, and is sent to all replicas in parallel
//! (`fanout`). It completes when each replica has either accepted it or been removed by a committed membership change.
//! Once it has a version, it runs to completion even if the caller is dropped.
//!
//! **A read** goes to the nearest in-sync replica that is not overloaded, after any overlapping writes. Corrupt blocks
//! are repaired from another replica under an exclusive lock (`repair`).
//!
//! **Watermarks**: updates up to *complete* are accepted by all replicas, and updates up to *committed* are durable on
//! all replicas. The two differ only with volatile write caches (PROTOCOL S1).
//!
//! `parts` has the state, `state` puts it together, and the other modules each add one kind of operation.

mod comparison;
mod content;
mod damage;
mod error;
mod evidence;
mod fanout;
mod flush;
mod group;
mod inspection;
mod layers;
mod lease;
mod lost;
mod parts;
mod read;
mod read_only;
mod reclaim;
mod repair;
mod request;
mod revert;
mod roles;
mod state;
mod tracking;
mod transfer;
mod undo;
mod verification;
mod view_repair;
mod watchdog;
mod watermarks;
mod write;

pub(crate) use content::{Content, ExtentChecksums};
pub use error::ShardError;
pub(crate) use fanout::Recipients;
pub use group::CoreResources;
pub(crate) use group::ShardGroup;
pub use parts::lost_blocks::LOST_EXTENTS_MAX;
pub(crate) use parts::versions::AtOpen;
pub use parts::write_delays::WriteDelay;
pub(crate) use request::Job;
pub(crate) use roles::Listener;
pub use state::Shard;
pub(crate) use state::ShardState;
pub(crate) use undo::WhenFull;

#[cfg(test)]
mod tests;
