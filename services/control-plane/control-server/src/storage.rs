//! The storage of a member's log and state, which the caller of this crate supplies, and the thread that writes to it.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::thread::{self, JoinHandle, Thread};
use std::time::Instant;

use ashlar_control::raft::storage::{LogWrite, StorageContents, Write};
use ashlar_control::raft::{Storage, StorageFailure, write_batch};
use ashlar_control::state::{Changes, Row};
use parking_lot::Mutex;

use crate::raft_counters::RaftCounters;

/// Type-erased storage for a member's log and state.
pub type DynStorage = Box<dyn Storage + Send>;

/// Opens the log and state databases in a directory.
pub type OpenStorage = fn(&Path) -> Result<DynStorage, StorageFailure>;

/// Performs submitted writes on a thread of its own, so that the Raft thread never waits for the disk (CONTROL C4).
pub(crate) struct BackgroundStorage {
    shared: Arc<Shared>,
    /// The member limits its length: it accepts no entries while its disk is stalled. `None` while closing.
    queue: Option<mpsc::Sender<Write>>,
    writer: Option<JoinHandle<()>>,
}

struct Shared {
    disk: Mutex<DynStorage>,
    pending_log_writes: AtomicUsize,
    /// The error that has stopped the writer.
    failure: Mutex<Option<StorageFailure>>,
    /// The thread that submits writes. It is unparked when some have completed.
    submitter: OnceLock<Thread>,
}

impl BackgroundStorage {
    /// Starts the writer thread, which inherits the caller's priority.
    pub(crate) fn start(disk: DynStorage, counters: Arc<RaftCounters>) -> io::Result<Self> {
        let shared = Arc::new(Shared {
            disk: Mutex::new(disk),
            pending_log_writes: AtomicUsize::new(0),
            failure: Mutex::default(),
            submitter: OnceLock::new(),
        });
        let (queue, writes) = mpsc::channel();
        let for_writer = Arc::clone(&shared);
        let builder = thread::Builder::new().name("control-disk".to_owned());
        let writer = builder.spawn(move || {
            if let Err(failure) = for_writer.write_all(&writes, &counters) {
                *for_writer.failure.lock() = Some(failure);
                for_writer.wake_submitter();
            }
        })?;
        Ok(Self { shared, queue: Some(queue), writer: Some(writer) })
    }
}

impl Shared {
    /// Performs writes until the queue is closed. Those that arrive during a sync share the next one.
    fn write_all(
        &self,
        writes: &mpsc::Receiver<Write>,
        counters: &RaftCounters,
    ) -> Result<(), StorageFailure> {
        while let Ok(first) = writes.recv() {
            let batch = Vec::from_iter(std::iter::once(first).chain(writes.try_iter()));
            let log_writes = batch.iter().filter(|write| matches!(write, Write::Log(_))).count();
            let start = Instant::now();
            write_batch(&mut *self.disk.lock(), batch)?;
            if log_writes > 0 {
                counters.fsyncs.record(start.elapsed());
                self.pending_log_writes.fetch_sub(log_writes, Ordering::AcqRel);
                self.wake_submitter();
            }
        }
        Ok(())
    }

    fn wake_submitter(&self) {
        if let Some(submitter) = self.submitter.get() {
            submitter.unpark();
        }
    }
}

impl Drop for BackgroundStorage {
    /// Completes the queued writes, and closes the databases.
    fn drop(&mut self) {
        self.queue = None;
        if let Some(writer) = self.writer.take() {
            // A panic has already been reported.
            let _ = writer.join();
        }
    }
}

impl Storage for BackgroundStorage {
    fn load(&mut self) -> Result<StorageContents, StorageFailure> {
        self.shared.disk.lock().load()
    }

    fn write_log(&mut self, write: &LogWrite) -> Result<(), StorageFailure> {
        self.shared.disk.lock().write_log(write)
    }

    fn write_state(&mut self, changes: &Changes) -> Result<(), StorageFailure> {
        self.shared.disk.lock().write_state(changes)
    }

    fn sync_state(&mut self) -> Result<(), StorageFailure> {
        self.shared.disk.lock().sync_state()
    }

    fn replace_state(&mut self, rows: &[Row]) -> Result<(), StorageFailure> {
        self.shared.disk.lock().replace_state(rows)
    }

    fn submit(&mut self, write: Write) -> Result<(), StorageFailure> {
        self.shared.submitter.get_or_init(thread::current);
        if matches!(write, Write::Log(_)) {
            self.shared.pending_log_writes.fetch_add(1, Ordering::AcqRel);
        }
        if let Some(queue) = &self.queue {
            // If the writer has failed, the write stays pending, and the next poll returns the error.
            let _ = queue.send(write);
        }
        Ok(())
    }

    fn pending_log_writes(&mut self) -> Result<usize, StorageFailure> {
        match self.shared.failure.lock().take() {
            Some(failure) => Err(failure),
            None => Ok(self.shared.pending_log_writes.load(Ordering::Acquire)),
        }
    }
}
