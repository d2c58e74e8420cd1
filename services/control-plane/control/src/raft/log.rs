//! The in-memory Raft log since the last compaction. Reads never touch the disk, so they cannot fail with I/O errors.

use std::cell::Cell;
use std::collections::VecDeque;

use protobuf::Message as _;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, StorageError};
use serde::{Deserialize, Serialize};

use super::settings::Identity;
use super::storage::LogEntry;

/// A position in the Raft log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Position {
    /// The entry index.
    pub index: u64,
    /// The term in which the entry was proposed.
    pub term: u64,
}

/// Metadata persisted with the log, including the Raft hard state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct LogHeader {
    /// The member that owns the log.
    pub(super) identity: Identity,
    /// Start counter. Keeps ReadIndex contexts unique across restarts.
    pub(super) starts: u64,
    pub(super) term: u64,
    /// The member voted for in this term, or 0.
    pub(super) vote: u64,
    /// The commit index.
    pub(super) commit: u64,
    /// Position of the last compacted entry.
    pub(super) compacted: Position,
}

impl LogHeader {
    pub(super) fn hard_state(&self) -> HardState {
        HardState { term: self.term, vote: self.vote, commit: self.commit }
    }
}

/// The in-memory implementation of the raft-rs storage trait.
#[derive(Debug, Default)]
pub(super) struct Log {
    /// Position of the last compacted entry.
    compacted: Position,
    entries: VecDeque<Entry>,
    bytes: u64,
    /// The hard state and configuration loaded at startup.
    initial: RaftState,
    /// The snapshot offered to members that need compacted entries.
    pub(super) snapshot: Option<Snapshot>,
    /// Set when Raft requested a snapshot and no suitable one existed.
    snapshot_requested: Cell<bool>,
}

/// Returns the approximate size of an entry in bytes.
fn size(entry: &Entry) -> u64 {
    // Allow 24 bytes for the index, term and length fields.
    (entry.data.len() + entry.context.len() + 24) as u64
}

impl Log {
    pub(super) fn new(compacted: Position, entries: Vec<Entry>, conf: ConfState) -> Self {
        let initial = RaftState::new(HardState::default(), conf);
        let mut log = Self { compacted, initial, ..Self::default() };
        log.append(entries);
        log
    }

    /// Sets the initial hard state.
    pub(super) fn set_hard_state(&mut self, hard_state: HardState) {
        self.initial.hard_state = hard_state;
    }

    pub(super) fn compacted(&self) -> Position {
        self.compacted
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn last(&self) -> u64 {
        self.compacted.index + self.entries.len() as u64
    }

    /// Returns the entries after `index`.
    pub(super) fn after(&self, index: u64) -> impl Iterator<Item = &Entry> {
        self.entries.iter().skip_while(move |entry| entry.index <= index)
    }

    /// Returns the term of a retained entry or of the last compacted one.
    pub(super) fn term_of(&self, index: u64) -> Option<u64> {
        if index == self.compacted.index {
            return Some(self.compacted.term);
        }
        let offset = usize::try_from(index.checked_sub(self.compacted.index + 1)?).ok()?;
        self.entries.get(offset).map(|entry| entry.term)
    }

    /// Appends entries, first truncating any existing entries that they overlap.
    pub(super) fn append(&mut self, entries: Vec<Entry>) {
        let Some(first) = entries.first() else { return };
        let kept =
            usize::try_from(first.index.saturating_sub(self.compacted.index + 1)).unwrap_or(usize::MAX);
        while self.entries.len() > kept {
            self.bytes -= self.entries.pop_back().as_ref().map_or(0, size);
        }
        self.bytes += entries.iter().map(size).sum::<u64>();
        self.entries.extend(entries);
    }

    /// Returns the position to compact to so that at most `bytes` remain, but not beyond index `last`.
    pub(super) fn compaction_point(&self, bytes: u64, last: u64) -> Position {
        let mut cut = self.compacted;
        let mut remaining = self.bytes;
        for entry in self.entries.iter().take_while(|entry| entry.index <= last) {
            if remaining <= bytes {
                break;
            }
            remaining -= size(entry);
            cut = Position { index: entry.index, term: entry.term };
        }
        cut
    }

    /// Drops entries up to and including `to`.
    pub(super) fn compact(&mut self, to: Position) {
        while self.compacted.index < to.index
            && let Some(entry) = self.entries.pop_front()
        {
            self.bytes -= size(&entry);
            self.compacted = Position { index: entry.index, term: entry.term };
        }
    }

    /// Drops all entries after a snapshot was installed.
    pub(super) fn reset(&mut self, compacted: Position) {
        self.compacted = compacted;
        self.bytes = 0;
        self.entries.clear();
    }

    /// Returns whether Raft requested a snapshot since the last call.
    pub(super) fn take_snapshot_request(&self) -> bool {
        self.snapshot_requested.take()
    }
}

impl raft::Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(self.initial.clone())
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.compacted.index {
            return Err(StorageError::Compacted.into());
        }
        if high > self.last() + 1 {
            return Err(StorageError::Unavailable.into());
        }
        let max = max_size.into().unwrap_or(u64::MAX);
        let mut total_bytes = 0_u64;
        let from = usize::try_from(low - self.compacted.index - 1).unwrap_or(usize::MAX);
        let mut selected = Vec::new();
        for entry in self.entries.iter().skip(from) {
            total_bytes = total_bytes.saturating_add(size(entry));
            // The first entry is returned whatever its size.
            if entry.index >= high || (total_bytes > max && !selected.is_empty()) {
                break;
            }
            selected.push(entry.clone());
        }
        Ok(selected)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        let missing =
            if index < self.compacted.index { StorageError::Compacted } else { StorageError::Unavailable };
        self.term_of(index).ok_or_else(|| missing.into())
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.compacted.index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        // A snapshot older than the start of the log would have to be followed by another one.
        let from = request_index.max(self.compacted.index);
        let snapshot = self.snapshot.as_ref().filter(|snapshot| {
            let metadata = snapshot.get_metadata();
            // A member ignores snapshots taken before it joined.
            metadata.index >= from && contains_member(metadata.get_conf_state(), to)
        });
        self.snapshot_requested.set(snapshot.is_none());
        snapshot.cloned().ok_or_else(|| StorageError::SnapshotTemporarilyUnavailable.into())
    }
}

fn contains_member(conf: &ConfState, member: u64) -> bool {
    [&conf.voters, &conf.learners, &conf.voters_outgoing].iter().any(|ids| ids.contains(&member))
}

/// Serializes entries for storage.
pub(super) fn encode(entries: &[Entry]) -> raft::Result<Vec<LogEntry>> {
    entries.iter().map(|entry| Ok(LogEntry { index: entry.index, bytes: entry.write_to_bytes()? })).collect()
}

/// Parses stored entries.
pub(super) fn decode(stored: &[LogEntry]) -> raft::Result<Vec<Entry>> {
    stored.iter().map(decode_entry).collect()
}

fn decode_entry(stored: &LogEntry) -> raft::Result<Entry> {
    let mut entry = Entry::default();
    entry.merge_from_bytes(&stored.bytes)?;
    Ok(entry)
}
