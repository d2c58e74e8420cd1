//! Runs the storage contract tests against RocksDB (CONTROL C8).

// Shared with the simulated disk.
mod contract;

use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};

use ashlar_control::raft::{Member, StorageFailure};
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
        let _ = std::fs::remove_dir_all(&self.0);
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
}
