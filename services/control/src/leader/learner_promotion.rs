//! Promotes caught-up learners to voters. The voter count is kept odd, because an even count tolerates no more failures
//! (CONTROL C7). All other nodes remain learners.

use std::collections::BTreeSet;

use ashlar_io::Bug;

use crate::ids::MemberId;
use crate::raft::{FollowerStatus, Member, MemberChange, Storage};

/// Maximum number of voters. More would slow every commit, and three simultaneous failures are rare.
pub const VOTERS_MAX: usize = 5;

/// Maximum lag for promotion. Nonzero because new entries are proposed continuously.
const LAG_ENTRIES_MAX: u64 = 100;

/// Proposes the promotion of all learners that are ready, or else the demotion of one of two voters.
pub(super) fn tick<S: Storage>(member: &mut Member<S>) {
    if member.is_transferring_vote() {
        return;
    }
    let (ready, voters) = (promotable(member), member.voters());
    // With two voters, neither could be stopped.
    if ready.is_empty()
        && voters.len() == 2
        && let Some(other) = member.transfer_candidate()
        && member.change_members(&MemberChange::Demote(other)).is_ok()
    {
        tracing::info!(member = %other, "demoting the second of two voters to a learner");
    }
    // A refusal means that a learner is still catching up or that another change is in progress.
    if !ready.is_empty()
        && !member.state().has_bug(Bug::SkipLearnerPromotion)
        && member.change_members(&MemberChange::Promote(ready.clone())).is_ok()
    {
        tracing::info!(members = ?ready, "promoting learners to voters");
    }
}

/// Returns the learners to promote now. Empty unless this member is the leader.
fn promotable<S: Storage>(member: &Member<S>) -> BTreeSet<MemberId> {
    let voters = member.voters();
    let learners = member.followers().into_iter().filter(|(id, _)| !voters.contains(id));
    let is_ready =
        |follower: &FollowerStatus| follower.is_reachable && follower.lag_entries < LAG_ENTRIES_MAX;
    let ready = learners.filter(|(_, follower)| is_ready(follower)).map(|(id, _)| id).collect();
    keep_odd(voters.len(), ready)
}

/// Trims `ready` so that the resulting voter count is odd and at most [`VOTERS_MAX`].
fn keep_odd(voters: usize, mut ready: BTreeSet<MemberId>) -> BTreeSet<MemberId> {
    while voters + ready.len() > VOTERS_MAX && ready.pop_last().is_some() {}
    if (voters + ready.len()).is_multiple_of(2) {
        ready.pop_last();
    }
    ready
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_of_voters_stays_odd() {
        let count = |voters, learners: &[u64]| {
            keep_odd(voters, learners.iter().map(|id| MemberId(*id)).collect()).len()
        };
        assert_eq!([count(1, &[]), count(1, &[2]), count(1, &[2, 3]), count(1, &[2, 3, 4])], [0, 0, 2, 2]);
        assert_eq!([count(2, &[]), count(2, &[4]), count(2, &[4, 5]), count(3, &[4, 5])], [0, 1, 1, 2]);
        assert_eq!([count(5, &[6, 7]), count(4, &[6, 7]), count(1, &[2, 3, 4, 5, 6, 7])], [0, 1, 4]);
    }
}
