//! Interleaved measurements. Alternating the candidates (A B B A) exposes them to the same drift in machine speed.

use std::ops::RangeInclusive;

use ashlar_tests::statistics::median;
use ashlar_tests::testbed::{Endpoint, PerfReport};

use crate::Settings;

/// The `[cores]` table of a daemon with one data core. [`Settings::perf`] uses the other CPU.
pub(crate) const ONE_CORE: &str = "cpus = [0]";

/// Number of measurements into which a CPU-bound round is split. A shared machine changes speed within a second.
pub(crate) const BURSTS_PER_ROUND: u64 = 5;

/// One value per round.
#[derive(Debug, Default)]
pub(crate) struct Samples(Vec<f64>);

impl From<Vec<f64>> for Samples {
    fn from(values: Vec<f64>) -> Self {
        Self(values)
    }
}

impl Samples {
    /// Returns one figure of each round's result.
    pub(crate) fn of<T>(results: &[T], figure: impl Fn(&T) -> f64) -> Self {
        Self(results.iter().map(figure).collect())
    }

    /// Returns the lower median.
    pub(crate) fn median(&self) -> f64 {
        median(&self.0, |value| *value)
    }

    /// Returns the nearest-rank percentile, from 1 to 100.
    pub(crate) fn percentile(&self, percent: usize) -> f64 {
        let mut sorted = self.0.clone();
        sorted.sort_by(f64::total_cmp);
        sorted[(sorted.len() * percent).div_ceil(100) - 1]
    }

    /// Returns the 95% confidence interval of the median (sign test), or the range of fewer than six values.
    pub(crate) fn interval(&self) -> RangeInclusive<f64> {
        let mut sorted = self.0.clone();
        let count = self.0.len() as f64;
        sorted.sort_by(f64::total_cmp);
        let outliers = ((count - 1.0 - 1.96 * count.sqrt()) / 2.0) as usize;
        sorted[outliers]..=sorted[sorted.len() - 1 - outliers]
    }

    /// Returns the per-round differences to `base`.
    pub(crate) fn minus(&self, base: &Self) -> Self {
        Self(self.0.iter().zip(&base.0).map(|(value, base)| value - base).collect())
    }

    /// Returns the per-round ratios to `base`.
    pub(crate) fn ratios_to(&self, base: &Self) -> Self {
        Self(self.0.iter().zip(&base.0).map(|(value, base)| value / base).collect())
    }
}

/// Measures each of `N` candidates, identified by index, once per round.
pub(crate) fn alternate<T, const N: usize>(rounds: u64, mut measure: impl FnMut(usize) -> T) -> [Vec<T>; N] {
    let mut results: [Vec<T>; N] = std::array::from_fn(|_| Vec::new());
    let mut order: [usize; N] = std::array::from_fn(|index| index);
    for _ in 0..rounds {
        for index in order {
            results[index].push(measure(index));
        }
        order.reverse();
    }
    results
}

/// Like [`alternate`], for a measurement with one figure.
pub(crate) fn interleave<const N: usize>(rounds: u64, measure: impl FnMut(usize) -> f64) -> [Samples; N] {
    alternate(rounds, measure).map(Samples)
}

impl Settings {
    /// Calls [`interleave`] with the configured number of rounds.
    pub(crate) fn interleave<const N: usize>(&self, measure: impl FnMut(usize) -> f64) -> [Samples; N] {
        interleave(self.rounds, measure)
    }

    /// Runs one measurement, with the load generator on CPU 1.
    pub(crate) fn perf(&self, endpoint: &Endpoint, load: &str) -> PerfReport {
        endpoint.perf(&format!("--cpus 1 --warmup 200ms --time {}s {load}", self.seconds))
    }

    /// Measures the IOPS of each endpoint under the same CPU-bound load.
    pub(crate) fn iops<const N: usize>(&self, endpoints: [&Endpoint; N], load: &str) -> [Samples; N] {
        let load =
            format!("--cpus 1 --warmup 50ms --time {}ms {load}", 1000 * self.seconds / BURSTS_PER_ROUND);
        interleave(self.rounds * BURSTS_PER_ROUND, |index| endpoints[index].perf(&load).iops())
    }
}
