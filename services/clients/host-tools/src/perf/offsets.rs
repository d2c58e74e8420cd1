//! Offset generation and rate limiting, with no division or system call per command.

use rand::{RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;

use super::plan::{Partition, Pattern};

/// Generates offsets in units of the I/O size.
#[derive(Debug, Clone)]
pub(crate) enum Offsets {
    /// Uniformly random offsets.
    Random { random: SplitMix64, units: u64 },
    /// Ascending offsets in `first..end`, wrapping around.
    Sequential {
        /// First unit of the queue's partition.
        first: u64,
        /// End of the queue's partition (exclusive).
        end: u64,
        /// Next unit to return.
        next: u64,
    },
}

impl Offsets {
    /// Creates a generator over `units` units, which must be at least 1.
    pub(crate) fn new(pattern: Pattern, partition: Partition, units: u64, seed: u64) -> Self {
        match pattern {
            Pattern::Random => {
                Offsets::Random { random: SplitMix64::seed_from_u64(seed), units: units.max(1) }
            }
            Pattern::Sequential => {
                let at = |index: u64| {
                    (u128::from(units) * u128::from(index) / u128::from(partition.count.max(1))) as u64
                };
                let first = at(partition.index);
                // With fewer units than queues, partitions that would be empty share a unit.
                let end = at(partition.index + 1).max(first + 1).min(units.max(1));
                let first = first.min(end - 1);
                Offsets::Sequential { first, end, next: first }
            }
        }
    }

    /// Returns the next unit.
    #[inline]
    pub(crate) fn next(&mut self) -> u64 {
        match self {
            Offsets::Random { random, units } => random.random_range(0..*units),
            Offsets::Sequential { first, end, next } => {
                let unit = *next;
                *next = if unit + 1 == *end { *first } else { unit + 1 };
                unit
            }
        }
    }
}

/// A rate limiter that spaces commands evenly.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RateLimiter {
    /// Nanoseconds between commands.
    interval_ns: f64,
    /// Time at which the next command is due, in nanoseconds from the start.
    due_ns: f64,
}

/// Maximum schedule backlog. Limits the burst that follows a target stall.
const BACKLOG_NS_MAX: f64 = 10_000_000.0;

impl RateLimiter {
    /// Creates a limiter for `rate` commands per second.
    pub(crate) fn new(rate: f64) -> Self {
        Self { interval_ns: 1e9 / rate, due_ns: 0.0 }
    }

    /// Returns whether a command is due at `elapsed_ns`, and advances the schedule if so.
    #[inline]
    pub(crate) fn try_acquire(&mut self, elapsed_ns: u64) -> bool {
        let now = elapsed_ns as f64;
        if now < self.due_ns {
            return false;
        }
        self.due_ns = (self.due_ns + self.interval_ns).max(now - BACKLOG_NS_MAX);
        true
    }

    /// Returns when the next command is due, in nanoseconds from the start.
    pub(crate) fn due_ns(&self) -> u64 {
        self.due_ns as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_offsets_cover_the_range_evenly() {
        let partition = Partition { index: 0, count: 1 };
        let mut offsets = Offsets::new(Pattern::Random, partition, 16, 7);
        let mut hits = [0_u32; 16];
        for _ in 0..16_000 {
            hits[offsets.next() as usize] += 1;
        }
        assert!(hits.iter().all(|&count| (700..1300).contains(&count)), "{hits:?}");
    }

    #[test]
    fn the_same_seed_gives_the_same_offsets() {
        let partition = Partition { index: 0, count: 1 };
        let run = |seed| {
            let mut offsets = Offsets::new(Pattern::Random, partition, 1 << 40, seed);
            (0..8).map(|_| offsets.next()).collect::<Vec<_>>()
        };
        assert_eq!(run(1), run(1));
        assert_ne!(run(1), run(2));
    }

    #[test]
    fn sequential_offsets_wrap_within_partition() {
        let mut offsets = Offsets::new(Pattern::Sequential, Partition { index: 1, count: 3 }, 10, 0);
        let walked: Vec<_> = (0..7).map(|_| offsets.next()).collect();
        assert_eq!(walked, [3, 4, 5, 3, 4, 5, 3]);
    }

    #[test]
    fn more_queues_than_units_stay_in_range() {
        for index in 0..5 {
            let mut offsets = Offsets::new(Pattern::Sequential, Partition { index, count: 5 }, 2, 0);
            assert!((0..4).all(|_| offsets.next() < 2));
        }
    }

    #[test]
    fn rate_limiter_admits_configured_rate() {
        let mut limiter = RateLimiter::new(1_000.0);
        let taken = (0..1_000_000_u64).step_by(10_000).filter(|&ns| limiter.try_acquire(ns)).count();
        assert_eq!(taken, 1, "one per millisecond");
        let taken =
            (1_000_000..101_000_000_u64).step_by(10_000).filter(|&ns| limiter.try_acquire(ns)).count();
        assert_eq!(taken, 100);
    }

    #[test]
    fn burst_after_stall_is_bounded() {
        let mut limiter = RateLimiter::new(1_000.0);
        assert!(limiter.try_acquire(0));
        let burst = std::iter::repeat_n(60_000_000_000, 1_000).filter(|&ns| limiter.try_acquire(ns)).count();
        assert!((10..=12).contains(&burst), "burst of {burst}, expected 10 ms worth of commands");
    }
}
