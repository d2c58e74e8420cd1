//! The node's state directory: its lock, and the RocksDB database of the node metadata.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ashlar_control::FeatureLevel;
use ashlar_control::feature_level::UnsupportedFeatureLevel;
use ashlar_control_store::{RocksKeyValue, RocksStorage};
use ashlar_volume::state::{Batch, KeyValueStore, Row, StateError};
use parking_lot::Mutex;

/// Subdirectory with the metadata database.
const METADATA_DIRECTORY: &str = "metadata";

/// Subdirectory with the files of the control plane member.
pub(crate) const CONTROL_DIRECTORY: &str = "control";

/// The file in which Ashlar 0.2 and earlier kept the node metadata.
const OBSOLETE_FILE: &str = "state";

/// The state directory cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DirectoryError {
    /// A file system operation failed.
    #[error("failed to {operation} {}: {source}", path.display())]
    System { operation: &'static str, path: PathBuf, source: io::Error },
    /// Another process holds the directory lock.
    #[error("state directory {} is in use by another process", path.display())]
    InUse {
        /// The state directory.
        path: PathBuf,
    },
    /// The file predates version 0.3.
    #[error(
        "{} was written by Ashlar 0.2 or earlier (format version 1) and was left unchanged; use that \
         version to copy the volumes, as described in CHANGELOG.md", .0.display())]
    Obsolete(PathBuf),
    /// The node belongs to a cluster that this version cannot read.
    #[error("state directory {} was left unchanged: {cause}", path.display())]
    OldCluster {
        /// The state directory.
        path: PathBuf,
        /// The cluster's feature level, and the remedy.
        cause: UnsupportedFeatureLevel,
    },
    /// Running as root would create files that the directory's owner cannot read.
    #[error(
        "{} is owned by user {owner}, and running as root would create files that user cannot read; run \
         as the owner, for example `runuser -u ashlar -- ashlard …`",
        path.display()
    )]
    WrongOwner {
        /// The state directory.
        path: PathBuf,
        /// UID of the owner.
        owner: u32,
    },
}

/// The state directory, exclusively locked by this process.
#[derive(Debug)]
pub struct StateDirectory {
    path: PathBuf,
    /// Holds the lock until it is closed.
    _lock: File,
}

impl StateDirectory {
    /// Creates the directory if necessary and locks it.
    ///
    /// # Errors
    /// Fails if the directory is locked or obsolete, if root opens another user's directory, or on an I/O error.
    pub fn lock(path: &Path) -> Result<StateDirectory, DirectoryError> {
        let failed =
            |operation| move |source| DirectoryError::System { operation, path: path.to_owned(), source };
        fs::create_dir_all(path).map_err(failed("create directory"))?;
        let handle = File::open(path).map_err(failed("open directory"))?;
        let owner = handle.metadata().map_err(failed("stat directory"))?.uid();
        if owner != 0 && rustix::process::geteuid().is_root() {
            return Err(DirectoryError::WrongOwner { path: path.to_owned(), owner });
        }
        handle.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => DirectoryError::InUse { path: path.to_owned() },
            TryLockError::Error(source) => failed("lock directory")(source),
        })?;
        if path.join(OBSOLETE_FILE).is_file() {
            return Err(DirectoryError::Obsolete(path.join(OBSOLETE_FILE)));
        }
        // The member would notice that only after the node has written to its databases and devices.
        if let Some(level) = RocksStorage::stored_feature_level(&path.join(CONTROL_DIRECTORY))
            && level < FeatureLevel::OLDEST
        {
            let cause = UnsupportedFeatureLevel::TooOld(level);
            return Err(DirectoryError::OldCluster { path: path.to_owned(), cause });
        }
        Ok(StateDirectory { path: path.to_owned(), _lock: handle })
    }

    /// Opens the metadata database, creating it if necessary. The directory stays locked until the database is dropped.
    ///
    /// # Errors
    /// Fails if the database is corrupt or cannot be created.
    pub fn open_database(self) -> Result<MetadataDatabase, StateError> {
        let database = RocksKeyValue::open(&self.path.join(METADATA_DIRECTORY)).map_err(unreadable)?;
        Ok(MetadataDatabase { database: Arc::new(Mutex::new(database)), _directory: self })
    }
}

fn unreadable(error: impl std::fmt::Display) -> StateError {
    StateError::Storage(format!(
        "{error}; if the database is corrupt, move its directory aside to restore it from the backup on the devices"
    ))
}

/// The node metadata in RocksDB.
pub struct MetadataDatabase {
    database: Arc<Mutex<RocksKeyValue>>,
    _directory: StateDirectory,
}

impl KeyValueStore for MetadataDatabase {
    fn load(&self) -> Result<Vec<Row>, StateError> {
        let rows = self.database.lock().load().map_err(unreadable)?;
        Ok(rows.into_iter().map(|row| (row.key, row.value)).collect())
    }

