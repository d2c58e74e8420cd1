//! Chooses the Raft voters: an odd number, on live nodes, and spread over failure domains (CONTROL C7). All other
//! members are learners.
//!
//! An even number would tolerate no more failures. Five are not always better than three either: of nodes in the zones
//! a, a, a, b and c, five voters lose their quorum with zone a, and three survive the loss of any zone.

use std::collections::BTreeSet;
use std::time::Duration;

use ashlar_io::Bug;

use super::voter_spread::VoterSpread;
use crate::ids::MemberId;
use crate::raft::{FollowerStatus, Member, MemberChange, Storage};
use crate::reconcile::Timers;
use crate::revision::StateRevision;
use crate::state::State;

/// Maximum number of voters. More would slow every commit, and three simultaneous failures are rare.
pub const VOTERS_MAX: usize = 5;

/// Maximum lag for promotion. Nonzero because new entries are proposed continuously.
const LAG_ENTRIES_MAX: u64 = 100;

/// How long a voter may be unreachable before a learner takes its place. Longer than a restart of `ashlard`.
const REPLACE_AFTER: Duration = Duration::from_secs(30);

/// Proposes changes to the voters while this member leads.
#[derive(Debug)]
pub(crate) struct VoterSelection {
    unreachable: Timers<MemberId>,
    /// The revision and candidates for which the voters were last found to be the best.
    settled: Option<(StateRevision, Candidates)>,
}

/// The members that can be chosen.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Candidates {
    leader: MemberId,
    voters: BTreeSet<MemberId>,
    /// The voters that have been unreachable for [`REPLACE_AFTER`], or are unstable.
    lost: BTreeSet<MemberId>,
    /// The learners that have caught up.
    learners: BTreeSet<MemberId>,
}

impl VoterSelection {
    pub(crate) fn new() -> Self {
        Self { unreachable: Timers::new(), settled: None }
    }

    pub(crate) fn tick<S: Storage>(&mut self, member: &mut Member<S>, elapsed: Duration) {
        let voters = member.voters();
        let followers = member.followers();
        let unreachable = followers.iter().filter(|(id, status)| !status.is_reachable && voters.contains(id));
        let mut lost = self.unreachable.update(unreachable.map(|(id, _)| *id), elapsed, REPLACE_AFTER);
        if member.is_transferring_vote() || member.state().has_bug(Bug::SkipLearnerPromotion) {
            return;
        }
        let state = member.state();
        let unstable = state.nodes.values().filter(|node| node.stability.faults.is_unstable());
        let unstable = BTreeSet::from_iter(unstable.map(|node| node.member));
        lost.extend(&unstable & &voters);
        let learners = followers.iter().filter(|(id, status)| is_caught_up(status) && !voters.contains(id));
        let learners = learners.map(|(id, _)| *id).filter(|id| !unstable.contains(id)).collect();
        let candidates = Candidates { leader: member.identity().id, voters, lost, learners };
        let revision = member.state().revision;
        if let Some((settled_revision, settled_candidates)) = &self.settled
            && *settled_revision == revision
            && *settled_candidates == candidates
        {
            return;
        }
        let Some(voters) = choose(member.state(), candidates.clone()) else {
            self.settled = Some((revision, candidates));
            return;
        };
        // A refusal means that a learner is still catching up or that another change is in progress.
        if member.change_members(&MemberChange::SetVoters(voters.clone())).is_ok() {
            tracing::info!(?voters, "changing the control plane voters");
        }
    }
}

fn is_caught_up(status: &FollowerStatus) -> bool {
    status.is_reachable && status.lag_entries < LAG_ENTRIES_MAX
}

/// Picks the leader and further `members`, up to `count`. Prefers those that are not `lost`, then those in other
/// domains, then the current voters.
fn select(
    spread: &VoterSpread<'_>,
    leader: MemberId,
    voters: &BTreeSet<MemberId>,
    members: &BTreeSet<MemberId>,
    lost: &BTreeSet<MemberId>,
    count: usize,
) -> BTreeSet<MemberId> {
    let mut chosen = BTreeSet::from([leader]);
    for _ in 1..count {
        // A live member comes first, then one in the least used domains, then one that already votes.
        let next = members
            .difference(&chosen)
            .copied()
            .min_by_key(|id| (lost.contains(id), spread.neighbors(*id, &chosen), !voters.contains(id)));
        chosen.extend(next);
    }
    chosen
}

