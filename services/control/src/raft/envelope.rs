//! Messages exchanged between members.

use raft::eraftpb::MessageType;
use uuid::Uuid;

use super::log::Position;
use crate::ids::{DiskId, MemberId};
use crate::state::Row;

/// A message with the addressing fields that are validated before its body is processed (CONTROL C7).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Envelope {
    /// The cluster.
    pub cluster: Uuid,
    /// The cluster incarnation.
    pub incarnation: u64,
    /// The sender.
    pub from: MemberId,
    /// The sender's disk.
    pub disk: DiskId,
    /// The recipient.
    pub to: MemberId,
    /// The payload.
    pub body: Body,
}

/// The payload of an [`Envelope`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Body {
    /// A protobuf-encoded raft-rs message.
    Raft(Vec<u8>),
    /// Requests a snapshot chunk. The Raft snapshot message carries only a manifest (CONTROL C3).
    ChunkRequest {
        /// The last log position included in the snapshot.
        position: Position,
        /// Zero-based chunk index.
        chunk: u32,
    },
    /// A snapshot chunk.
    Chunk {
        /// The last log position included in the snapshot.
        position: Position,
        /// Zero-based chunk index.
        chunk: u32,
        /// The rows in this chunk.
        rows: Vec<Row>,
    },
    /// A state checksum, used to detect divergence (CONTROL C8).
    Digest {
        /// The sender's applied position.
        position: Position,
        /// The state checksum at that position.
        checksum: u64,
    },
    /// A JSON-encoded update of the sender's node report, or a request for a full one (CONTROL C15).
    Report(Vec<u8>),
}

/// Message priority. Each peer has one queue per priority to avoid head-of-line blocking (CONTROL C6).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// Votes, heartbeats and reads: small messages whose delay can trigger an election.
    Urgent,
    /// Entries, snapshots and node reports.
    Bulk,
}

/// A message to send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outgoing {
    /// The queue to use. If it is full, drop the message and call [`super::Member::report_unreachable`].
    pub priority: Priority,
    /// The addressed message.
    pub envelope: Envelope,
}

impl Priority {
    pub(super) fn for_message(kind: MessageType) -> Self {
        match kind {
            MessageType::MsgAppend | MessageType::MsgAppendResponse | MessageType::MsgSnapshot => Self::Bulk,
            _ => Self::Urgent,
        }
    }
}
