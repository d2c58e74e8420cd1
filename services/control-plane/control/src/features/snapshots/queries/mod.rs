//! Questions about snapshots, families and the space that they share.

mod family;
pub(super) mod family_size;
mod history;
mod shared_space;
