//! Lanes. A lane is the part of a device that one core owns, with its own journal, tables and extents (design §6).
//!
//! The caller must serialize overlapping changes. Changes are not cancel-safe: a caller that may be dropped at an await
//! point must run them in a separate task.
//!
//! Assertions state the lane's own invariants, which hold whatever a device returns. Those that guard data stay on in
//! releases. With debug assertions, recovery and each checkpoint also recount the tables and caches.
//!
//! A lane consists of parts with private state. Each is built from the parts that it uses, which come earlier in this
//! table. The only call upward is the journal's request for commit watermarks, through a weak reference to the tables.
//!
//! | module | part | purpose |
//! |---|---|---|
//! | `copies` | | reads and writes both copies of a metadata structure |
//! | `slabs`, `flush` | `SlabMap`, `FlushCoalescer` | slab ownership and cache flushes, shared by a device's lanes |
//! | `medium` | `Medium` | writes that the device refuses, and read-only access |
//! | `write_load` | `WriteLoad` | the device's queue of writes, which decides how the lane writes |
//! | `journal` | `Journal` | group commit, watermarks and journal space |
//! | `device`, `tasks` | `LaneDevice`, `BackgroundTasks` | the disk, probes, metadata I/O and tasks |
//! | `tables`, `pack_maps` | `Tables` | in-memory slab, extent and shard state |
//! | `spares`, `stranded` | `Spares`, `StrandedBlocks` | data that cannot be written to its place |
//! | `log` | `WriteLog` | the write log |
//! | `journal_sync` | `JournalSync` | waits until writes have landed and the watermarks are durable |
//! | `base` | `LaneBase` | handles to all of the above |
//! | `checksums`, `checksum_cache` | `Checksums` | caching, loading and writing checksum pages |
//! | `damage` | `DamageTracker` | blocks that are uncertain because metadata was lost |
//! | `exports` | `Exports` | blocks that a moving shard still has to send |
//! | `layer_index` | `LayerIndex` | the cells of snapshots and clones, and pack maps |
//! | `allocator` | `Allocator` | extents for data and the log, slabs, and the space limit |
//! | `metadata` | `LaneMetadata` | handles to the five parts above |
//! | `read`, `write` | `BlockReader`, `BlockWriter` | the I/O path |
//! | `shards` | `Shards` | slots, stages and watermarks of shards |
//! | `checkpoint` | `Checkpointer` | writes dirty metadata and advances the journal tail |
//! | `scrub` | `MetadataScrubber` | finds bad copies of metadata that nothing else reads |
//! | `layers` | `Layers` | snapshots and clones |
//! | `transfer` | `Transfers` | copying a shard to another lane, and deleting it |
//! | `handle` | [`Lane`] | the public interface, which passes requests to the parts |
//! | `recovery` | `Recovery` | crash recovery, which opens the lane |

mod allocator;
mod base;
mod checkpoint;
mod checksum_cache;
mod checksums;
mod concurrency;
pub(crate) mod copies;
mod damage;
mod device;
mod exports;
mod flush;
mod handle;
mod journal;
mod journal_sync;
mod layer_index;
mod layer_types;
mod layers;
mod log;
mod medium;
mod metadata;
mod pack_maps;
mod read;
pub(crate) mod recovery;
pub(crate) mod retry;
mod scratch;
mod scrub;
mod shard_guard;
mod shards;
mod slabs;
pub(crate) mod spares;
mod stranded;
mod tables;
mod tasks;
mod transfer;
mod types;
mod write;
mod write_load;

pub use self::allocator::log_extents::LOG_EXTENTS;
pub use self::allocator::space_limit::{PACK_OVERHEAD_DIVISOR, SpaceLimit};
pub use self::damage::{DamageReport, ShardCondition};
pub use self::exports::{ExportProgress, TransferError};
pub use self::handle::{Lane, LaneCounters};
pub use self::layer_index::IndexUsage;
pub use self::layer_types::{
    Ancestor, DeltaData, Footprint, Head, LayerUpdate, Lineage, PackUsage, Reclaimed, Retention, View,
    ViewUsage,
};
pub use self::medium::{Access, RefusedWrite};
pub use self::recovery::error::OpenError;
pub use self::slabs::SlabMap;
pub use self::transfer::{BadSectors, Batch, ShardMetadata};
pub use self::types::{
    BufferSource, Change, ExtentReport, JournalPosition, LaneConfig, LaneError, LaneLocation, Occupancy,
    ReadData, ShardMarks, ShardReport, Space, TailKind, TailRecord, Verdict, Write,
};
pub use crate::format::shard::{Origin, ShardSlot, ShardStage};
