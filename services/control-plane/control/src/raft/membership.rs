//! Online Raft membership changes, one at a time (CONTROL C7).

use std::collections::{BTreeMap, BTreeSet};

use protobuf::Message as _;
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2, Entry};

use super::error::FatalError;
use super::member::{Member, leader_name};
use super::pending::{Completion, Ticket};
use super::storage::Storage;
use crate::cluster::ControlMember;
use crate::ids::MemberId;

/// A Raft membership change. New members join as learners and are promoted once they have caught up. Several members
/// can be promoted atomically through joint consensus.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberChange {
    /// Adds learners.
    Add(Vec<ControlMember>),
    /// Promotes learners to voters.
    Promote(BTreeSet<MemberId>),
    /// Makes a voter a learner.
    Demote(MemberId),
    /// Promotes and demotes members in one step, so that exactly these are the voters.
    SetVoters(BTreeSet<MemberId>),
    /// Removes members permanently.
    Remove(BTreeSet<MemberId>),
}

/// Failure to propose a membership change.
#[derive(Debug, thiserror::Error)]
pub enum MemberChangeError {
    /// Only the leader accepts proposals.
    #[error("this member is not the leader (current leader: {})", leader_name(*.leader))]
    NotLeader {
        /// The leader, if known.
        leader: Option<MemberId>,
    },
    /// Only one change can be in progress.
    #[error("another membership change is in progress, or the leader is not accepting proposals")]
    Busy,
    /// The disk has already joined; the earlier response may have been lost.
    #[error("disk already belongs to member {0}")]
    AlreadyExists(MemberId),
    /// There is no such member.
    #[error("member {0} not found")]
    NotFound(MemberId),
    /// The learner is lagging. Promoting it could leave the quorum unable to commit.
    #[error("member {member} is {entries} entries behind or unreachable; wait until it has caught up")]
    Lagging {
        member: MemberId,
        /// The lag in log entries.
        entries: u64,
    },
    /// The leader cannot remove itself.
    #[error("member {0} is the leader; transfer leadership before removing it")]
    IsLeader(MemberId),
    /// The remaining voters would have no reachable majority.
    #[error(
        "removal would lose quorum: only {reachable} of the {voters} remaining voters are reachable; \
         restart or remove the unreachable nodes first"
    )]
    WouldLoseQuorum {
        /// Number of remaining voters.
        voters: usize,
        /// Number of remaining voters that are reachable.
        reachable: usize,
    },
    /// Serialization failed.
    #[error("failed to encode membership change: {0}")]
    Encode(#[from] serde_json::Error),
}

/// Maximum lag for promotion. Nonzero because new entries are proposed continuously.
const PROMOTION_LAG_MAX: u64 = 100;

impl<S: Storage> Member<S> {
    /// Proposes a membership change. The completion carries the IDs of added members, which must start on blank
    /// storage.
    ///
    /// # Errors
    /// Fails if this member is not the leader, another change is in progress or the change is unsafe.
    pub fn change_members(&mut self, change: &MemberChange) -> Result<Ticket, MemberChangeError> {
        self.check_leader().map_err(|leader| MemberChangeError::NotLeader { leader })?;
        if self.is_joint() || self.node.raft.has_pending_conf() {
            return Err(MemberChangeError::Busy);
        }
        let mut joining = BTreeMap::new();
        let mut demoted = BTreeSet::new();
        let (kind, ids) = match change {
            MemberChange::Add(members) => {
                for (member, id) in members.iter().zip(self.state.last_member.0 + 1..) {
                    self.check_new(member)?;
                    joining.insert(MemberId(id), member);
                }
                (ConfChangeType::AddLearnerNode, joining.keys().copied().collect())
            }
            MemberChange::Promote(ids) => {
                ids.iter().try_for_each(|id| self.check_caught_up(*id))?;
                (ConfChangeType::AddNode, ids.clone())
            }
            MemberChange::Demote(id) => {
                let ids = BTreeSet::from([*id]);
                self.check_removable(*id)?;
                self.check_quorum(&(&self.voters() - &ids))?;
                (ConfChangeType::AddLearnerNode, ids)
            }
            MemberChange::SetVoters(ids) => {
                let promoted = ids - &self.voters();
                demoted = &self.voters() - ids;
                promoted.iter().try_for_each(|id| self.check_caught_up(*id))?;
                demoted.iter().try_for_each(|id| self.check_removable(*id))?;
                self.check_quorum(ids)?;
                (ConfChangeType::AddNode, promoted)
            }
            MemberChange::Remove(ids) => {
                ids.iter().try_for_each(|id| self.check_removable(*id))?;
                self.check_quorum(&(&self.voters() - ids))?;
                (ConfChangeType::RemoveNode, ids.clone())
            }
        };
        let demotions = demoted.into_iter().map(|id| single_change(ConfChangeType::AddLearnerNode, id));
        let change = ConfChangeV2 {
            changes: ids.into_iter().map(|id| single_change(kind, id)).chain(demotions).collect(),
            context: if joining.is_empty() { Vec::new() } else { serde_json::to_vec(&joining)? },
            ..ConfChangeV2::default()
        };
        // Raft would interpret an empty change as leaving a joint configuration.
        if change.changes.is_empty() {
            return Err(MemberChangeError::NotFound(MemberId::default()));
        }
        self.node.propose_conf_change(Vec::new(), change).map_err(|_| MemberChangeError::Busy)?;
        Ok(self.track_last_proposal())
    }

