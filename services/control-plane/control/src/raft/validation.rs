//! Validates incoming messages before they reach raft-rs, which panics on inconsistent input (CONTROL C7).

use protobuf::Message as _;
use raft::eraftpb::{ConfChangeType, ConfChangeV2, ConfState, Entry, EntryType, Message, MessageType};
use raft::{RawNode, StateRole};

use super::envelope::Envelope;
use super::log::Log;
use super::settings::Identity;
use super::unsynced::UnsyncedWrites;
use crate::ids::MemberId;
use crate::state::State;

/// The reason a message from a peer was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MessageError {
    /// The cluster ID or incarnation does not match.
    #[error("message is from a different cluster or cluster incarnation")]
    WrongCluster,
    /// The message is addressed to another member.
    #[error("message is addressed to member {0}")]
    WrongRecipient(MemberId),
    /// The sender was removed.
    #[error("member {0} was removed")]
    SenderRemoved(MemberId),
    /// The sender lost its storage, including its votes and log, and must rejoin as a new member.
    #[error("disk ID of member {0} differs from the one it joined with")]
    DiskMismatch(MemberId),
    /// This member has lost log entries that it acknowledged to the leader.
    #[error(
        "this member has lost log entries: the last index is {last}, but it acknowledged index {acknowledged}"
    )]
    LogRegressed {
        /// The last index in the local log.
        last: u64,
        /// The committed index that this member had acknowledged.
        acknowledged: u64,
    },
    /// This member ignores its peers until its disk responds again.
    #[error("this member's disk has stalled")]
    DiskStalled,
    /// A chunk was requested from a snapshot that has been discarded.
    #[error("requested snapshot is no longer available")]
    SnapshotUnavailable,
    /// A snapshot chunk arrived that was not requested.
    #[error("unexpected snapshot chunk")]
    UnexpectedChunk,
    /// The message is malformed or inconsistent.
    #[error("invalid Raft message: {0}")]
    Invalid(&'static str),
}

/// Upper bound for terms and indexes, so that arithmetic on them cannot overflow.
const NUMBER_MAX: u64 = 1 << 56;

/// Maximum size of a ReadIndex context.
const CONTEXT_BYTES_MAX: usize = 64;

/// Checks that the envelope comes from a member of this cluster and is addressed to this member.
pub(super) fn check_sender(envelope: &Envelope, local: &Identity, state: &State) -> Result<(), MessageError> {
    if envelope.cluster != local.cluster || envelope.incarnation != local.incarnation {
        return Err(MessageError::WrongCluster);
    }
    if envelope.to != local.id {
        return Err(MessageError::WrongRecipient(envelope.to));
    }
    let from = envelope.from;
    if from == local.id || from.0 == 0 {
        return invalid("invalid sender ID");
    }
    match state.members.get(&from) {
        Some(member) if member.disk != envelope.disk => Err(MessageError::DiskMismatch(from)),
        Some(_) => Ok(()),
        None if from <= state.last_member => Err(MessageError::SenderRemoved(from)),
        // The sender joined in an entry that has not been applied locally yet.
        None => Ok(()),
    }
}

fn invalid<T>(reason: &'static str) -> Result<T, MessageError> {
    Err(MessageError::Invalid(reason))
}

