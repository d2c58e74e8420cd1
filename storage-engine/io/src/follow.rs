//! Single changes can be followed on their way (docs/traces.md). All nodes choose the same ones, because they choose by
//! the change's own number: nothing about it travels with the change.

use rand::{RngCore, SeedableRng};
use rand_xoshiro::SplitMix64;

use crate::Instant;

/// What makes a change one of a kind, on all nodes that see it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ChangeId {
    /// The volume, a UUID.
    pub volume: u128,
    /// Index of the segment.
    pub segment: u32,
    /// Index of the shard.
    pub shard: u32,
    /// The epoch of the version that the shard gave.
    pub epoch: u32,
    /// Its sequence.
    pub sequence: u64,
}

/// What a step of a change is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// From a host's request to its end.
    Host,
    /// From the version that the shard gave until all replicas in sync had it.
    Shard,
    /// Until one replica, a UUID, had answered.
    Replica(u128),
    /// In the journal and on the device, on the node that has the replica.
    Store,
}

/// A step of a change that is followed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Step {
    /// Of which change.
    pub change: ChangeId,
    /// What it is.
    pub stage: Stage,
    /// When it began.
    pub began: Instant,
    /// When it ended.
    pub ended: Instant,
    /// Bytes that the change writes.
    pub bytes: u32,
}

/// Whether a change with this sequence is one of those that are followed, if `share` of 2^64 are. A power of two in the
/// sequence, such as every eighth write of a loop, is no pattern here.
#[inline]
pub fn is_chosen(sequence: u64, share: u64) -> bool {
    SplitMix64::seed_from_u64(sequence).next_u64() < share
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn as_many_are_chosen_as_wanted() {
        let chosen = |share, step: u64| (0..10_000).filter(|at| is_chosen(at * step, share)).count();
        assert_eq!((chosen(0, 1), chosen(u64::MAX, 1)), (0, 10_000));
        for step in [1, 8, 4096] {
            let tenth = chosen(u64::MAX / 10, step);
            assert!((900..1100).contains(&tenth), "{tenth} with steps of {step}");
        }
    }
}
