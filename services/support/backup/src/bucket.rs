//! The operations that backups need from a target. None is conditional, and none takes a lock.

use std::num::NonZeroU64;

use serde::{Deserialize, Serialize};

use crate::error::BackupError;

/// An entry of [`Bucket::list_objects`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StoredObject {
    /// The path relative to the listed directory.
    pub name: String,
    /// The size as stored, after compression and encryption.
    pub bytes: u64,
}

/// A store of objects, whose names are paths separated by `/`. An operation that fails may still take effect.
pub trait Bucket {
    /// Stores an object atomically and durably, replacing any other of that name.
    fn put(&self, name: &str, bytes: Vec<u8>) -> impl Future<Output = Result<(), BackupError>>;

    /// Returns an object, or [`BackupError::Missing`].
    fn get(&self, name: &str) -> impl Future<Output = Result<Vec<u8>, BackupError>>;

    /// Returns the last name components of the objects and directories in a directory, in any order.
    fn list(&self, directory: &str) -> impl Future<Output = Result<Vec<String>, BackupError>>;

    /// Returns the objects at any depth below a directory, in any order.
    fn list_objects(&self, directory: &str) -> impl Future<Output = Result<Vec<StoredObject>, BackupError>>;

    /// Deletes an object, if it exists.
    fn delete(&self, name: &str) -> impl Future<Output = Result<(), BackupError>>;

    /// Deletes all objects below a directory, if it has any.
    fn delete_directory(&self, directory: &str) -> impl Future<Output = Result<(), BackupError>>;

    /// Limits the uploads and downloads of this bucket and its clones together, including those in progress.
    fn limit_bandwidth(&self, bytes_per_second: Option<NonZeroU64>);

    /// Runs compression or encryption where it does not delay other tasks.
    fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, BackupError> + Send + 'static,
    ) -> impl Future<Output = Result<T, BackupError>>;
}
