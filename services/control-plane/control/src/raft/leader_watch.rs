//! Measures how long a member has had no leader, so that a later leader can record the outage (CONTROL C88).

use std::time::Duration;

use crate::report::LeaderGap;

/// How long a gap is still reported after it has ended. If the leader fails within that time, it may not have recorded
/// the gap, which then continues.
const REPORTED_FOR: Duration = Duration::from_secs(15);

#[derive(Debug)]
pub(super) struct LeaderWatch {
    /// The length of the latest gap.
    gap: Duration,
    /// Whether the gap began with the start of the process, so that it may really be longer.
    is_since_start: bool,
    /// The term of the current leader, and for how long it has been known.
    leader: Option<(u64, Duration)>,
}

impl Default for LeaderWatch {
    fn default() -> Self {
        Self { gap: Duration::ZERO, is_since_start: true, leader: None }
    }
}

impl LeaderWatch {
    /// `leader_term` is the term of the leader that the member knows now, if any.
    pub(super) fn advance(&mut self, elapsed: Duration, leader_term: Option<u64>) {
        if let Some((_, known_for)) = self.leader.take_if(|(term, _)| Some(*term) != leader_term) {
            if self.is_since_start {
                self.forget_gap();
            } else if !self.gap.is_zero() {
                self.gap += known_for;
            }
        }
        let Some(term) = leader_term else {
            self.gap += elapsed;
            return;
        };
        let (_, known_for) = self.leader.get_or_insert((term, Duration::ZERO));
        *known_for += elapsed;
        if *known_for >= REPORTED_FOR {
            self.forget_gap();
        }
    }

    fn forget_gap(&mut self) {
        self.gap = Duration::ZERO;
        self.is_since_start = false;
    }

    pub(super) fn gap(&self) -> LeaderGap {
        LeaderGap { seconds: self.gap.as_secs(), is_since_start: self.is_since_start }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the gap after periods of the given seconds, each with the term of its leader.
    fn gap_after(periods: &[(u64, Option<u64>)]) -> (u64, bool) {
        let mut watch = LeaderWatch::default();
        for &(seconds, leader_term) in periods {
            watch.advance(Duration::from_secs(seconds), leader_term);
        }
        (watch.gap().seconds, watch.gap().is_since_start)
    }

    #[test]
    fn gap_is_reported_until_a_leader_has_lasted() {
        assert_eq!(gap_after(&[(60, Some(1)), (40, None), (5, Some(2))]), (40, false));
        assert_eq!(gap_after(&[(60, Some(1)), (40, None), (15, Some(2))]), (0, false));
    }

    #[test]
    fn short_lived_leader_does_not_end_a_gap() {
        assert_eq!(
            gap_after(&[(60, Some(1)), (40, None), (2, Some(2)), (3, None), (1, Some(3))]),
            (45, false)
        );
    }

    #[test]
    fn member_that_has_seen_two_leaders_knows_the_time_between_them() {
        assert_eq!(gap_after(&[(3, None), (2, Some(1))]), (3, true));
        assert_eq!(gap_after(&[(3, None), (2, Some(1)), (1, Some(2))]), (0, false));
    }
}
