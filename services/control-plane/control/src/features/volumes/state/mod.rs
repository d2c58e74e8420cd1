//! The record of a volume, and its parts.

pub(super) mod contents;
pub(super) mod filesystem;
pub(super) mod io_limits;
pub(super) mod placement;
pub(super) mod presence;
pub(super) mod record;
pub(super) mod reservations;
pub(super) mod settings;
pub(super) mod spec;
