//! Access order of a pass: sequential, or a random permutation of its I/O units.

use clap::ValueEnum;
use rand::{Rng, SeedableRng};
use rand_xoshiro::SplitMix64;

/// Order of a pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Order {
    /// Ascending offsets.
    Sequential,
    /// A random permutation derived from the seed.
    Random,
}

/// Number of Feistel rounds. Four give a random-looking order.
const ROUNDS: usize = 4;

/// Maps each step of a pass to a unit.
#[derive(Debug, Clone)]
pub(crate) struct PassOrder {
    units: u64,
    /// The round keys of the permutation, or `None` for sequential order.
    keys: Option<[u64; ROUNDS]>,
    half_bits: u32,
}

impl PassOrder {
    /// Creates an order over `units` units. `seed` selects the permutation for [`Order::Random`].
    pub(crate) fn new(order: Order, units: u64, seed: u64) -> Self {
        let mut random = SplitMix64::seed_from_u64(seed);
        let bits = u64::BITS - units.saturating_sub(1).leading_zeros();
        Self {
            units,
            keys: (order == Order::Random).then(|| std::array::from_fn(|_| random.next_u64())),
            half_bits: bits.div_ceil(2).max(1),
        }
    }

    /// Returns the unit for the zero-based `step`, or `None` past the end.
    pub(crate) fn unit(&self, step: u64) -> Option<u64> {
        if step >= self.units {
            return None;
        }
        let Some(keys) = &self.keys else { return Some(step) };
        // Cycle walking: the Feistel network permutes a power-of-four range, so reapply it until the result is a valid
        // unit. This takes fewer than four iterations on average.
        let mut unit = step;
        loop {
            unit = self.permute(unit, keys);
            if unit < self.units {
                return Some(unit);
            }
        }
    }

    fn permute(&self, number: u64, keys: &[u64; ROUNDS]) -> u64 {
        let mask = (1_u64 << self.half_bits) - 1;
        let mut left = (number >> self.half_bits) & mask;
        let mut right = number & mask;
        for key in keys {
            let mixed = (right ^ key).wrapping_mul(0x9E37_79B9_7F4A_7C15);
            let next = left ^ ((mixed ^ (mixed >> 32)) & mask);
            left = right;
            right = next;
        }
        (left << self.half_bits) | right
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_random_pass_visits_every_unit_once() {
        for units in [1, 2, 3, 5, 64, 1000, 4097] {
            let visits = PassOrder::new(Order::Random, units, 7);
            let seen: BTreeSet<u64> = (0..units).filter_map(|step| visits.unit(step)).collect();
            assert_eq!(seen.len() as u64, units, "{units} units");
            assert_eq!(seen.last(), Some(&(units - 1)));
            assert_eq!(visits.unit(units), None);
        }
    }

    #[test]
    fn random_order_is_shuffled_and_determined_by_seed() {
        let order = |seed| {
            let visits = PassOrder::new(Order::Random, 1000, seed);
            (0..1000).filter_map(|step| visits.unit(step)).collect::<Vec<_>>()
        };
        let rising = order(1).windows(2).filter(|pair| pair[0] < pair[1]).count();
        assert!((300..700).contains(&rising), "{rising} of 999 steps rise");
        assert_eq!(order(1), order(1));
        assert_ne!(order(1), order(2));
    }

    #[test]
    fn a_sequential_pass_is_in_order() {
        let visits = PassOrder::new(Order::Sequential, 3, 7);
        assert_eq!(
            [visits.unit(0), visits.unit(1), visits.unit(2), visits.unit(3)],
            [Some(0), Some(1), Some(2), None]
        );
    }

    #[test]
    fn empty_pass_has_no_units() {
        assert_eq!(PassOrder::new(Order::Random, 0, 1).unit(0), None);
    }
}
