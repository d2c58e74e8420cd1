//! The log writes that are not durable yet, and what waits for them (CONTROL C4).
//!
//! A member never waits for its disk. It goes on sending and answering heartbeats, so a slow disk causes no election
//! and no failover. Only what promises something about the disk is held back:
//!
//! | held back | until |
//! |---|---|
//! | an acknowledgment of entries | all earlier writes are durable |
//! | any other Raft message, except the response to a heartbeat | the term and the vote are durable |
//! | applying an entry or a snapshot | it is durable |
//! | starting an election | all writes are durable |
//!
//! A disk that has stopped must not look like a slow one forever. After [`STALL_TICKS`] without progress, the member
//! gives up its leadership and ignores its peers, so that they declare its node down.

use std::collections::VecDeque;

use raft::eraftpb::{Message, MessageType};

use super::applied_state::AppliedState;
use super::digest::Digest;
use crate::state::State;

/// Ticks after which a disk counts as stopped: 10 s, which leaves time for a failover within a host's I/O timeout. It
/// also limits the writes that a member queues.
const STALL_TICKS: usize = 100;

/// A term, and the member voted for in it or 0.
pub(super) type Vote = (u64, u64);

/// A Raft snapshot that becomes the member's state once it is durable.
#[derive(Debug)]
pub(super) struct StoredSnapshot {
    pub(super) state: State,
    pub(super) applied: AppliedState,
    pub(super) digest: Digest,
}

/// One submitted log write.
#[derive(Debug, Default)]
pub(super) struct UnsyncedWrite {
    pub(super) vote: Vote,
    pub(super) has_entries: bool,
    pub(super) snapshot: Option<StoredSnapshot>,
    /// The number of the last Ready that needs no later write.
    pub(super) ready: Option<u64>,
    /// The messages to send when the write is durable.
    pub(super) messages: Vec<Message>,
}

#[derive(Debug)]
pub(super) struct UnsyncedWrites {
    /// Oldest first.
    writes: VecDeque<UnsyncedWrite>,
    durable_vote: Vote,
    ticks_without_progress: usize,
}

impl UnsyncedWrites {
    pub(super) fn new(durable_vote: Vote) -> Self {
        Self { writes: VecDeque::new(), durable_vote, ticks_without_progress: 0 }
    }

    pub(super) fn push(&mut self, write: UnsyncedWrite) {
        self.writes.push_back(write);
    }

    pub(super) fn last_mut(&mut self) -> Option<&mut UnsyncedWrite> {
        self.writes.back_mut()
    }

    /// Removes the oldest write, unless it is among the last `pending` ones.
    pub(super) fn pop_durable(&mut self, pending: usize) -> Option<UnsyncedWrite> {
        if self.writes.len() <= pending {
            return None;
        }
        let write = self.writes.pop_front()?;
        self.durable_vote = write.vote;
        self.ticks_without_progress = 0;
        Some(write)
    }

    pub(super) fn tick(&mut self) {
        if !self.writes.is_empty() {
            self.ticks_without_progress += 1;
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.ticks_without_progress >= STALL_TICKS
    }

    pub(super) fn is_durable(&self, vote: Vote) -> bool {
        vote == self.durable_vote
    }

    /// Returns whether any entry or snapshot is not durable yet.
    pub(super) fn has_entries(&self) -> bool {
        self.writes.iter().any(|write| write.has_entries || write.snapshot.is_some())
    }

    /// Returns whether a member whose current vote is `vote` may send `message` only after its writes.
    pub(super) fn holds_back(&self, message: &Message, vote: Vote) -> bool {
        match message.get_msg_type() {
            MessageType::MsgAppendResponse => true,
            // It only says that the member has seen no higher term, which a crash cannot make untrue.
            MessageType::MsgHeartbeatResponse => false,
            _ => !self.is_durable(vote),
        }
    }
}
