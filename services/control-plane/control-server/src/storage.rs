//! The storage of a member's log and state, which the caller of this crate supplies.

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use ashlar_control::raft::storage::{LogWrite, StorageContents};
use ashlar_control::raft::{Storage, StorageFailure};
use ashlar_control::state::{Changes, Row};

use crate::raft_counters::RaftCounters;

/// Type-erased storage for a member's log and state.
pub type DynStorage = Box<dyn Storage + Send>;

/// Opens the log and state databases in a directory.
pub type OpenStorage = fn(&Path) -> Result<DynStorage, StorageFailure>;

/// A storage wrapper that measures log write latency, and records when the member waits for the disk.
pub(crate) struct TimedStorage {
    pub(crate) disk: DynStorage,
    pub(crate) counters: Arc<RaftCounters>,
}

impl Storage for TimedStorage {
    fn load(&mut self) -> Result<StorageContents, StorageFailure> {
        self.counters.progress.wait_for_disk(|| self.disk.load())
    }

    fn write_log(&mut self, write: &LogWrite) -> Result<(), StorageFailure> {
        let start = Instant::now();
        self.counters.progress.wait_for_disk(|| self.disk.write_log(write))?;
        self.counters.fsyncs.record(start.elapsed());
        Ok(())
    }

    fn write_state(&mut self, changes: &Changes) -> Result<(), StorageFailure> {
        self.counters.progress.wait_for_disk(|| self.disk.write_state(changes))
    }

    fn sync_state(&mut self) -> Result<(), StorageFailure> {
        self.counters.progress.wait_for_disk(|| self.disk.sync_state())
    }

    fn replace_state(&mut self, rows: &[Row]) -> Result<(), StorageFailure> {
        self.counters.progress.wait_for_disk(|| self.disk.replace_state(rows))
    }
}
