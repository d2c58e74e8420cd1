//! The format of volume backups, and access to the targets that store them (`docs/design/backup.md`).
//!
//! A backup is a log of changes. Restoring it merges a *chain* of *runs*, and each run is a list of
//! *chunks* with data and zeroes. This crate knows nothing about clusters, so the CLI can restore without one.
//!
//! | module | contents |
//! |---|---|
//! | `names` | the names of series, backups and runs |
//! | `metadata` | manifests and indexes |
//! | `chunk` | the encoding of data |
//! | `key` | digests and encryption |
//! | `bucket` | the operations that a target must provide |
//! | `object_bucket`, `directory`, `s3` | those operations for directories and S3 |
//! | `lookup` | host names and role tokens, for a process that cannot read files |
//! | `pacer` | the bandwidth limit |
//! | `repository` | reading and writing the objects of a target |
//! | `merge` | the newest contents of each block among several backups |
//! | `replay` | reading a chain in passes of bounded size |
//! | `damage` | finding lost objects through listings |
//! | `salvage`, `changes`, `lost_ranges` | restoring what is intact, and listing what is not |
//! | `collection` | deleting what no backup needs |
//! | `settings` | the settings of a volume, for its recovery |
//! | `ownership` | adopting a series, and noticing that another cluster has |

mod bucket;
mod changes;
mod chunk;
mod collection;
mod damage;
mod directory;
mod error;
mod key;
mod lookup;
mod lost_ranges;
mod merge;
mod metadata;
mod names;
mod object_bucket;
mod ownership;
mod pacer;
mod replay;
mod repository;
mod s3;
mod salvage;
mod settings;

pub use bucket::{Bucket, StoredObject};
pub use chunk::{BLOCK_BYTES, CHUNK_BYTES_MAX, Chunk, split_zeroes};
pub use collection::LiveObjects;
pub use damage::{ChainMark, Damage};
pub use error::BackupError;
pub use key::{Digest, Key};
pub use lookup::{LocalLookups, Lookup, Lookups, Resolver};
pub use lost_ranges::{LOST_RANGES_MAX, LostRanges};
pub use metadata::{ChunkEntry, Index, Link, Manifest};
pub use names::{BackupName, ChunkId, RunId, SeriesName};
pub use object_bucket::{Addressing, Location, OBJECT_BYTES_MAX, ObjectBucket};
pub use ownership::{Owner, Survey};
pub use replay::{Destination, MERGE_BYTES, Pass, ReplayStep, VerifiedRun};
pub use repository::{Repository, StoredChunk};
pub use settings::StoredSettings;
