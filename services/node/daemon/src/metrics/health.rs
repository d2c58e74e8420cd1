//! Health conditions as metrics. Every node exports its own view.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use ashlar_control::health::{Condition, Kind, Observation, Severity, listed};
use prometheus_client::encoding::DescriptorEncoder;

use super::encoding::{Descriptor, Labels, gauge, gauges};

const STATUS: Descriptor = Descriptor::count("health_status", "Cluster health: 0 ok, 1 warning, 2 critical.");
const COUNTS: Descriptor = Descriptor::count("health_conditions", "Number of health conditions, by kind.");
const OBJECTS: Descriptor =
    Descriptor::count("health_condition", "Always 1; names the object of a health condition.");

/// The result of one health evaluation.
#[derive(Debug, Clone, Default)]
pub struct HealthMetrics {
    /// The number of conditions of every kind that was evaluated.
    pub counts: BTreeMap<Kind, u64>,
    /// The kind and the object of each listed condition.
    pub objects: BTreeSet<(Kind, String)>,
}

impl HealthMetrics {
    /// Without an observation, the other kinds are unknown and therefore omitted instead of zero.
    pub(crate) fn new(observed: &Result<Observation, Condition>) -> Self {
        let observation = match observed {
            Ok(observation) => observation,
            Err(condition) => return Self { counts: [(condition.kind, 1)].into(), objects: BTreeSet::new() },
        };
        let all = observation.conditions();
        let count = |kind: &Kind| (*kind, all.iter().filter(|found| found.kind == *kind).count() as u64);
        let objects =
            listed(&all).map(|found| (found.kind, found.object.describe(&observation.state))).collect();
        Self { counts: Kind::ALL.iter().map(count).collect(), objects }
    }
}

pub(super) fn encode(encoder: &mut DescriptorEncoder<'_>, health: &HealthMetrics) -> Result<(), fmt::Error> {
    let present = health.counts.iter().filter(|(_, count)| **count > 0);
    let status: u64 = match present.map(|(kind, _)| kind.severity()).max() {
        None => 0,
        Some(Severity::Warning) => 1,
        Some(Severity::Critical) => 2,
    };
    gauge(encoder, &STATUS, status)?;
    let counts = health
        .counts
        .iter()
        .map(|(kind, count)| (Labels([("kind", kind.name()), ("severity", kind.severity().name())]), *count));
    gauges(encoder, &COUNTS, counts)?;
    let objects = health.objects.iter().map(|(kind, object)| {
        let labels =
            [("kind", kind.name()), ("severity", kind.severity().name()), ("object", object.as_str())];
        (Labels(labels), 1_u64)
    });
    gauges(encoder, &OBJECTS, objects)
}
