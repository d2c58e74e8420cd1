//! Promotes caught-up learners to voters. The voter count is kept odd, because an even count tolerates no more failures
//! (CONTROL C7). All other nodes remain learners.

use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;

use ashlar_control::ids::MemberId;
use ashlar_control::raft::{FollowerStatus, MemberChange};
use ashlar_proto::VOTERS_MAX;

use crate::raft_driver::{LocalMember, RaftError, RaftHandle};

/// Interval between checks for caught-up learners.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum lag for promotion. Nonzero because new entries are proposed continuously.
const LAG_ENTRIES_MAX: u64 = 100;

/// Promotes learners until the member stops.
pub(crate) async fn run(raft: Weak<RaftHandle>) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(raft) = raft.upgrade() else { return };
        let ready = match raft.read_local(promotable).await {
            Ok(ready) => ready,
            Err(RaftError::Stopped) => return,
            Err(_) => continue,
        };
        if ready.is_empty() {
            continue;
        }
        match raft.change(MemberChange::Promote(ready.clone())).await {
            Ok(_) => tracing::info!(members = ?ready, "promoted learners to voters"),
            // A learner fell behind again, or another change is in progress. Retry on the next poll.
            Err(error) => tracing::debug!(members = ?ready, %error, "failed to promote learners"),
        }
    }
}

/// Returns the learners to promote now. Empty unless this member is the leader.
fn promotable(member: &LocalMember) -> BTreeSet<MemberId> {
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
