//! Leadership transfer, including the transfer of a two-node cluster's only vote (CONTROL C7).
//!
//! The vote moves from A to B in three ordinary Raft steps: A promotes B, A transfers the leadership, and B demotes A.
//! In between, the quorum needs both members. After an interruption, whichever of them leads demotes the other.

use ashlar_io::Bug;

use super::member::{Member, VoteTransfer};
use super::membership::MemberChange;
use super::storage::Storage;
use crate::gray_failure;
use crate::ids::MemberId;

/// Ticks after which a vote transfer is abandoned. It normally takes five.
const VOTE_TRANSFER_TICKS_MAX: usize = 30;

/// How unsuitable a member's node is for the leader. Lower is better, and maintenance weighs most.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LeaderRank {
    is_in_maintenance: bool,
    is_impaired: bool,
}

impl<S: Storage> Member<S> {
    /// Returns the best reachable member to take over the leadership. It is a learner only if this member is the only
    /// voter.
    pub fn transfer_candidate(&self) -> Option<MemberId> {
        let voters = self.voters();
        let may_promote = voters.len() == 1 && !self.state.has_bug(Bug::KeepOnlyVote);
        let followers = self.followers().into_iter();
        let eligible =
            followers.filter(|(id, follower)| follower.is_reachable && (may_promote || voters.contains(id)));
        eligible.map(|(id, _)| id).min_by_key(|id| self.leader_rank(*id))
    }

    /// Returns the best rank for a member without a node.
    pub(crate) fn leader_rank(&self, member: MemberId) -> LeaderRank {
        let Some((id, node)) = self.state.node_of_member(member) else { return LeaderRank::default() };
        LeaderRank {
            is_in_maintenance: node.maintenance.is_some(),
            is_impaired: gray_failure::is_impaired(&self.state, id),
        }
    }

    /// Starts a leadership transfer, unless one is in progress. This member remains the leader if it times out.
    pub fn transfer_leadership(&mut self, to: MemberId) {
        if self.vote_transfer.is_some() || self.check_leader().is_err() {
            return;
        }
        if self.voters().len() <= 2 {
            self.vote_transfer = Some(VoteTransfer { to, ticks: 0 });
        } else {
            self.node.transfer_leader(to.0);
        }
    }

    /// Returns false while a shutdown should wait for the transfer of this member's leadership or vote.
    pub fn can_stop(&self) -> bool {
        let voters = self.voters();
        match self.check_leader() {
            Ok(()) => self.transfer_candidate().is_none(),
            Err(_) => voters.len() != 2 || !voters.contains(&self.identity.id),
        }
    }

    pub(crate) fn is_transferring_vote(&self) -> bool {
        self.vote_transfer.is_some()
    }

    /// Takes the next step of a vote transfer. Call it before the failure detector's tick.
    pub(super) fn tick_vote_transfer(&mut self) {
        let Some(VoteTransfer { to, ticks }) = self.vote_transfer.take() else { return };
        if ticks == VOTE_TRANSFER_TICKS_MAX || self.check_leader().is_err() {
            return;
        }
        self.vote_transfer = Some(VoteTransfer { to, ticks: ticks + 1 });
        if self.voters().contains(&to) {
            // The new voter ignores the transfer until it has applied its promotion.
            let raft = &self.node.raft;
            if raft
                .prs()
                .get(to.0)
                .is_some_and(|progress| progress.committed_index >= raft.pending_conf_index)
            {
                self.node.transfer_leader(to.0);
            }
        } else if self.idle_ticks(to) < ticks {
            // Promoting a member that has just stopped would lose the quorum, so it must have responded since the
            // transfer began. A refused change is retried on the next tick.
            let _ = self.change_members(&MemberChange::Promote([to].into()));
        }
    }
}
