//! Primaries, replicas and in-sync sets: which copies of a segment have its latest data (PROTOCOL R1–R4).
//!
//! `takeover` decides what a new primary commits before it serves I/O, `removal` when a replica may be given up, and
//! `plan` whether an operator may give up newer data.

mod apply;
mod command;
mod plan;
mod queries;
mod removal;
mod state;
mod takeover;

pub(crate) use apply::apply;
#[cfg(test)]
pub(crate) use apply::data_loss::accept_data_loss;
pub use apply::data_loss::newest_stale_replica;
pub(crate) use apply::membership::{change_primary, check_instance};
pub use command::unflushed::UnflushedChange;
pub use command::{InSyncChange, PrimaryChange, ReplicaCommand, UnwrittenSet};
pub(crate) use plan::{Assessment, Source, assess_recovery, plan_recovery};
pub use queries::{is_blocked_by_missing_device, replica_nodes};
pub(crate) use queries::{is_needed_by_primary, is_on_primary, primary_counts, unblock_volumes};
pub(crate) use removal::{Destroyed, check_expendable, is_gone};
pub use removal::{Removal, RemovalRef, RemovedPart, verifies_removals};
pub use state::cache::{CacheRecord, CacheReport, CacheUse, WaitStage};
pub use state::latest_data::{LatestData, Retained, Standing, latest_data};
pub(crate) use state::latest_data::{describe_required_nodes, standing_of};
pub use state::unflushed::{LOSS_HOSTS_MAX, LeftInCache, Unflushed, WriteLoss};
pub use takeover::{ReachedReplicas, TakeoverBlocked, begin_takeover, confirm_takeover, retained_writes};
