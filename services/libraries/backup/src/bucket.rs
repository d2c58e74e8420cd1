//! The operations that backups need from a target. None is conditional, and none takes a lock.

use crate::error::BackupError;

/// A store of objects, whose names are paths separated by `/`. An operation that fails may still take effect.
pub trait Bucket {
    /// Stores an object atomically and durably, replacing any other of that name.
    fn put(&self, name: &str, bytes: Vec<u8>) -> impl Future<Output = Result<(), BackupError>>;

    /// Returns an object, or [`BackupError::Missing`].
    fn get(&self, name: &str) -> impl Future<Output = Result<Vec<u8>, BackupError>>;

    /// Returns the last name components of the objects and directories in a directory, in any order.
    fn list(&self, directory: &str) -> impl Future<Output = Result<Vec<String>, BackupError>>;

    /// Deletes an object, if it exists.
    fn delete(&self, name: &str) -> impl Future<Output = Result<(), BackupError>>;

    /// Deletes all objects below a directory, if it has any.
    fn delete_directory(&self, directory: &str) -> impl Future<Output = Result<(), BackupError>>;

    /// Runs compression or encryption where it does not delay other tasks.
    fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, BackupError> + Send + 'static,
    ) -> impl Future<Output = Result<T, BackupError>>;
}
