//! The log and state databases of a member.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use ashlar_control::raft::storage::{LogEntry, LogWrite, StorageContents};
use ashlar_control::raft::{Storage, StorageFailure};
use ashlar_control::state::{Changes, Row};
use rocksdb::{
    DB, DBCompressionType, DBRecoveryMode, ErrorKind, IteratorMode, LogLevel, Options, WriteBatch,
    WriteOptions,
};

use crate::holes;

/// Member storage backed by RocksDB. RocksDB's lock file keeps other processes from opening it.
pub struct RocksStorage {
    directory: PathBuf,
    log: DB,
    state: DB,
}

/// Key of the log header.
const HEADER_KEY: &[u8] = b"head";

/// Prefix of log entry keys. A big-endian index follows, so keys sort in log order.
const ENTRY_PREFIX: u8 = b'e';

/// An upper bound for all keys in either database.
const END_KEY: &[u8] = &[0xff];

/// Memtable size. It can be small because the log is small and the state is held in memory.
const BUFFER_BYTES: usize = 16 << 20;

/// Maximum size of a RocksDB info log file.
const INFO_LOG_BYTES: usize = 1 << 20;

/// The file that makes a directory a RocksDB database.
pub(crate) const CURRENT_FILE: &str = "CURRENT";

/// The system errors that mean a missing or unreadable file. RocksDB passes on only their text.
const DAMAGE_MESSAGES: [&str; 3] =
    ["No such file or directory", "Input/output error", "Structure needs cleaning"];

fn entry_key(index: u64) -> [u8; 9] {
    let mut key = [ENTRY_PREFIX; 9];
    key[1..].copy_from_slice(&index.to_be_bytes());
    key
}

pub(crate) fn options() -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    // A torn WAL tail was never acknowledged. Corruption before the tail fails startup (CONTROL C4).
    options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
    options.set_compression_type(DBCompressionType::None);
    options.set_write_buffer_size(BUFFER_BYTES);
    options.set_log_level(LogLevel::Warn);
    options.set_max_log_file_size(INFO_LOG_BYTES);
    options.set_keep_log_file_num(2);
    options
}

/// The state is written without a sync, so any part of its latest updates can be missing. It returns to the last one
/// before the damage. The member applies the rest again from its log, or finds that the log no longer has them.
fn state_options() -> Options {
    let mut options = options();
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    options
}

pub(crate) fn synced() -> WriteOptions {
    let mut options = WriteOptions::default();
    options.set_sync(true);
    options
}

impl RocksStorage {
    /// Opens the databases in `directory`, creating them if necessary.
    ///
    /// # Errors
    /// Fails if the directory cannot be created or read, another process has it open, or a file is missing or corrupt.
    pub fn open(directory: &Path) -> Result<Self, StorageFailure> {
        let io_error = |error: io::Error| failure(format!("create directory {}", directory.display()), error);
        fs::create_dir_all(directory).map_err(io_error)?;
        let open = |name: &str, options: Options| {
            let path = directory.join(name);
            let operation = || format!("open database {}", path.display());
            check_complete(&path).map_err(|error| missing_file(operation(), error))?;
            DB::open(&options, &path).map_err(|error| database_failure(operation(), error))
        };
        // First, because its lock keeps other processes away from the files of the state too.
        let log = open("log", options())?;
        holes::cut_logs(&directory.join("state")).map_err(|error| {
            let is_damage = DAMAGE_MESSAGES.iter().any(|message| error.to_string().contains(message));
            StorageFailure {
                is_damage,
                ..failure(format!("check the state in {}", directory.display()), error)
            }
        })?;
        let disk = Self { directory: directory.to_owned(), log, state: open("state", state_options())? };
        sync_with_parent(directory).map_err(io_error)?;
        Ok(disk)
    }

    fn error_context(&self, operation: &str) -> impl FnOnce(rocksdb::Error) -> StorageFailure {
        let operation = format!("{operation} in {}", self.directory.display());
        move |error| database_failure(operation, error)
    }

    /// Checks that the databases have not been deleted. Writes to their open files would succeed, and be lost.
    fn check_present(&self) -> Result<(), StorageFailure> {
        for database in [&self.log, &self.state] {
            let path = database.path().join(CURRENT_FILE);
            fs::metadata(&path).map_err(|error| missing_file(format!("find {}", path.display()), error))?;
        }
        Ok(())
    }
}

