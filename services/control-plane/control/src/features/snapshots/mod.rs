//! Snapshots, clones and reverts (CONTROL C32–C37, C48).
//!
//! A snapshot is pending until its primary has sealed it. A clone inherits blocks from the pools of its ancestors, so
//! such a *family* moves together until the clone is flattened.

mod apply;
mod command;
mod error;
mod health;
mod queries;
mod reconcile;
mod state;

pub(crate) use apply::apply;
pub(crate) use apply::clones::{create_clone, draft_clone, draft_copy, drop_head, unlink_clone};
pub(crate) use apply::family::{
    check_join, check_placement, check_recovery, check_unused, delete_missed, invalidate_dependents,
    remove_dependents, set_placement,
};
pub(crate) use apply::family_limits::check_size;
pub use apply::lifecycle::assume_sealed;
pub(crate) use apply::lifecycle::{
    NAME_MAX, abort, abort_member, check_name, collect_unused, delete_ready, find_ready, make_ready,
    on_new_epoch, remove_ready, served_by, set_provisioning,
};
pub(crate) use apply::reverts::{begin_revert, find_revertible, on_recovery};
pub(crate) use apply::space::{change_charge, clear_usage, try_update, update_space};
pub use command::{CopyLayout, Proposer, SealStage, SnapshotCommand};
pub use error::SnapshotError;
pub(crate) use health::{check_health, thick_shortages};
pub use queries::family::{all_clones, may_join};
pub(crate) use queries::family::{cloned_layers, copies_of, dependents_of};
pub(crate) use queries::family_size::{DeviceLimits, FamilySize, device_limits};
pub use queries::history::{
    Guarantee, all_snapshots, awaits_seal, find_hidden, find_snapshots, removal_cause,
};
pub use queries::shared_space::{check_growth, check_headroom};
pub(crate) use queries::shared_space::{shared_space, short_pools, shortage};
pub(crate) use reconcile::flatten::{FlattenSlots, room_before_crowding, start_flatten};
pub(crate) use reconcile::timeouts::Snapshots;
pub use state::origin::{Access, Flatten, Origin};
pub use state::snapshot::{
    ANCESTORS_MAX, AbortCause, Ancestor, CopyStage, Cut, GROUP_VOLUMES_MAX, History, SNAPSHOTS_MAX,
    SegmentHistory, Snapshot, SnapshotRef, SnapshotState, SnapshotUsage, TEMPORARY_PREFIX, clone_shards_max,
};

#[cfg(test)]
mod tests;
