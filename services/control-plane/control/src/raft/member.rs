//! The Raft member and the interface used by its driver.

use std::collections::BTreeMap;

use protobuf::Message as _;
use raft::eraftpb::Message;
use raft::{RawNode, StateRole};

use super::applied_state::AppliedState;
use super::digest::Digest;
use super::envelope::{Body, Envelope, Outgoing, Priority};
use super::log::{Log, Position};
use super::pending::{Completions, PendingRequests, Ticket};
use super::report_exchange::ReportExchange;
use super::settings::{COMMAND_BYTES_MAX, Identity, Settings};
use super::snapshot_transfers::{SnapshotCounts, SnapshotTransfers};
use super::storage::Storage;
use super::unsynced::{UnsyncedWrites, Vote};
use super::validation::{self, MessageError};
use crate::command::Entry;
use crate::ids::MemberId;
use crate::state::State;

/// A member's current Raft role.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Role {
    /// Follows a leader or waits for one.
    #[default]
    Follower,
    /// Campaigns in an election or pre-vote.
    Candidate,
    /// Accepts proposals and replicates the log.
    Leader,
}

/// A member's view of the current leadership.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RaftStatus {
    pub role: Role,
    /// The leader, if known.
    pub leader: Option<MemberId>,
    pub term: u64,
}

/// Failure to propose a command.
#[derive(Debug, thiserror::Error)]
pub enum ProposeError {
    /// Only the leader accepts proposals.
    #[error("this member is not the leader (current leader: {})", leader_name(*.leader))]
    NotLeader {
        /// The leader, if known.
        leader: Option<MemberId>,
    },
    /// The command exceeds the size limit.
    #[error(
        "failed to propose a change of {bytes} bytes: a Raft entry can have at most {COMMAND_BYTES_MAX}; split the \
         request into smaller ones"
    )]
    TooLarge {
        /// The encoded size.
        bytes: usize,
    },
    /// Too many entries are uncommitted, or a leadership transfer is in progress. The caller may retry.
    #[error(
        "the leader is not accepting proposals: followers are lagging or a leadership transfer is in progress"
    )]
    Busy,
    /// Serialization failed.
    #[error("failed to encode command: {0}")]
    Encode(#[from] serde_json::Error),
}

/// Serializes an entry that is to be proposed.
///
/// # Errors
/// Fails if the entry is too large.
pub fn encode_proposal(entry: &Entry) -> Result<Vec<u8>, ProposeError> {
    let data = entry.encode()?;
    if data.len() > COMMAND_BYTES_MAX {
        return Err(ProposeError::TooLarge { bytes: data.len() });
    }
    Ok(data)
}

pub(super) fn leader_name(leader: Option<MemberId>) -> String {
    leader.map_or_else(|| "unknown".to_owned(), |leader| format!("member {leader}"))
}

/// The size of the retained Raft log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LogSize {
    /// Number of entries.
    pub entries: u64,
    /// Approximate size in bytes.
    pub bytes: u64,
}

/// A Raft member together with its storage and state machine. The [module documentation](super) explains how to drive
/// it.
pub struct Member<S: Storage> {
    pub(super) identity: Identity,
    pub(super) settings: Settings,
    pub(super) node: RawNode<Log>,
    /// Number of times this member has started.
    pub(super) starts: u64,
    pub(super) storage: S,
    pub(super) unsynced: UnsyncedWrites,
    pub(super) state: State,
    pub(super) applied: AppliedState,
    pub(super) pending: PendingRequests,
    pub(super) snapshots: SnapshotTransfers,
    pub(super) digest: Digest,
    pub(super) exchange: ReportExchange,
    /// Ticks since the last message from each peer.
    pub(super) ticks_since_contact: BTreeMap<MemberId, usize>,
    /// The peers whose traffic has just moved to another address, with the ticks until their timeouts run again.
    pub(super) rerouting: BTreeMap<MemberId, usize>,
    /// The last leader that this member followed.
    pub(super) previous_leader: Option<MemberId>,
    pub(super) vote_transfer: Option<VoteTransfer>,
    /// Completions and messages buffered for the next output.
    pub(super) completions: Completions,
    pub(super) messages: Vec<Outgoing>,
    /// Whether a tick is waiting to be processed.
    pub(super) is_tick_due: bool,
    pub(super) reported_status: RaftStatus,
    pub(super) is_halted: bool,
}

impl<S: Storage> Member<S> {
    /// Records a tick. Ticks between two calls to [`Member::process`] are coalesced, so a stall does not count toward
    /// timeouts (CONTROL C1).
    pub fn tick(&mut self) {
        self.is_tick_due = true;
    }

    /// Handles a message from a peer.
    ///
    /// # Errors
    /// Fails if the message is misaddressed, invalid or not from a member. Such a message never reaches Raft.
    pub fn receive(&mut self, envelope: Envelope) -> Result<(), MessageError> {
        validation::check_sender(&envelope, &self.identity, &self.state)?;
        let from = envelope.from;
        let previous_ticks = match envelope.body {
            // Reports are unsolicited, so they do not show that the sender can receive.
            Body::Report(_) => None,
            _ if self.is_disk_stalled() => return Err(MessageError::DiskStalled),
            _ => self.ticks_since_contact.insert(from, 0),
        };
        match envelope.body {
            Body::Raft(bytes) => {
                let message = validation::decode_message(&bytes, from, &self.node, &self.unsynced)?;
                self.discount_vote_request(&message, previous_ticks);
                self.receive_raft(message);
                Ok(())
            }
            Body::ChunkRequest { position, chunk } => self.send_chunk(from, position, chunk),
            Body::Chunk { position, chunk, rows } => self.receive_chunk(position, chunk, rows),
            Body::Report(bytes) => self.receive_report(from, &bytes),
            Body::Digest { position, checksum } => {
                self.compare_digest(from, position, checksum);
                Ok(())
            }
            Body::VotePending { term } => {
                if term == self.node.raft.term && self.raft_leader().is_none() {
                    self.node.raft.election_elapsed = 0;
                }
                Ok(())
            }
        }
    }

