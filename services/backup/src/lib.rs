//! The format of volume backups, and access to the targets that store them (`docs/design/backup.md`).
//!
//! A backup is a log of changes. Restoring it replays a *chain* of *runs* from the oldest, and each run is a list of
//! *chunks* with data and zeroes. This crate knows nothing about clusters, so the CLI can restore without one.
//!
//! | module | contents |
//! |---|---|
//! | `names` | the names of series, backups and runs |
//! | `metadata` | manifests and indexes |
//! | `chunk` | the encoding of data |
//! | `key` | digests and encryption |
//! | `bucket` | the operations that a target must provide |
//! | `object_bucket` | those operations for directories and S3 |
//! | `repository` | reading and writing the objects of a target |
//! | `replay` | reading a chain in order |
//! | `collection` | deleting what no backup needs |

mod bucket;
mod chunk;
mod collection;
mod error;
mod key;
mod metadata;
mod names;
mod object_bucket;
mod replay;
mod repository;

pub use bucket::Bucket;
pub use chunk::{BLOCK_BYTES, CHUNK_BYTES_MAX, Chunk, split_zeroes};
pub use collection::LiveObjects;
pub use error::BackupError;
pub use key::{Digest, Key};
pub use metadata::{Index, Link, Manifest};
pub use names::{BackupName, RunId, SeriesName};
pub use object_bucket::{Location, ObjectBucket};
pub use replay::ReplayStep;
pub use repository::Repository;
