//! Encoding of metric families: descriptors, label sets, counters, gauges and info metrics.

use std::fmt;

use prometheus_client::encoding::{
    DescriptorEncoder, EncodeCounterValue, EncodeGaugeValue, EncodeLabelSet, NoLabelSet,
};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Unit;

/// Name, help text and unit of a metric.
pub(super) struct Descriptor {
    pub(super) name: &'static str,
    pub(super) help: &'static str,
    pub(super) unit: Option<Unit>,
}

impl Descriptor {
    pub(super) const fn count(name: &'static str, help: &'static str) -> Self {
        Self { name, help, unit: None }
    }

    pub(super) const fn seconds(name: &'static str, help: &'static str) -> Self {
        Self { name, help, unit: Some(Unit::Seconds) }
    }

    pub(super) const fn bytes(name: &'static str, help: &'static str) -> Self {
        Self { name, help, unit: Some(Unit::Bytes) }
    }
}

/// A fixed-size set of label names and values.
pub(super) type Labels<'a, const N: usize> = [(&'static str, &'a str); N];

/// Writes an info metric, which maps IDs to mutable attributes such as names.
pub(super) fn infos<const N: usize>(
    encoder: &mut DescriptorEncoder<'_>,
    descriptor: &Descriptor,
    texts: impl IntoIterator<Item = [(&'static str, String); N]>,
) -> Result<(), fmt::Error> {
    let mut metric = encoder.encode_descriptor(descriptor.name, descriptor.help, None, MetricType::Info)?;
    for texts in texts {
        metric.encode_info(&texts.each_ref().map(|(label, text)| (*label, text.as_str())))?;
    }
    Ok(())
}

/// Writes a counter with a value per set of labels.
pub(super) fn counters<L: EncodeLabelSet, V: EncodeCounterValue>(
    encoder: &mut DescriptorEncoder<'_>,
    descriptor: &Descriptor,
    values: impl IntoIterator<Item = (L, V)>,
) -> Result<(), fmt::Error> {
    let mut metric = encoder.encode_descriptor(
        descriptor.name,
        descriptor.help,
        descriptor.unit.as_ref(),
        MetricType::Counter,
    )?;
    for (labels, value) in values {
        metric.encode_family(&labels)?.encode_counter::<NoLabelSet, _, f64>(&value, None)?;
    }
    Ok(())
}

/// Writes a counter with one value.
pub(super) fn counter(
    encoder: &mut DescriptorEncoder<'_>,
    descriptor: &Descriptor,
    value: impl EncodeCounterValue,
) -> Result<(), fmt::Error> {
    let unit = descriptor.unit.as_ref();
    let mut metric =
        encoder.encode_descriptor(descriptor.name, descriptor.help, unit, MetricType::Counter)?;
    metric.encode_counter::<NoLabelSet, _, f64>(&value, None)
}

/// Writes a gauge with one value.
pub(super) fn gauge(
    encoder: &mut DescriptorEncoder<'_>,
    descriptor: &Descriptor,
    value: impl EncodeGaugeValue,
) -> Result<(), fmt::Error> {
    let unit = descriptor.unit.as_ref();
    encoder.encode_descriptor(descriptor.name, descriptor.help, unit, MetricType::Gauge)?.encode_gauge(&value)
}

/// Writes a gauge with a value per set of labels.
pub(super) fn gauges<L: EncodeLabelSet, V: EncodeGaugeValue>(
    encoder: &mut DescriptorEncoder<'_>,
    descriptor: &Descriptor,
    values: impl IntoIterator<Item = (L, V)>,
) -> Result<(), fmt::Error> {
    let mut metric = encoder.encode_descriptor(
        descriptor.name,
        descriptor.help,
        descriptor.unit.as_ref(),
        MetricType::Gauge,
    )?;
    for (labels, value) in values {
        metric.encode_family(&labels)?.encode_gauge(&value)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text::encode;
    use prometheus_client::metrics::info::Info;
    use prometheus_client::registry::Registry;

    use super::*;

    #[test]
    fn quotes_backslashes_and_line_ends_are_escaped_once() {
        let mut registry = Registry::default();
        let labels: Labels<'_, 1> = [("nqn", "a\"b\\c\nd")];
        registry.register("host", "A host", Info::new(labels));
        let mut text = String::new();
        encode(&mut text, &registry).expect("encode");
        assert!(text.contains(r#"host_info{nqn="a\"b\\c\nd"} 1"#), "{text}");
    }
}