    /// Returns whether the member has withdrawn because its disk has stopped. Nobody could replace a sole voter.
    pub(super) fn is_disk_stalled(&self) -> bool {
        self.unsynced.is_stalled() && !self.applied.is_sole_voter(self.identity.id)
    }

    pub(super) fn vote(&self) -> Vote {
        (self.node.raft.term, self.node.raft.vote)
    }

    /// Proposes a command. Callers that may retry must set the entry's request key (CONTROL C9).
    ///
    /// # Errors
    /// Fails if this member is not the leader or is overloaded, or the command is too large.
    pub fn propose(&mut self, entry: &Entry) -> Result<Ticket, ProposeError> {
        self.check_leader().map_err(|leader| ProposeError::NotLeader { leader })?;
        let data = encode_proposal(entry)?;
        self.node.propose(Vec::new(), data).map_err(|_| ProposeError::Busy)?;
        Ok(self.track_last_proposal())
    }

    /// Starts a linearizable read (ReadIndex). Works on any member.
    pub fn read(&mut self) -> Ticket {
        self.pending.add_read()
    }

    /// Returns the locally applied state. Once a read completes, the state is current enough for that read.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Returns the last log index. It decreases only when uncommitted entries are truncated.
    pub fn last_index(&self) -> u64 {
        self.node.raft.raft_log.last_index()
    }

    /// Returns the size of the retained log.
    pub fn log_size(&self) -> LogSize {
        let log = self.node.store();
        LogSize { entries: log.last() - log.compacted().index, bytes: log.bytes() }
    }

    /// Returns the number of snapshots sent and received.
    pub fn snapshot_counts(&self) -> SnapshotCounts {
        self.snapshots.counts
    }

    /// Returns whether this member was removed. False for a new member that has not yet applied its own addition.
    pub fn is_removed(&self) -> bool {
        let id = self.identity.id;
        id <= self.state.last_member && !self.state.members.contains_key(&id)
    }

    /// Returns the position of the last applied entry.
    pub fn applied(&self) -> Position {
        self.applied.position
    }

    /// Returns this member's role, leader and term.
    pub fn status(&self) -> RaftStatus {
        let role = match self.node.raft.state {
            StateRole::Follower => Role::Follower,
            StateRole::PreCandidate | StateRole::Candidate => Role::Candidate,
            StateRole::Leader => Role::Leader,
        };
        // Learners never campaign, so raft-rs would report a dead leader indefinitely.
        let leader =
            self.raft_leader().filter(|leader| role == Role::Leader || self.has_recent_contact(*leader));
        RaftStatus { role, leader, term: self.node.raft.term }
    }

    /// Returns the leader that raft-rs knows, even if it has fallen silent.
    pub(super) fn raft_leader(&self) -> Option<MemberId> {
        let id = self.node.raft.leader_id;
        (id != raft::INVALID_ID).then_some(MemberId(id))
    }

    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// Reports that a message to `member` was dropped. Raft probes that peer until it responds.
    pub fn report_unreachable(&mut self, member: MemberId) {
        self.node.report_unreachable(member.0);
    }

    /// Checks that this member is the leader. The error holds the current leader, if known.
    pub(super) fn check_leader(&self) -> Result<(), Option<MemberId>> {
        let RaftStatus { role, leader, .. } = self.status();
        if role == Role::Leader { Ok(()) } else { Err(leader) }
    }

    /// Issues a ticket for the entry that was just proposed.
    pub(super) fn track_last_proposal(&mut self) -> Ticket {
        let raft = &self.node.raft;
        let position = Position { index: raft.raft_log.last_index(), term: raft.term };
        self.pending.add_proposal(position)
    }

    /// Passes a validated message to raft-rs.
    pub(super) fn step(&mut self, message: Message) {
        // raft-rs rejects responses from removed members, which is harmless.
        let _ = self.node.step(message);
        self.pin_timeout();
    }

    /// Replaces the election timeout, which raft-rs draws from a global RNG, with a deterministic one (CONTROL C8).
    pub(super) fn pin_timeout(&mut self) {
        let timeout = self.settings.election_timeout(self.identity.id, self.node.raft.term);
        self.node.raft.set_randomized_election_timeout(timeout);
    }

    pub(super) fn send(&mut self, to: MemberId, priority: Priority, body: Body) {
        let Identity { cluster, incarnation, id: from, disk } = self.identity;
        let envelope = Envelope { cluster, incarnation, from, disk, to, body };
        self.messages.push(Outgoing { priority, envelope });
    }

    pub(super) fn send_raft(&mut self, messages: Vec<Message>) -> Result<(), raft::Error> {
        for message in messages {
            if self.is_redundant_heartbeat(&message) {
                continue;
            }
            let priority = Priority::for_message(message.get_msg_type());
            self.send(MemberId(message.to), priority, Body::Raft(message.write_to_bytes()?));
        }
        Ok(())
    }
}

/// A transfer of the only vote that this member has started as leader.
#[derive(Debug, Clone, Copy)]
pub(super) struct VoteTransfer {
    pub(super) to: MemberId,
    pub(super) ticks: usize,
}
