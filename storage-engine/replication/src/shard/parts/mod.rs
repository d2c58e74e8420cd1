//! The state of a shard, in parts that own their fields. None of them performs I/O or knows the shard.

pub(crate) mod damage;
pub(crate) mod flush_batch;
pub(crate) mod flush_progress;
pub(crate) mod head;
pub(crate) mod lost_blocks;
pub(crate) mod members;
pub(crate) mod presence;
pub(crate) mod tracking;
pub(crate) mod versions;
pub(crate) mod watchdog_clock;
pub(crate) mod write_delays;