    /// Returns the current voters.
    pub fn voters(&self) -> BTreeSet<MemberId> {
        self.applied.conf().voters.into_iter().map(MemberId).collect()
    }

    fn check_new(&self, new: &ControlMember) -> Result<(), MemberChangeError> {
        let known = self.state.members.iter().find(|(_, member)| member.disk == new.disk);
        match known {
            Some((id, _)) => Err(MemberChangeError::AlreadyExists(*id)),
            None => Ok(()),
        }
    }

    fn check_caught_up(&self, member: MemberId) -> Result<(), MemberChangeError> {
        let raft = &self.node.raft;
        let progress = raft.prs().get(member.0).ok_or(MemberChangeError::NotFound(member))?;
        let entries = raft.raft_log.last_index().saturating_sub(progress.matched);
        // A member waiting for a snapshot may be only a few entries behind and still have no state.
        let is_replicating =
            progress.matched >= self.node.store().compacted().index && progress.recent_active;
        if entries > PROMOTION_LAG_MAX || !is_replicating {
            return Err(MemberChangeError::Lagging { member, entries });
        }
        Ok(())
    }

    fn check_removable(&self, member: MemberId) -> Result<(), MemberChangeError> {
        if member == self.identity.id {
            return Err(MemberChangeError::IsLeader(member));
        }
        if !self.state.members.contains_key(&member) {
            return Err(MemberChangeError::NotFound(member));
        }
        Ok(())
    }

    /// Checks that a majority of the voters that would remain is reachable.
    fn check_quorum(&self, remaining: &BTreeSet<MemberId>) -> Result<(), MemberChangeError> {
        let followers = self.followers();
        let reachable = remaining
            .iter()
            .filter(|id| {
                **id == self.identity.id || followers.get(id).is_some_and(|follower| follower.is_reachable)
            })
            .count();
        if reachable * 2 <= remaining.len() {
            return Err(MemberChangeError::WouldLoseQuorum { voters: remaining.len(), reachable });
        }
        Ok(())
    }

    fn is_joint(&self) -> bool {
        !self.applied.conf().voters_outgoing.is_empty()
    }

    /// Leaves a joint configuration. raft-rs does this automatically, except after an ill-timed leader change.
    pub(super) fn leave_joint(&mut self) {
        if self.check_leader().is_ok() && self.is_joint() && !self.node.raft.has_pending_conf() {
            // A rejected proposal is retried on the next tick.
            let _ = self.node.propose_conf_change(Vec::new(), ConfChangeV2::default());
        }
    }

    /// Applies a membership change. The result depends only on the log, so it is the same on every member.
    pub(super) fn apply_conf_change(&mut self, entry: &Entry) -> Result<Completion, FatalError> {
        let mut change = ConfChangeV2::default();
        change.merge_from_bytes(&entry.data).map_err(raft::Error::from)?;
        let joining: BTreeMap<MemberId, ControlMember> = if change.context.is_empty() {
            BTreeMap::new()
        } else {
            serde_json::from_slice(&change.context)?
        };
        // Member IDs are never reused.
        if joining.keys().next().is_some_and(|first| *first <= self.state.last_member) {
            return Ok(Completion::Dropped);
        }
        let Ok(conf) = self.node.apply_conf_change(&change) else { return Ok(Completion::Dropped) };
        let lists = [&conf.voters, &conf.learners, &conf.voters_outgoing, &conf.learners_next];
        let present: BTreeSet<MemberId> = lists.into_iter().flatten().copied().map(MemberId).collect();
        let is_voter = conf.voters.iter().chain(&conf.voters_outgoing).any(|id| *id == self.identity.id.0);
        self.applied.set_conf(conf);
        // A previous leader proposed this member's removal or demotion. Step down: raft-rs would keep leading and
        // expect to find itself in the configuration.
        if !is_voter && self.check_leader().is_ok() {
            self.node.raft.become_follower(self.node.raft.term, raft::INVALID_ID);
            self.pin_timeout();
        }
        let ids = joining.keys().copied().collect();
        for (id, member) in joining {
            self.state.last_member = id;
            self.state.members.insert(id, member);
        }
        // Outgoing voters of a joint configuration remain members, so their messages are still accepted.
        let before = self.state.members.len();
        self.state.members.retain(|id, _| present.contains(id));
        if self.state.members.len() < before {
            // The removed node could have created a token with which to join again (CONTROL C28).
            self.state.tokens.retain(|_, token| token.disk.is_some());
        }
        self.state.revision.advance();
        Ok(Completion::MembersChanged(ids))
    }
}

fn single_change(kind: ConfChangeType, id: MemberId) -> ConfChangeSingle {
    ConfChangeSingle { change_type: kind as i32, node_id: id.0 }
}
