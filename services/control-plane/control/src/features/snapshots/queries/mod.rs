//! Queries about snapshots, families and the space that they share.

pub(super) mod family;
pub(super) mod family_size;
pub(super) mod history;
pub(super) mod shared_space;
