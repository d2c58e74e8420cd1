//! The snapshots of a volume, and the origin of a clone.

pub(super) mod origin;
pub(super) mod snapshot;
