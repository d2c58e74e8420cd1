//! Finds the links of one node that stay poor in absolute terms (CONTROL C19).
//!
//! This needs no faster link for comparison and finds no culprit, so it only leads to a warning. Its limits are more
//! lenient than those of the comparison, because no peer can show that a latency is normal for the cluster.

use std::collections::BTreeMap;

use super::comparison::latency_limit_us;
use super::{BUSY_DEVICE_RATE, Measurements, Probe};
use crate::ids::NodeId;

/// Multiple of the usual latency limit from which a round is poor: by default 50 ms, well below a TCP retransmission.
const LATENCY_FACTOR: u64 = 5;

/// The score at which a link is reported, until it is back at 0. A poor round adds one and any other subtracts one.
/// That takes longer than recording a culprit, if there is one.
const SCORE_MAX: u32 = 8;

#[derive(Debug, Default)]
struct Link {
    score: u32,
    is_reported: bool,
}

/// The links of one node that were recently poor.
#[derive(Debug, Default)]
pub struct LinkHistory(BTreeMap<NodeId, Link>);

/// Returns whether a result is poor, and neither the CPU nor the traffic of either end explains it. The limit on
/// traffic is less than what saturates 100 Mbit/s.
fn is_unexplained(probe: Probe, ends: [&Measurements; 2]) -> bool {
    probe.is_blocked() || ends.into_iter().all(|end| is_poor_for(probe, end))
}

fn is_poor_for(probe: Probe, end: &Measurements) -> bool {
    end.load < BUSY_DEVICE_RATE && probe.is_poor(latency_limit_us(end).saturating_mul(LATENCY_FACTOR))
}

impl LinkHistory {
    /// Returns the remote nodes of the links that must be probed in the next round.
    pub fn watched(&self) -> impl Iterator<Item = NodeId> {
        self.0.keys().copied()
    }

    /// Adds a round of this node, and sets its `poor_links`. `reported` returns the measurements of another node.
    pub fn update<'a>(
        &mut self,
        local: &mut Measurements,
        reported: impl Fn(NodeId) -> Option<&'a Measurements>,
    ) {
        for id in local.links.keys() {
            self.0.entry(*id).or_default();
        }
        self.0.retain(|id, link| {
            let is_poor = match (local.links.get(id), reported(*id)) {
                (Some(probe), Some(peer)) => is_unexplained(*probe, [local, peer]),
                _ => false,
            };
            link.score = if is_poor { (link.score + 1).min(SCORE_MAX) } else { link.score.saturating_sub(1) };
            link.is_reported |= link.score == SCORE_MAX;
            link.score > 0
        });
        local.poor_links = self.0.iter().filter(|(_, link)| link.is_reported).map(|(id, _)| *id).collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(uuid::Uuid::from_u128(2));
    const FAST: Probe = Probe { latency_us: 50, rate: 20_000 };
    const LOSSY: Probe = Probe { latency_us: 200_000, rate: 20 };
    const BLOCKED: Probe = Probe { latency_us: 1_000_000, rate: 0 };

    fn idle() -> Measurements {
        Measurements { threshold_us: 10_000, ..Measurements::default() }
    }

    /// Adds a round, and returns whether the link is reported.
    fn round(history: &mut LinkHistory, probe: Probe, ends: [&Measurements; 2]) -> bool {
        let [local, peer] = ends;
        let mut local = Measurements { links: [(PEER, probe)].into(), ..local.clone() };
        history.update(&mut local, |_| Some(peer));
        local.poor_links.contains(&PEER)
    }

    #[test]
    fn link_is_reported_and_cleared_only_after_many_rounds() {
        let mut history = LinkHistory::default();
        let idle = idle();
        assert!((0..100).all(|index| !round(&mut history, [LOSSY, FAST][index % 2], [&idle; 2])));
        assert_eq!((1..100).find(|_| round(&mut history, LOSSY, [&idle; 2])), Some(8));
        assert!(history.watched().eq([PEER]));
        assert_eq!((1..100).find(|_| !round(&mut history, FAST, [&idle; 2])), Some(8));
        assert_eq!(history.watched().count(), 0);
    }

    #[test]
    fn load_or_lack_of_cpu_at_either_end_explains_latency_but_not_a_blocked_link() {
        let is_reported = |probe, ends: [&Measurements; 2]| {
            let mut history = LinkHistory::default();
            (0..100).any(|_| round(&mut history, probe, ends))
        };
        assert!(!is_reported(Probe { latency_us: 20_000, rate: 50 }, [&idle(); 2]));
        for excused in [
            Measurements { load: 3_000, ..idle() },
            Measurements { scheduling_delay_us: 15_000, ..idle() },
            Measurements { threshold_us: 50_000, ..idle() },
        ] {
            assert!(!is_reported(LOSSY, [&excused, &idle()]));
            assert!(!is_reported(LOSSY, [&idle(), &excused]));
            assert!(is_reported(BLOCKED, [&excused; 2]));
        }
    }
}
