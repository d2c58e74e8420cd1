//! The storage interface of a member: one store for the Raft log and one for the state (CONTROL C4).
//!
//! Storage is read only at startup, so a read error can prevent a start but never stops a running member.

use std::error::Error;

use crate::state::{Changes, Row};

/// Persistent log and state stores. Every write must be atomic, even across a crash.
pub trait Storage {
    /// Reads the entire log and state.
    ///
    /// # Errors
    /// Fails if either store is unreadable.
    fn load(&mut self) -> Result<StorageContents, StorageFailure>;

    /// Updates the log. The update is durable on return (CONTROL C4).
    ///
    /// # Errors
    /// After an error, durability is unknown and the member must halt.
    fn write_log(&mut self, write: &LogWrite) -> Result<(), StorageFailure>;

    /// Updates the state without syncing. A crash may lose the latest updates, which are then replayed from the log.
    ///
    /// # Errors
    /// After an error, the member must halt.
    fn write_state(&mut self, changes: &Changes) -> Result<(), StorageFailure>;

    /// Makes all state updates durable. Called before log compaction.
    ///
    /// # Errors
    /// After an error, durability is unknown and the member must halt.
    fn sync_state(&mut self) -> Result<(), StorageFailure>;

    /// Replaces the entire state. The new state is durable on return.
    ///
    /// # Errors
    /// After an error, durability is unknown and the member must halt.
    fn replace_state(&mut self, rows: &[Row]) -> Result<(), StorageFailure>;

    /// Queues a write. A running member uses no other way, so storage that performs its queue in the background, with
    /// [`write_batch`](super::write_batch), never blocks the member. By default, the write is performed at once.
    ///
    /// # Errors
    /// After an error, the member must halt.
    fn submit(&mut self, write: Write) -> Result<(), StorageFailure> {
        write.perform(self)
    }

    /// Returns how many of the submitted [`Write::Log`] are not durable yet. They are the latest ones.
    ///
    /// # Errors
    /// Fails if a submitted write has failed. The member must then halt.
    fn pending_log_writes(&mut self) -> Result<usize, StorageFailure> {
        Ok(0)
    }
}

impl<S: Storage + ?Sized> Storage for Box<S> {
    fn load(&mut self) -> Result<StorageContents, StorageFailure> {
        (**self).load()
    }

    fn write_log(&mut self, write: &LogWrite) -> Result<(), StorageFailure> {
        (**self).write_log(write)
    }

    fn write_state(&mut self, changes: &Changes) -> Result<(), StorageFailure> {
        (**self).write_state(changes)
    }

    fn sync_state(&mut self) -> Result<(), StorageFailure> {
        (**self).sync_state()
    }

    fn replace_state(&mut self, rows: &[Row]) -> Result<(), StorageFailure> {
        (**self).replace_state(rows)
    }

    fn submit(&mut self, write: Write) -> Result<(), StorageFailure> {
        (**self).submit(write)
    }

    fn pending_log_writes(&mut self) -> Result<usize, StorageFailure> {
        (**self).pending_log_writes()
    }
}

/// A queued call of one of the methods of [`Storage`].
#[derive(Debug)]
pub enum Write {
    Log(LogWrite),
    State(Changes),
    SyncState,
    ReplaceState(Vec<Row>),
}

impl Write {
    pub(super) fn perform<S: Storage + ?Sized>(&self, storage: &mut S) -> Result<(), StorageFailure> {
        match self {
            Self::Log(write) => storage.write_log(write),
            Self::State(changes) => storage.write_state(changes),
            Self::SyncState => storage.sync_state(),
            Self::ReplaceState(rows) => storage.replace_state(rows),
        }
    }
}

/// A failed storage operation. It is never retried, because durability is unknown after a failed sync.
#[derive(Debug, thiserror::Error)]
#[error("failed to {operation}: {source}")]
pub struct StorageFailure {
    /// The operation and its object, such as `write the log`.
    pub operation: String,
    pub source: Box<dyn Error + Send + Sync>,
    /// Whether a file is missing or corrupt, as opposed to, for example, a full disk (CONTROL C84).
    pub is_damage: bool,
}

/// The full contents of a member's storage.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StorageContents {
    /// The log header, if one was written.
    pub header: Option<Vec<u8>>,
    /// The log, in order.
    pub entries: Vec<LogEntry>,
    /// The state.
    pub rows: Vec<Row>,
}

/// A stored log entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogEntry {
    pub index: u64,
    /// The encoded entry.
    pub bytes: Vec<u8>,
}

/// An atomic log update. Deletions are applied before appends.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LogWrite {
    /// The new header: term, vote, commit index and compaction point.
    pub header: Vec<u8>,
    /// Compaction: delete entries before this index.
    pub drop_before: Option<u64>,
    /// Truncation: delete entries from this index on.
    pub drop_from: Option<u64>,
    /// Entries to append, in order.
    pub entries: Vec<LogEntry>,
}
