//! Encodes latency histograms for Prometheus.

use std::fmt;

use ashlar_reactor::latency::Histogram;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;

use super::encoding::Descriptor;

fn write(histogram: &Histogram, metric: &mut MetricEncoder<'_>) -> Result<(), fmt::Error> {
    // Pair each count with its upper bound in seconds.
    let bound = |bucket| Histogram::bound(bucket).map_or(f64::INFINITY, |bound| bound.as_secs_f64());
    let buckets: Vec<_> =
        histogram.buckets.iter().enumerate().map(|(bucket, count)| (bound(bucket), *count)).collect();
    let count = histogram.buckets.iter().sum();
    let sum_s = histogram.sum_ns as f64 / 1e9;
    metric.encode_histogram::<NoLabelSet>(sum_s, count, &buckets, None)
}

/// Writes a histogram per set of labels.
pub(super) fn encode<L: EncodeLabelSet>(
    encoder: &mut DescriptorEncoder<'_>,
    descriptor: &Descriptor,
    histograms: impl IntoIterator<Item = (L, Histogram)>,
) -> Result<(), fmt::Error> {
    let unit = descriptor.unit.as_ref();
    let mut metric =
        encoder.encode_descriptor(descriptor.name, descriptor.help, unit, MetricType::Histogram)?;
    for (labels, histogram) in histograms {
        write(&histogram, &mut metric.encode_family(&labels)?)?;
    }
    Ok(())
}

/// Writes a histogram that has no labels.
pub(super) fn encode_one(
    encoder: &mut DescriptorEncoder<'_>,
    descriptor: &Descriptor,
    histogram: &Histogram,
) -> Result<(), fmt::Error> {
    let unit = descriptor.unit.as_ref();
    write(
        histogram,
        &mut encoder.encode_descriptor(descriptor.name, descriptor.help, unit, MetricType::Histogram)?,
    )
}
