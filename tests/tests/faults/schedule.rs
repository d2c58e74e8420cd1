//! Generates a deterministic fault schedule from a seed.

use std::fmt;
use std::time::Duration;

use ashlar_sim::Random;

/// A temporary fault on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    /// The process is killed and later restarted.
    Kill,
    /// The process is suspended.
    Suspend,
    /// All traffic is dropped.
    Isolate,
    /// Outbound traffic is dropped.
    DropOutbound,
    /// Inbound traffic is dropped.
    DropInbound,
    /// Traffic to and from other nodes is dropped; hosts are unaffected.
    PartitionFromNodes,
    /// Traffic to and from hosts is dropped.
    PartitionFromHosts,
}

const FAULTS: [Fault; 7] = [
    Fault::Kill,
    Fault::Suspend,
    Fault::Isolate,
    Fault::DropOutbound,
    Fault::DropInbound,
    Fault::PartitionFromNodes,
    Fault::PartitionFromHosts,
];

/// The node to affect. Roles are resolved at the start of the round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Victim {
    /// The Raft leader.
    Leader,
    /// The primary of the volume with this index.
    Primary(usize),
    /// The node with this index.
    Node(usize),
}

/// One scheduled fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Injection {
    pub(crate) victim: Victim,
    pub(crate) fault: Fault,
    /// Delay from the start of the round.
    pub(crate) after: Duration,
    pub(crate) duration: Duration,
}

/// The recovery period between rounds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rest {
    /// A fixed delay, so the next round may hit a degraded cluster.
    Brief(Duration),
    /// Wait until all replicas are in sync.
    Healthy,
}

/// Overlapping faults on distinct nodes, all healed by the end of the round.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Round {
    pub(crate) injections: Vec<Injection>,
    pub(crate) rest: Rest,
}

/// An endless iterator of rounds.
#[derive(Debug)]
pub(crate) struct Schedule {
    random: Random,
    nodes: usize,
    volumes: usize,
}

impl Schedule {
    pub(crate) fn new(seed: u64, nodes: usize, volumes: usize) -> Self {
        Self { random: Random::new(seed), nodes, volumes }
    }

    fn next_injection(&mut self) -> Injection {
        let random = &mut self.random;
        let victim = match random.below(4) {
            0 => Victim::Leader,
            1 | 2 => Victim::Primary(random.index(self.volumes)),
            _ => Victim::Node(random.index(self.nodes)),
        };
        // Shorter than a lease, about as long as a failover, or well beyond one.
        let duration_ms = match random.below(4) {
            0 => random.between(50, 1_000),
            1 | 2 => random.between(1_000, 4_000),
            _ => random.between(4_000, 10_000),
        };
        Injection {
            victim,
            fault: *random.pick(&FAULTS),
            after: Duration::from_millis(random.below(3_000)),
            duration: Duration::from_millis(duration_ms),
        }
    }
}

impl Iterator for Schedule {
    type Item = Round;

    fn next(&mut self) -> Option<Round> {
        let count = match self.random.below(8) {
            0..5 => 1,
            5..7 => 2,
            _ => self.nodes,
        };
        let mut injections: Vec<Injection> = (0..count).map(|_| self.next_injection()).collect();
        // A single fault needs no offset.
        if let [injection] = injections.as_mut_slice() {
            injection.after = Duration::ZERO;
        }
        let rest = if self.random.coin() {
            Rest::Healthy
        } else {
            Rest::Brief(Duration::from_millis(self.random.below(3_000)))
        };
        Some(Round { injections, rest })
    }
}

impl fmt::Display for Victim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Leader => f.write_str("the leader"),
            Self::Primary(volume) => write!(f, "the primary of volume {volume}"),
            Self::Node(node) => write!(f, "node {node}"),
        }
    }
}

impl fmt::Display for Injection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { victim, fault, after, duration } = self;
        write!(f, "{fault:?} {victim}, after {after:?}, for {duration:?}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedule_is_deterministic_and_covers_every_fault() {
        let rounds = |seed| Schedule::new(seed, 3, 2).take(100).collect::<Vec<_>>();
        assert_eq!(rounds(1), rounds(1));
        assert_ne!(rounds(1), rounds(2));
        let injections: Vec<_> = rounds(1).into_iter().flat_map(|round| round.injections).collect();
        for fault in FAULTS {
            assert!(injections.iter().any(|injection| injection.fault == fault), "{fault:?}");
        }
    }
}
