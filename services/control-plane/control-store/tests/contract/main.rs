//! Runs the storage contract tests against RocksDB (CONTROL C8).

// Shared with the simulated disk.
mod contract;

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};

use ashlar_control::raft::storage::LogWrite;
use ashlar_control::raft::{Member, Storage as _, StorageFailure};
use ashlar_control::state::{Changes, Row};
use ashlar_control_store::RocksStorage;

/// A unique temporary directory path that is removed on drop.
struct Directory(PathBuf);

impl Directory {
    fn new() -> Self {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let name = format!("control-store-{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
        Self(PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(name))
    }

    fn open(&self) -> Result<RocksStorage, StorageFailure> {
        RocksStorage::open(&self.0)
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        // Best effort: `cargo clean` removes anything left behind.
        let _ = fs::remove_dir_all(&self.0);
    }
}

#[test]
fn rocksdb_satisfies_storage_contract() {
    contract::check(|| {
        let directory = Directory::new();
        move || directory.open().expect("open storage")
    });
}

#[test]
fn member_is_send() {
    fn assert_send<T: Send>() {}
    assert_send::<Member<RocksStorage>>();
}

#[test]
fn open_directory_is_locked() {
    let directory = Directory::new();
    let _first = directory.open().expect("open storage");
    let second = directory.open().err().expect("second open fails");
    assert!(second.to_string().contains(&directory.0.display().to_string()), "{second}");
    assert!(!second.is_damage, "{second}");
}

#[test]
fn loss_of_any_files_that_have_data_is_reported_as_damage() {
    let write = LogWrite { header: vec![1], ..LogWrite::default() };
    let parts = [".sst", ".log", "CURRENT", "MANIFEST"];
    // Losing all but the manifest looks like a new database, which only the member can tell from an empty one.
    for choice in (1..1 << parts.len()).filter(|choice| choice & 0b111 != 0b111) {
        let lost =
            Vec::from_iter((0..parts.len()).filter(|bit| choice >> bit & 1 == 1).map(|bit| parts[bit]));
        let directory = Directory::new();
        // The second start moves the first write into a table.
        for _ in 0..2 {
            directory.open().and_then(|mut storage| storage.write_log(&write)).expect("write log");
        }
        for file in fs::read_dir(directory.0.join("log")).expect("list directory").flatten() {
            if lost.iter().any(|part| file.file_name().to_string_lossy().contains(part)) {
                fs::remove_file(file.path()).expect("remove file");
            }
        }
        // A failed attempt must not leave files with which the next one succeeds.
        for _ in 0..2 {
            let failure = directory.open().and_then(|mut storage| storage.load()).err();
            assert!(failure.as_ref().is_some_and(|failure| failure.is_damage), "{lost:?}: {failure:?}");
        }
    }
}

#[test]
fn write_to_a_deleted_directory_fails() {
    let directory = Directory::new();
    let mut storage = directory.open().expect("open storage");
    fs::remove_dir_all(&directory.0).expect("remove directory");
    assert!(storage.write_log(&LogWrite::default()).is_err_and(|failure| failure.is_damage));
}

/// Each update takes 512 bytes of the log, so that holes start both between records and within them.
#[test]
fn hole_in_the_unsynced_state_leaves_the_updates_before_it() {
    let rows = Vec::from_iter((0..200_u8).map(|key| Row { key: vec![key], value: vec![key; 488] }));
    for hole in [0..4096, 8192..12_288, 8300..12_288, 32_768..65_536] {
        let directory = Directory::new();
        let mut storage = directory.open().expect("open storage");
        for row in &rows {
            storage
                .write_state(&Changes { put: vec![row.clone()], ..Changes::default() })
                .expect("write state");
        }
        drop(storage);
        let mut files = fs::read_dir(directory.0.join("state")).expect("list directory").flatten();
        let log =
            files.find(|file| file.path().extension() == Some("log".as_ref())).expect("log exists").path();
        let mut bytes = fs::read(&log).expect("read log");
        assert_eq!(bytes.len(), 512 * rows.len());
        bytes[hole.clone()].fill(0);
        fs::write(&log, bytes).expect("write log");
        for _ in 0..2 {
            let stored = directory.open().and_then(|mut storage| storage.load()).expect("load state");
            assert!(stored.rows == rows[..hole.start / 512], "{hole:?}: {} rows", stored.rows.len());
        }
    }
}