/// Checks for the files whose loss RocksDB does not report. Without `CURRENT` it would start empty and delete the
/// tables, and without the write-ahead log it would silently return to the last flush.
fn check_complete(database: &Path) -> io::Result<()> {
    if !database.exists() {
        return Ok(());
    }
    let files = fs::read_dir(database)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    let has_any = |extension: &str| files.iter().any(|file| file.extension() == Some(extension.as_ref()));
    // A creation writes `CURRENT`, then the write-ahead log and then tables, so it can be interrupted between those.
    let lacks_current = has_any("log") && !database.join(CURRENT_FILE).exists();
    if lacks_current || (has_any("sst") && !has_any("log")) {
        return Err(io::Error::new(io::ErrorKind::NotFound, "CURRENT or the write-ahead log is missing"));
    }
    Ok(())
}

fn missing_file(operation: String, error: io::Error) -> StorageFailure {
    let is_damage = matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory);
    StorageFailure { is_damage, ..failure(operation, error) }
}

fn database_failure(operation: String, error: rocksdb::Error) -> StorageFailure {
    let is_damage = match error.kind() {
        ErrorKind::Corruption | ErrorKind::NotFound => true,
        ErrorKind::IOError => DAMAGE_MESSAGES.iter().any(|message| error.as_ref().contains(message)),
        _ => false,
    };
    StorageFailure { is_damage, ..failure(operation, error) }
}

/// Syncs a directory and its parent. RocksDB syncs the contents of its directories, but not their own entries.
pub(crate) fn sync_with_parent(directory: &Path) -> io::Result<()> {
    for directory in directory.ancestors().take(2) {
        let directory = if directory.as_os_str().is_empty() { Path::new(".") } else { directory };
        File::open(directory)?.sync_all()?;
    }
    Ok(())
}

pub(crate) fn failure(
    operation: String,
    source: impl std::error::Error + Send + Sync + 'static,
) -> StorageFailure {
    StorageFailure { operation, source: source.into(), is_damage: false }
}

impl Storage for RocksStorage {
    fn load(&mut self) -> Result<StorageContents, StorageFailure> {
        let mut stored = StorageContents::default();
        for item in self.log.iterator(IteratorMode::Start) {
            let (key, value) = item.map_err(self.error_context("read the log"))?;
            match key.strip_prefix(&[ENTRY_PREFIX]).and_then(|index| <[u8; 8]>::try_from(index).ok()) {
                Some(index) => {
                    let entry = LogEntry { index: u64::from_be_bytes(index), bytes: value.into() };
                    stored.entries.push(entry);
                }
                None => stored.header = Some(value.into()),
            }
        }
        for item in self.state.iterator(IteratorMode::Start) {
            let (key, value) = item.map_err(self.error_context("read the state"))?;
            stored.rows.push(Row { key: key.into(), value: value.into() });
        }
        Ok(stored)
    }

    fn write_log(&mut self, write: &LogWrite) -> Result<(), StorageFailure> {
        self.check_present()?;
        let mut batch = WriteBatch::default();
        if let Some(before) = write.drop_before {
            batch.delete_range(entry_key(0), entry_key(before));
        }
        if let Some(from) = write.drop_from {
            batch.delete_range(entry_key(from), entry_key(u64::MAX));
        }
        for entry in &write.entries {
            batch.put(entry_key(entry.index), &entry.bytes);
        }
        batch.put(HEADER_KEY, &write.header);
        self.log.write_opt(batch, &synced()).map_err(self.error_context("write the log"))
    }

    fn write_state(&mut self, changes: &Changes) -> Result<(), StorageFailure> {
        let mut batch = WriteBatch::default();
        for prefix in &changes.delete_prefixes {
            let mut end = prefix.clone();
            // Prefixes end in an ASCII character, so the increment cannot saturate.
            if let Some(last) = end.last_mut() {
                *last = last.saturating_add(1);
            }
            batch.delete_range(prefix, &end);
        }
        for key in &changes.delete {
            batch.delete(key);
        }
        for row in &changes.put {
            batch.put(&row.key, &row.value);
        }
        self.state.write_opt(batch, &WriteOptions::default()).map_err(self.error_context("write the state"))
    }

    fn sync_state(&mut self) -> Result<(), StorageFailure> {
        self.state.flush_wal(true).map_err(self.error_context("sync the state"))
    }

    fn replace_state(&mut self, rows: &[Row]) -> Result<(), StorageFailure> {
        let mut batch = WriteBatch::default();
        batch.delete_range(&[][..], END_KEY);
        for row in rows {
            batch.put(&row.key, &row.value);
        }
        self.state.write_opt(batch, &synced()).map_err(self.error_context("replace the state"))
    }
}
