//! Operation counts and latency histograms.

use hdrhistogram::Histogram;
use serde::Serialize;

/// Upper bound of the latency histogram, above any command timeout. Larger values are clamped.
const LATENCY_MAX_NS: u64 = 600_000_000_000;

/// Significant digits of the latency histogram.
const LATENCY_DIGITS: u8 = 3;

/// Count and latencies of one queue's reads or writes.
#[derive(Debug, Clone, Default)]
pub(crate) struct OpStats {
    /// Latencies in nanoseconds. Allocated lazily, because a histogram takes 200 KiB.
    latency: Option<Box<Histogram<u32>>>,
    /// Exact sum of the latencies, so that histogram rounding does not affect the mean.
    sum_ns: u128,
    ops: u64,
}

fn histogram() -> Box<Histogram<u32>> {
    // Fixed bounds that satisfy `low >= 1`, `high >= 2 * low` and `digits <= 5`.
    let histogram = Histogram::new_with_bounds(1, LATENCY_MAX_NS, LATENCY_DIGITS);
    Box::new(histogram.expect("histogram bounds are valid"))
}

impl OpStats {
    /// Allocates the histogram in advance, so that recording never allocates.
    pub(crate) fn preallocate(&mut self) {
        self.latency.get_or_insert_with(histogram);
    }

    /// Records one command with a latency of `ns` nanoseconds.
    #[inline]
    pub(crate) fn record(&mut self, ns: u64) {
        self.ops += 1;
        self.sum_ns += u128::from(ns);
        self.latency.get_or_insert_with(histogram).saturating_record(ns);
    }

    /// Merges `other` into these statistics.
    pub(crate) fn merge(&mut self, other: &OpStats) {
        self.ops += other.ops;
        self.sum_ns += other.sum_ns;
        if let Some(from) = &other.latency {
            // Both have the same bounds, so everything fits.
            let _ = self.latency.get_or_insert_with(histogram).add(&**from);
        }
    }

    /// Returns the number of recorded commands.
    pub(crate) fn ops(&self) -> u64 {
        self.ops
    }

    /// Computes rates and percentiles, given the duration and the total bytes transferred.
    pub(crate) fn summary(&self, seconds: f64, bytes: u64) -> OpSummary {
        let at = |quantile: f64| self.latency.as_ref().map_or(0, |h| h.value_at_quantile(quantile));
        let mean = if self.ops == 0 { 0.0 } else { self.sum_ns as f64 / self.ops as f64 };
        OpSummary {
            ops: self.ops,
            bytes,
            iops: self.ops as f64 / seconds,
            bytes_per_s: bytes as f64 / seconds,
            latency_ns: Latency {
                mean,
                p50: at(0.5),
                p90: at(0.9),
                p99: at(0.99),
                p99_9: at(0.999),
                p99_99: at(0.9999),
                max: self.latency.as_ref().map_or(0, |h| h.max()),
            },
        }
    }
}

/// Throughput and latency of a set of commands.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct OpSummary {
    /// Commands that completed in the measured time.
    pub(crate) ops: u64,
    /// Bytes transferred.
    pub(crate) bytes: u64,
    /// Commands per second.
    pub(crate) iops: f64,
    /// Bytes per second.
    pub(crate) bytes_per_s: f64,
    /// Time from submission to completion, in nanoseconds.
    pub(crate) latency_ns: Latency,
}

/// Latency in nanoseconds.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct Latency {
    pub(crate) mean: f64,
    pub(crate) p50: u64,
    pub(crate) p90: u64,
    pub(crate) p99: u64,
    pub(crate) p99_9: u64,
    pub(crate) p99_99: u64,
    pub(crate) max: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_match_recorded_latencies() {
        let mut stats = OpStats::default();
        for ns in 1..=10_000_u64 {
            stats.record(ns * 1_000);
        }
        let summary = stats.summary(2.0, 10_000 * 4096);
        assert_eq!(summary.ops, 10_000);
        assert_eq!(summary.iops, 5_000.0);
        let near = |value: u64, expected: u64| value.abs_diff(expected) <= expected / 500;
        let latency = &summary.latency_ns;
        assert!(near(latency.p50, 5_000_000), "{latency:?}");
        assert!(near(latency.p99, 9_900_000), "{latency:?}");
        assert!(near(latency.p99_99, 9_999_000), "{latency:?}");
        assert!(near(latency.max, 10_000_000), "{latency:?}");
        assert!((latency.mean - 5_000_500.0).abs() < 1.0, "{latency:?}");
    }

    #[test]
    fn merge_combines_stats() {
        let mut a = OpStats::default();
        let mut b = OpStats::default();
        a.record(10);
        b.record(30);
        a.merge(&b);
        a.merge(&OpStats::default());
        let summary = a.summary(1.0, 8192);
        assert_eq!(summary.ops, 2);
        assert_eq!(summary.latency_ns.max, 30);
        assert_eq!(summary.latency_ns.mean, 20.0);
    }

    #[test]
    fn empty_stats_are_zero() {
        let summary = OpStats::default().summary(1.0, 0);
        assert_eq!(summary.ops, 0);
        assert_eq!(summary.latency_ns.max, 0);
        assert_eq!(summary.latency_ns.mean, 0.0);
    }

    #[test]
    fn out_of_range_latency_is_clamped() {
        let mut stats = OpStats::default();
        stats.record(u64::MAX);
        assert!(stats.summary(1.0, 0).latency_ns.max >= LATENCY_MAX_NS);
    }
}
