//! Takes, finds, compares and deletes snapshots.
//!
//! [`create_snapshot`] commits a pending snapshot of one or more volumes, and waits until their primaries have made it
//! ready. Clones, exports and backups take their snapshots in the same way.
//!
//! | module | contents |
//! |---|---|
//! | `creation` | taking and deleting snapshots |
//! | [`catalog`] | finding snapshots by name, and their API form |
//! | `changed_ranges` | the ranges in which two snapshots may differ |

pub mod catalog;
mod changed_ranges;
mod creation;

pub use self::changed_ranges::{RANGES_MAX, first_ranges, list_changed_ranges};
pub(crate) use self::creation::{change_snapshots, resolve_group, take_snapshot, take_snapshot_for};
pub use self::creation::{create_snapshot, delete_selected};
