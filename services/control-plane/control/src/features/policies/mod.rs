//! Policies, which take snapshots or backups periodically, and delete those that they no longer keep (BACKUP B19).

mod apply;
mod calendar;
mod command;
mod health;
mod queries;
mod reconcile;
mod state;

pub(crate) use apply::{
    NAME_MAX, adopt, apply, delete_own, on_rename, owned_by, record_run, remove_for_target, resume,
    rewind_time, update_assignments,
};
pub use calendar::{Calendar, CalendarError, Runs, check_timing, default_retention};
pub use command::{PolicyCommand, PolicyRef};
pub(crate) use health::check_health;
pub use health::policy_condition;
pub use queries::{PolicyGap, PolicyUse, protected_ms};
pub use reconcile::Expiring;
pub(crate) use reconcile::{Policies, newly_expiring};
pub use state::{Assignment, OPT_OUT_LABEL, Policy, PolicyScope, Retention, Timing};
