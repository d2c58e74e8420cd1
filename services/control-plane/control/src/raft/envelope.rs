//! Messages exchanged between members.

use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};
use uuid::Uuid;

use super::log::Position;
use crate::ids::{DiskId, MemberId};
use crate::state::Row;

/// Longer messages are not worth decoding to find out whether they are heartbeat responses.
const HEARTBEAT_RESPONSE_BYTES_MAX: usize = 64;

/// A message with the addressing fields that are validated before its body is processed (CONTROL C7).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Envelope {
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
    /// Requests a snapshot chunk. The Raft snapshot message carries only a manifest (CONTROL C4).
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
    /// A JSON-encoded update of the sender's node report, or a request for a full one (CONTROL C16).
    Report(Vec<u8>),
    /// The sender has granted a vote in `term`, which waits for its disk. Another election would not end sooner.
    VotePending { term: u64 },
}

/// Message priority. Each peer has one queue per priority to avoid head-of-line blocking.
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

impl Envelope {
    /// Returns whether this is a periodic message that no request waits for. The recipient may leave it queued until
    /// its next tick or request, so that an idle leader does not wake up for each member.
    pub fn is_deferrable(&self) -> bool {
        match &self.body {
            Body::Report(_) => true,
            // A response with a context confirms a linearizable read.
            Body::Raft(bytes) if bytes.len() <= HEARTBEAT_RESPONSE_BYTES_MAX => {
                let mut message = Message::default();
                message.merge_from_bytes(bytes).is_ok()
                    && message.msg_type == MessageType::MsgHeartbeatResponse as i32
                    && message.context.is_empty()
            }
            _ => false,
        }
    }
}

impl Priority {
    pub(super) fn for_message(kind: MessageType) -> Self {
        match kind {
            MessageType::MsgAppend | MessageType::MsgAppendResponse | MessageType::MsgSnapshot => Self::Bulk,
            _ => Self::Urgent,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn envelope(kind: MessageType, context: &[u8]) -> Envelope {
        let from = u64::MAX;
        let to = u64::MAX;
        let term = u64::MAX;
        let commit = u64::MAX;
        let mut message = Message { from, to, term, commit, context: context.to_vec(), ..Message::default() };
        message.set_msg_type(kind);
        let body = Body::Raft(message.write_to_bytes().expect("encode message"));
        let cluster = Uuid::nil();
        let disk = DiskId(Uuid::nil());
        Envelope { cluster, incarnation: 0, from: MemberId(from), disk, to: MemberId(to), body }
    }

    #[test]
    fn messages_that_commits_reads_and_elections_wait_for_are_not_deferred() {
        assert!(envelope(MessageType::MsgHeartbeatResponse, &[]).is_deferrable());
        assert!(!envelope(MessageType::MsgHeartbeatResponse, &[1]).is_deferrable());
        for kind in [MessageType::MsgHeartbeat, MessageType::MsgAppendResponse, MessageType::MsgRequestVote] {
            assert!(!envelope(kind, &[]).is_deferrable(), "{kind:?}");
        }
    }
}
