//! A plain key-value database with synced batches, used for node-local metadata.

use std::path::{Path, PathBuf};

use ashlar_control::raft::StorageFailure;
use ashlar_control::state::Row;
use rocksdb::{DB, IteratorMode, Options, WriteBatch};

use crate::storage::{CURRENT_FILE, failure, options, sync_with_parent, synced};

/// Memtable size. RocksDB preallocates about this much for its write-ahead log.
const BUFFER_BYTES: usize = 2 << 20;

/// A RocksDB database that recovers from transient write errors, such as a full file system.
pub struct RocksKeyValue {
    path: PathBuf,
    options: Options,
    /// `None` after an error. RocksDB rejects all writes after a failed one, until it is reopened.
    database: Option<DB>,
}

impl RocksKeyValue {
    /// Opens the database at `path`, creating it if necessary.
    ///
    /// # Errors
    /// Fails if the database is corrupt, locked or cannot be created.
    pub fn open(path: &Path) -> Result<Self, StorageFailure> {
        let operation = || format!("open database {}", path.display());
        let mut options = options();
        options.set_write_buffer_size(BUFFER_BYTES);
        let database = DB::open(&options, path).map_err(|error| failure(operation(), error))?;
        sync_with_parent(path).map_err(|error| failure(operation(), error))?;
        Ok(Self { path: path.to_owned(), options, database: Some(database) })
    }

    /// Returns all rows.
    ///
    /// # Errors
    /// Fails if the database is corrupt or unreadable.
    pub fn load(&mut self) -> Result<Vec<Row>, StorageFailure> {
        self.with_database("read", |database| {
            let items = database.iterator(IteratorMode::Start);
            items.map(|item| item.map(|(key, value)| Row { key: key.into(), value: value.into() })).collect()
        })
    }

    /// Atomically and durably sets the given keys. A value of `None` deletes its key.
    ///
    /// # Errors
    /// Fails on an I/O error. The batch may have taken effect nevertheless.
    pub fn write(&mut self, rows: Vec<(Vec<u8>, Option<Vec<u8>>)>) -> Result<(), StorageFailure> {
        let mut batch = WriteBatch::default();
        for (key, value) in rows {
            match value {
                Some(value) => batch.put(key, value),
                None => batch.delete(key),
            }
        }
        self.with_database("write", |database| database.write_opt(batch, &synced()))
    }

    fn with_database<T>(
        &mut self,
        verb: &str,
        access: impl FnOnce(&DB) -> Result<T, rocksdb::Error>,
    ) -> Result<T, StorageFailure> {
        let operation = || format!("{verb} database {}", self.path.display());
        let database = self.database.take();
        // If the directory was deleted, writes to its open files would succeed, and reopening would start empty.
        std::fs::metadata(self.path.join(CURRENT_FILE)).map_err(|error| failure(operation(), error))?;
        let database = match database {
            Some(database) => database,
            None => DB::open(&self.options, &self.path).map_err(|error| failure(operation(), error))?,
        };
        let value = access(&database).map_err(|error| failure(operation(), error))?;
        self.database = Some(database);
        Ok(value)
    }
}