/// Decodes a Raft message and checks that it is safe to step in the node's current state.
pub(super) fn decode_message(
    bytes: &[u8],
    from: MemberId,
    node: &RawNode<Log>,
    unsynced: &UnsyncedWrites,
) -> Result<Message, MessageError> {
    let mut message = Message::default();
    message.merge_from_bytes(bytes).map_err(|_| MessageError::Invalid("malformed protobuf"))?;
    let Some(kind) = MessageType::from_i32(message.msg_type) else { return invalid("unknown message type") };
    let raft = &node.raft;
    if message.from != from.0 || message.to != raft.id {
        return invalid("sender or recipient does not match the envelope");
    }
    let Message { term, index, log_term, commit, reject_hint, .. } = message;
    if [term, index, log_term, commit, reject_hint].iter().any(|number| *number > NUMBER_MAX) {
        return invalid("term or index out of range");
    }
    // Ashlar uses neither feature.
    if message.priority != 0 || message.request_snapshot != 0 {
        return invalid("priority and request_snapshot are not supported");
    }
    // raft-rs treats a message with term 0 as local.
    if (term == 0) != (kind == MessageType::MsgReadIndex) {
        return invalid("term is not valid for the message type");
    }
    let last = raft.raft_log.last_index();
    let has_unstable = !raft.raft_log.unstable_entries().is_empty() || node.snap().is_some();
    match kind {
        MessageType::MsgAppend => check_entries(&message)?,
        MessageType::MsgHeartbeat if term >= raft.term && commit > last => {
            return Err(MessageError::LogRegressed { last, acknowledged: commit });
        }
        MessageType::MsgAppendResponse if term == raft.term && !message.reject && index > last => {
            return invalid("acknowledged index is beyond the leader's log");
        }
        MessageType::MsgSnapshot => check_snapshot(&message)?,
        MessageType::MsgReadIndex => {
            // A follower would forward the request under the sender's ID.
            if raft.state != StateRole::Leader || !has_context(&message) {
                return invalid("ReadIndex request has no context or was not sent to the leader");
            }
        }
        MessageType::MsgReadIndexResp if !has_context(&message) => {
            return invalid("ReadIndex response has no context");
        }
        // raft-rs assumes that a candidate has persisted its log.
        MessageType::MsgTimeoutNow if has_unstable || unsynced.has_entries() => {
            return invalid("leadership transfer while log entries are not yet persisted");
        }
        MessageType::MsgRequestVote
        | MessageType::MsgRequestPreVote
        | MessageType::MsgRequestVoteResponse
        | MessageType::MsgRequestPreVoteResponse
        | MessageType::MsgHeartbeat
        | MessageType::MsgHeartbeatResponse
        | MessageType::MsgAppendResponse
        | MessageType::MsgReadIndexResp
        | MessageType::MsgTimeoutNow => {}
        // Local message types, and proposals, which are forwarded over gRPC with their request ID (CONTROL C9).
        MessageType::MsgHup
        | MessageType::MsgBeat
        | MessageType::MsgPropose
        | MessageType::MsgUnreachable
        | MessageType::MsgSnapStatus
        | MessageType::MsgCheckQuorum
        | MessageType::MsgTransferLeader => return invalid("message type is not allowed between members"),
    }
    Ok(message)
}

fn has_context(message: &Message) -> bool {
    matches!(&message.entries[..], [entry] if (1..=CONTEXT_BYTES_MAX).contains(&entry.data.len()))
}

/// Checks that appended entries have consecutive indexes and nondecreasing terms.
fn check_entries(message: &Message) -> Result<(), MessageError> {
    // raft-rs uses term 0 for entries that do not exist.
    if (message.log_term == 0) != (message.index == 0) {
        return invalid("inconsistent previous log index and term");
    }
    let mut previous_term = message.log_term;
    for (entry, index) in message.entries.iter().zip(message.index + 1..) {
        if entry.index != index || entry.term < previous_term.max(1) || entry.term > message.term {
            return invalid("entries are out of sequence");
        }
        previous_term = entry.term;
        if !is_known(entry) {
            return invalid("unknown entry type");
        }
    }
    Ok(())
}

fn is_known(entry: &Entry) -> bool {
    match EntryType::from_i32(entry.entry_type) {
        Some(EntryType::EntryNormal) => true,
        Some(EntryType::EntryConfChangeV2) => {
            let mut change = ConfChangeV2::default();
            change.merge_from_bytes(&entry.data).is_ok()
                && (0..=2).contains(&change.transition)
                && change.changes.iter().all(|single| ConfChangeType::from_i32(single.change_type).is_some())
        }
        // Ashlar uses only `ConfChangeV2`.
        Some(EntryType::EntryConfChange) | None => false,
    }
}

fn check_snapshot(message: &Message) -> Result<(), MessageError> {
    let metadata = message.get_snapshot().get_metadata();
    let valid_indexes = 1..=NUMBER_MAX;
    if !valid_indexes.contains(&metadata.index) || !(1..=message.term).contains(&metadata.term) {
        return invalid("snapshot index or term out of range");
    }
    if !is_valid_conf(metadata.get_conf_state()) {
        return invalid("invalid configuration in snapshot");
    }
    Ok(())
}

/// Returns whether the configuration satisfies the invariants that raft-rs asserts.
fn is_valid_conf(conf: &ConfState) -> bool {
    let ConfState { voters, learners, voters_outgoing, learners_next, auto_leave } = conf;
    let votes = |id: &u64| voters.contains(id) || voters_outgoing.contains(id);
    let is_joint = !voters_outgoing.is_empty();
    [voters, learners, voters_outgoing, learners_next].into_iter().all(|ids| are_distinct_ids(ids))
        && !voters.is_empty()
        && !learners.iter().any(votes)
        && learners_next.iter().all(|id| voters_outgoing.contains(id) && !voters.contains(id))
        && (is_joint || !auto_leave)
}

/// Zero is not an ID: raft-rs uses it for "none".
fn are_distinct_ids(ids: &[u64]) -> bool {
    let mut sorted = ids.to_vec();
    sorted.sort_unstable();
    sorted.first() != Some(&0) && sorted.windows(2).all(|pair| pair[0] != pair[1])
}