    async fn write(&self, batch: Batch) -> Result<(), StateError> {
        let database = Arc::clone(&self.database);
        let written = tokio::task::spawn_blocking(move || database.lock().write(batch)).await;
        written.map_err(|_| StateError::Stopped)?.map_err(|error| StateError::Storage(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use ashlar_control::State;
    use ashlar_control::raft::Storage as _;
    use uuid::Uuid;

    use super::*;

    fn open(path: &Path) -> Result<MetadataDatabase, StateError> {
        StateDirectory::lock(path).expect("lock directory").open_database()
    }

    fn put(key: u8) -> Batch {
        vec![(vec![key], Some(vec![key]))]
    }

    #[test]
    fn directory_lock_is_exclusive() {
        let temp = tempfile::tempdir().expect("create temp directory");
        let handle = StateDirectory::lock(temp.path()).expect("lock directory");
        assert!(matches!(StateDirectory::lock(temp.path()), Err(DirectoryError::InUse { .. })));
        drop(handle);
        StateDirectory::lock(temp.path()).expect("lock after release");
    }

    #[test]
    fn directory_of_version_0_2_is_refused_untouched() {
        let temp = tempfile::tempdir().expect("create temp directory");
        fs::write(temp.path().join("state"), "ashlar-state 1 crc32c 00000000\n").expect("write file");
        let error = StateDirectory::lock(temp.path()).expect_err("directory is obsolete");
        assert!(error.to_string().contains("Ashlar 0.2"), "{error}");
        assert_eq!(fs::read_dir(temp.path()).expect("list directory").count(), 1);
    }

    /// Returns the contents of all files below `directory`.
    fn files(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
        let mut found = BTreeMap::new();
        for entry in fs::read_dir(directory).expect("list directory") {
            let path = entry.expect("read directory entry").path();
            if path.is_dir() {
                found.extend(files(&path));
            } else {
                found.insert(path.clone(), fs::read(&path).expect("read file"));
            }
        }
        found
    }

    #[test]
    fn member_below_the_oldest_feature_level_is_refused_untouched() {
        let temp = tempfile::tempdir().expect("create temp directory");
        let store = |feature_level| {
            let rows = State { feature_level, ..State::new(Uuid::nil()) }.rows().expect("serialize rows");
            let mut storage = RocksStorage::open(&temp.path().join(CONTROL_DIRECTORY)).expect("open storage");
            storage.replace_state(&rows).expect("write state");
        };
        store(FeatureLevel(FeatureLevel::OLDEST.0 - 1));
        let before = files(temp.path());
        let error = StateDirectory::lock(temp.path()).expect_err("the cluster is too old").to_string();
        assert!(error.contains("run it with version 0.4"), "{error}");
        assert!(files(temp.path()) == before, "the directory was modified");
        store(FeatureLevel::OLDEST);
        StateDirectory::lock(temp.path()).expect("the oldest level is supported");
    }

    #[tokio::test]
    async fn writes_fail_while_the_database_is_missing_and_then_resume() {
        let temp = tempfile::tempdir().expect("create temp directory");
        let path = temp.path().join(METADATA_DIRECTORY);
        let aside = temp.path().join("aside");
        let database = open(temp.path()).expect("open database");
        database.write([put(0), put(1)].concat()).await.expect("write");
        fs::rename(&path, &aside).expect("move database aside");
        assert!(database.write(put(2)).await.is_err());
        assert!(database.write(put(2)).await.is_err());
        fs::rename(&aside, &path).expect("move database back");
        database.write([put(3), vec![(vec![0], None)]].concat()).await.expect("write");
        drop(database);
        let rows = open(temp.path()).and_then(|database| database.load());
        assert_eq!(rows, Ok(vec![(vec![1], vec![1]), (vec![3], vec![3])]));
    }

    #[tokio::test]
    async fn corruption_before_the_end_of_the_log_is_reported() {
        let temp = tempfile::tempdir().expect("create temp directory");
        let database = open(temp.path()).expect("open database");
        for key in 0..3 {
            database.write(put(key)).await.expect("write");
        }
        drop(database);
        let files = fs::read_dir(temp.path().join(METADATA_DIRECTORY)).expect("list directory");
        let log =
            files.flatten().map(|file| file.path()).find(|path| path.extension() == Some("log".as_ref()));
        let log = log.expect("write-ahead log exists");
        let mut bytes = fs::read(&log).expect("read log");
        bytes[20] ^= 1;
        fs::write(&log, bytes).expect("write log");
        let error = open(temp.path()).err().expect("database is corrupt");
        assert!(error.to_string().contains("backup on the devices"), "{error}");
    }
}
