//! Interleaved measurements. Alternating the candidates (A B A B) exposes them to the same drift in machine speed.

use ashlar_tests::statistics::median;
use ashlar_tests::testbed::{Endpoint, PerfReport};

use crate::Settings;

/// The `[cores]` table of a daemon with one data core. [`Settings::perf`] uses the other CPU.
pub(crate) const ONE_CORE: &str = "cpus = [0]";

/// One value per round.
#[derive(Debug, Default)]
pub(crate) struct Samples(Vec<f64>);

impl Samples {
    /// Returns the lower median.
    pub(crate) fn median(&self) -> f64 {
        median(&self.0, |value| *value)
    }

    /// Returns the median of the per-round ratios to `base`.
    pub(crate) fn ratio_to(&self, base: &Self) -> f64 {
        Self(self.0.iter().zip(&base.0).map(|(value, base)| value / base).collect()).median()
    }
}

impl Settings {
    /// Measures each of `N` candidates, identified by index, once per round.
    pub(crate) fn interleave<const N: usize>(&self, mut measure: impl FnMut(usize) -> f64) -> [Samples; N] {
        let mut samples: [Samples; N] = std::array::from_fn(|_| Samples::default());
        for _ in 0..self.rounds {
            for (index, samples) in samples.iter_mut().enumerate() {
                samples.0.push(measure(index));
            }
        }
        samples
    }

    /// Runs one measurement, with the load generator on CPU 1.
    pub(crate) fn perf(&self, endpoint: &Endpoint, load: &str) -> PerfReport {
        endpoint.perf(&format!("--cpus 1 --warmup 200ms --time {}s {load}", self.seconds))
    }

    /// Measures the IOPS of each endpoint under the same load.
    pub(crate) fn iops<const N: usize>(&self, endpoints: [&Endpoint; N], load: &str) -> [Samples; N] {
        self.interleave(|index| self.perf(endpoints[index], load).iops())
    }
}
