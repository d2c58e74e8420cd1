//! The local store: device format, journal, extents, checksums and crash recovery (design §6, PROTOCOL S1–S18).
//!
//! | module | contents |
//! |---|---|
//! | [`ids`] | identifiers for segments, shards, extents, blocks, versions and layers |
//! | [`checksum`] | per-block data checksums |
//! | [`device`] | formatting, opening, growing and checking a device |
//! | [`format`] | on-disk structures (`docs/reference/on-disk-format.md`) |
//! | [`lane`] | the I/O path for the part of a device that one core owns |

pub mod checksum;
pub mod device;
pub mod format;
pub mod ids;
pub mod lane;
pub mod qos;

pub use checksum::{Checksum, Checksummer};
pub use ids::{
    Blocks, COUNTER_MAX, Delta, EXTENT_BLOCKS, ExtentId, ExtentIndex, Layer, SegmentId, ShardId, ShardIndex,
    Version,
};
