//! Volumes: their record and settings, and their creation, update and deletion.
//!
//! A request is planned on any member, and becomes one atomic command. `plan::create` resolves the settings and chooses
//! the pools, and `apply::create` checks that choice against the current state and adds the record. An update takes the
//! same two steps. `state::spec` has the settings, the rules for changing them, and what a copy inherits.

mod apply;
mod command;
mod health;
mod plan;
mod state;

pub(crate) use apply::apply;
pub(crate) use apply::records::{
    CapacityDemand, add_tombstone, check_name, check_new_replicas, check_not_reverting, check_unprotected,
    find_mut, find_visible, find_writable, remove_hidden,
};
pub use command::{
    CloneSource, CreateVolume, Deletion, IndependentSource, InitialContents, PatchBasis, UpdateVolume,
    VolumeCommand, VolumePatch, VolumeSource,
};
pub(crate) use health::check_health;
pub use health::{VolumeHealth, adoption_condition, in_sync_replica_count};
pub use plan::clone::layout_copy;
pub(crate) use plan::create::plan_create;
pub use plan::create::{NewVolume, Source, available_for_defaults, capacity};
pub use plan::fit::{Fit, what_fits};
pub(crate) use plan::update::plan_update;
pub use state::contents::{Contents, Revert};
pub use state::filesystem::Format;
pub use state::io_limits::{IoLimits, IoLimitsUpdate};
pub use state::placement::Placement;
pub use state::presence::Presence;
pub use state::record::{Primary, Replica, SEGMENTS_MAX, Segment, Tombstone, Volume, subsystem};
pub use state::reservations::ReservationRecord;
pub use state::settings::{BlockSize, FailureDomain, PlacementSettings, WriteCache};
pub use state::spec::{CopyKind, REPLICAS_MAX, SpecPatch, VolumeSpec};
