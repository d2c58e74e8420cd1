//! Sampled tracing of individual changes (docs/how-to/monitoring.md). Sampling depends only on the sequence number, so
//! all nodes select the same changes without propagating trace context.

use rand::{Rng, SeedableRng};
use rand_xoshiro::SplitMix64;

use crate::{Instant, PrimaryEpoch};

/// Cluster-wide unique identifier of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ChangeId {
    /// Volume UUID.
    pub volume: u128,
    /// Index of the segment.
    pub segment: u32,
    /// Index of the shard.
    pub shard: u32,
    /// Primary epoch of the change's version.
    pub epoch: PrimaryEpoch,
    /// Sequence number of the change's version.
    pub sequence: u64,
}

/// Stage of the write path that a step measures.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// From arrival of the host request to its completion.
    Host,
    /// From version assignment until all in-sync replicas have acknowledged.
    Shard,
    /// Until the replica with this UUID has responded.
    Replica(u128),
    /// Journal and data writes on the replica's node.
    Store,
}

/// One timed step of a traced change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Step {
    pub change: ChangeId,
    pub stage: Stage,
    pub began: Instant,
    pub ended: Instant,
    /// Bytes that the change writes.
    pub bytes: u32,
}

/// Returns whether the change with this sequence number is sampled, at a rate of `threshold` / 2^64. The number is
/// hashed so that periodic workloads do not bias the sample.
#[inline]
pub fn is_sampled(sequence: u64, threshold: u64) -> bool {
    SplitMix64::seed_from_u64(sequence).next_u64() < threshold
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sampling_rate_matches_threshold() {
        let sampled =
            |threshold, step: u64| (0..10_000).filter(|index| is_sampled(index * step, threshold)).count();
        assert_eq!(sampled(0, 1), 0);
        assert_eq!(sampled(u64::MAX, 1), 10_000);
        for step in [1, 8, 4096] {
            let tenth = sampled(u64::MAX / 10, step);
            assert!((900..1100).contains(&tenth), "{tenth} with steps of {step}");
        }
    }
}
