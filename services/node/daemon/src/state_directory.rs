//! The node's state directory: its lock, its format version, and the RocksDB database of the node metadata.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ashlar_control::cluster::OLD_CLUSTER_REMEDY;
use ashlar_control_store::RocksKeyValue;
use ashlar_volume::state::{Batch, KeyValueStore, Row, StateError};
use parking_lot::Mutex;

/// Subdirectory with the metadata database.
const METADATA_DIRECTORY: &str = "metadata";

/// Subdirectory with the files of the control plane member.
pub(crate) const CONTROL_DIRECTORY: &str = "control";

/// The file with the format version. It is written before any state, so that a directory of another version can be
/// refused without opening its databases. The metadata directory has a copy, because it can be replaced on its own.
const VERSION_FILE: &str = "version";

/// Temporary file, so that a crash leaves no partial version.
const NEW_VERSION_FILE: &str = "version.new";

/// Format version of the directory. Change it only if no feature level can keep the directory readable.
const VERSION: &str = "1";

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
    /// The directory has state, but no format version.
    #[error(
        "state directory {} belongs to a cluster of Ashlar 0.5 or earlier, and was left unchanged; \
         {OLD_CLUSTER_REMEDY}. To start with an empty node instead, move the directory's contents elsewhere",
        path.display()
    )]
    TooOld {
        /// The state directory.
        path: PathBuf,
    },
    /// The directory has another format version.
    #[error(
        "state directory {} has format version {found:?} instead of {VERSION:?}, and was left unchanged; run the \
         version of Ashlar that wrote it",
        path.display()
    )]
    OtherVersion {
        /// The state directory.
        path: PathBuf,
        /// The contents of the version file.
        found: String,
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

impl DirectoryError {
    /// Returns whether the directory has state of another version, so that trying again cannot help.
    pub fn is_other_version(&self) -> bool {
        matches!(self, Self::TooOld { .. } | Self::OtherVersion { .. })
    }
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
    /// Fails if the directory is locked or of another version, if root opens another user's directory, or on an I/O
    /// error.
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
        Self::check_version(path)?;
        Ok(StateDirectory { path: path.to_owned(), _lock: handle })
    }

    /// Checks that the directory has no state of another version, without changing or locking it.
    ///
    /// # Errors
    /// Fails if it has such state, or on an I/O error.
    pub fn check_version(path: &Path) -> Result<(), DirectoryError> {
        let metadata = path.join(METADATA_DIRECTORY);
        let has_metadata = metadata.join("CURRENT").exists();
        // The first versions kept the node metadata in a file.
        let has_other_state = path.join(CONTROL_DIRECTORY).exists() || path.join("state").is_file();
        if has_metadata || has_other_state {
            check_version_file(path, &path.join(VERSION_FILE))?;
        }
        if has_metadata {
            check_version_file(path, &metadata.join(VERSION_FILE))?;
        }
        Ok(())
    }

    /// Opens the metadata database, creating it if necessary. The directory stays locked until the database is dropped.
    ///
    /// # Errors
    /// Fails if the database is corrupt or cannot be created.
    pub fn open_database(self) -> Result<MetadataDatabase, StateError> {
        let metadata = self.path.join(METADATA_DIRECTORY);
        for directory in [&self.path, &metadata] {
            write_version(directory).map_err(|error| {
                StateError::Storage(format!(
                    "failed to write {}: {error}",
                    directory.join(VERSION_FILE).display()
                ))
            })?;
        }
        let database = RocksKeyValue::open(&metadata).map_err(unreadable)?;
        Ok(MetadataDatabase { database: Arc::new(Mutex::new(database)), _directory: self })
    }
}

fn check_version_file(state_directory: &Path, file: &Path) -> Result<(), DirectoryError> {
    let path = state_directory.to_owned();
    match fs::read_to_string(file) {
        Ok(found) if found.trim() == VERSION => Ok(()),
        Ok(found) => Err(DirectoryError::OtherVersion { path, found: found.trim().to_owned() }),
        Err(source) if source.kind() == io::ErrorKind::NotFound => Err(DirectoryError::TooOld { path }),
        Err(source) => Err(DirectoryError::System { operation: "read", path: file.to_owned(), source }),
    }
}

/// Creates `directory` if necessary, and writes the format version durably unless the directory has it.
fn write_version(directory: &Path) -> io::Result<()> {
    if fs::read_to_string(directory.join(VERSION_FILE)).is_ok_and(|found| found.trim() == VERSION) {
        return Ok(());
    }
    fs::create_dir_all(directory)?;
    let new = directory.join(NEW_VERSION_FILE);
    let mut file = File::create(&new)?;
    writeln!(file, "{VERSION}")?;
    file.sync_all()?;
    fs::rename(new, directory.join(VERSION_FILE))?;
    File::open(directory)?.sync_all()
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
    use ashlar_tests::files::file_contents;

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
    fn state_without_a_format_version_is_refused_untouched() {
        for file in ["metadata/CURRENT", "control/member.json", "state"] {
            let temp = tempfile::tempdir().expect("create temp directory");
            let file = temp.path().join(file);
            fs::create_dir_all(file.parent().expect("file is in a directory")).expect("create directory");
            fs::write(file, "unknown format").expect("write file");
            let before = file_contents(temp.path());
            let error = StateDirectory::lock(temp.path()).expect_err("the directory is too old").to_string();
            assert!(error.contains("`ashlar backup recover`"), "{error}");
            assert_eq!(file_contents(temp.path()), before);
        }
    }

    #[test]
    fn database_that_another_version_has_replaced_is_refused_untouched() {
        let temp = tempfile::tempdir().expect("create temp directory");
        drop(open(temp.path()).expect("create database"));
        let metadata = temp.path().join(METADATA_DIRECTORY);
        fs::remove_dir_all(&metadata).expect("remove database");
        drop(RocksKeyValue::open(&metadata).expect("create database without a version"));
        let before = file_contents(temp.path());
        assert!(matches!(StateDirectory::lock(temp.path()), Err(DirectoryError::TooOld { .. })));
        assert_eq!(file_contents(temp.path()), before);
    }

    #[test]
    fn only_the_own_format_version_is_accepted() {
        let temp = tempfile::tempdir().expect("create temp directory");
        drop(open(temp.path()).expect("create database"));
        drop(open(temp.path()).expect("open database again"));
        fs::write(temp.path().join(VERSION_FILE), "2\n").expect("write file");
        assert!(matches!(StateDirectory::lock(temp.path()), Err(DirectoryError::OtherVersion { .. })));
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