/// Returns the number of voters up to which `leader` promotes learners: three if that spreads the quorum better over
/// the failure domains, and otherwise [`VOTERS_MAX`].
pub fn voter_limit(state: &State, leader: MemberId, voters: &BTreeSet<MemberId>) -> usize {
    limit_for(&VoterSpread::new(state), state, leader, voters)
}

fn limit_for(
    spread: &VoterSpread<'_>,
    state: &State,
    leader: MemberId,
    voters: &BTreeSet<MemberId>,
) -> usize {
    // An outage must not change the number of voters, so this considers all members.
    let all = state.members.keys().copied().collect();
    let lost = BTreeSet::new();
    let risk = |count| spread.critical_domains(&select(spread, leader, voters, &all, &lost, count)).len();
    if risk(3) < risk(VOTERS_MAX) { 3 } else { VOTERS_MAX }
}

/// Returns better voters than the current ones, if there are any.
fn choose(state: &State, candidates: Candidates) -> Option<BTreeSet<MemberId>> {
    let Candidates { leader, voters, lost, mut learners } = candidates;
    let spread = VoterSpread::new(state);
    // The domain of a member is unknown until its node has registered.
    if !spread.is_uniform() {
        learners.retain(|id| state.node_of_member(*id).is_some());
    }
    let available = &voters | &learners;
    let count_max = limit_for(&spread, state, leader, &voters);
    let count = match available.len().min(count_max) {
        // With two voters, neither could be stopped.
        2 => 1,
        4 if voters.len() < 4 => 3,
        count => count,
    };
    let chosen = select(&spread, leader, &voters, &available, &lost, count);
    let cost = |ids: &BTreeSet<MemberId>| (ids.intersection(&lost).count(), spread.concentration(ids));
    (chosen.len() != voters.len() || cost(&chosen) < cost(&voters)).then_some(chosen)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::ControlMember;
    use crate::fixture::{id, start};
    use crate::ids::{DiskId, NodeId};

    /// Returns the voters that member 1 arrives at. Member N is in the zone that character N names.
    fn settle(zones: &str, voters: &[u64], lost: &[u64]) -> Vec<u64> {
        let mut state = State::new(id(0));
        for (number, zone) in (1..).zip(zones.chars()) {
            start(&mut state, number, number);
            let member = MemberId(number as u64);
            let node = state.nodes.get_mut(&NodeId(id(number))).expect("node");
            node.member = member;
            node.topology = [("zone".to_owned(), zone.to_string())].into();
            state.members.insert(member, ControlMember::new(DiskId(id(number)), String::new()));
        }
        let voters = BTreeSet::from_iter(voters.iter().copied().map(MemberId));
        let lost = BTreeSet::from_iter(lost.iter().copied().map(MemberId));
        let step = |voters: &BTreeSet<MemberId>| {
            let learners =
                state.members.keys().copied().filter(|id| !voters.contains(id) && !lost.contains(id));
            let lost = &lost & voters;
            let learners = learners.collect();
            choose(&state, Candidates { leader: MemberId(1), voters: voters.clone(), lost, learners })
        };
        let chosen = step(&voters).unwrap_or(voters);
        assert_eq!(step(&chosen), None, "the choice is stable");
        chosen.into_iter().map(|id| id.0).collect()
    }

    #[test]
    fn number_of_voters_is_odd_unless_one_of_five_was_removed() {
        let counts = [1, 2, 3, 4, 5, 7].map(|nodes| settle(&"a".repeat(nodes), &[1], &[]).len());
        assert_eq!(counts, [1, 1, 3, 3, 5, 5]);
        assert_eq!(settle("aa", &[1, 2], &[]).len(), 1);
        assert_eq!(settle("aaaa", &[1, 2, 3, 4], &[]).len(), 4);
    }

    #[test]
    fn no_zone_keeps_the_majority() {
        assert_eq!(settle("aabc", &[1, 2, 3], &[]), [1, 3, 4]);
        assert_eq!(settle("aaabc", &[1, 2, 3, 4, 5], &[]), [1, 4, 5]);
        assert_eq!(settle("aaabbcc", &[1, 2, 3, 4, 5], &[]), [1, 2, 4, 5, 6]);
    }

    #[test]
    fn lost_voter_is_replaced_but_never_dropped() {
        assert_eq!(settle("abcc", &[1, 2, 3], &[3]), [1, 2, 4]);
        assert_eq!(settle("abcb", &[1, 2, 3], &[3]), [1, 2, 4]);
        assert_eq!(settle("abc", &[1, 2, 3], &[3]), [1, 2, 3]);
    }
}
