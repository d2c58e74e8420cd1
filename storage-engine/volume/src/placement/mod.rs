//! Where the shards of a node are, and how much space they use and may grow to.
//!
//! | module | contents |
//! |---|---|
//! | `lock` | exclusive access to the map |
//! | `map` | assigning shards to lanes |
//! | `usage` | measuring the lanes and their shards |
//! | `shared_space` | the limit on thin volumes and snapshots |

mod lock;
mod map;
mod shared_space;
mod spread;
#[cfg(test)]
mod spread_tests;
mod usage;

pub use lock::Placement;
pub use map::Clones;
pub(crate) use map::{DeviceCapacity, LinkedReplica, PlacementMap, Remnant, ShardCounts};
pub use shared_space::{SharedSpace, SharedUsage, SharingPolicy};
pub(crate) use spread::lanes_per_device_max;
pub(crate) use usage::{SizesVersion, measure_space, shard_sizes, sizes_version};
