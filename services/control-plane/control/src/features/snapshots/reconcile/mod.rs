//! Ends snapshots that have timed out, flattens clones, and copies snapshots that have many clones.

mod copies;
pub(super) mod flatten;
pub(super) mod timeouts;
