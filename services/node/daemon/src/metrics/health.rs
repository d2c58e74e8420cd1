//! Incidents and health conditions as metrics. Every node exports its own view.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use ashlar_control::health::{Condition, Incident, Kind, Observation, Severity, listed};
use prometheus_client::encoding::DescriptorEncoder;

use super::encoding::{Descriptor, gauge, gauges};

const STATUS: Descriptor = Descriptor::count("health_status", "Cluster health: 0 ok, 1 warning, 2 critical.");
const COUNTS: Descriptor = Descriptor::count("health_conditions", "Number of health conditions, by kind.");
const OBJECTS: Descriptor =
    Descriptor::count("health_condition", "Always 1; names the object of a health condition.");
const INCIDENTS: Descriptor =
    Descriptor::count("incident", "Always 1; describes an incident that has lasted.");

/// The result of one health evaluation.
#[derive(Debug, Clone, Default)]
pub struct HealthMetrics {
    /// The number of conditions of every kind that was evaluated.
    pub counts: BTreeMap<Kind, u64>,
    /// The kind and the object of each listed condition.
    pub objects: BTreeSet<(Kind, String)>,
    /// The incidents that have an ID, which leaves out those of a few seconds.
    pub incidents: Vec<IncidentLabels>,
}

/// The labels of an incident's series.
#[derive(Debug, Clone)]
pub struct IncidentLabels {
    pub id: String,
    /// The kind of its cause.
    pub kind: Kind,
    /// The object of its cause.
    pub object: String,
    /// `planned`, `warning` or `critical`.
    pub severity: &'static str,
    pub summary: String,
}

impl IncidentLabels {
    fn new(observation: &Observation, incident: Incident) -> Option<Self> {
        let severity = match incident.severity {
            Severity::Warning if incident.is_planned => "planned",
            severity => severity.name(),
        };
        Some(Self {
            id: incident.id?.to_string(),
            kind: incident.cause.kind,
            object: incident.cause.object.describe(&observation.state),
            severity,
            summary: incident.summary,
        })
    }
}

impl HealthMetrics {
    /// Without an observation, the other kinds are unknown and therefore omitted instead of zero.
    pub(crate) fn new(observed: &Result<Observation, Condition>) -> Self {
        let observation = match observed {
            Ok(observation) => observation,
            Err(condition) => return Self { counts: [(condition.kind, 1)].into(), ..Self::default() },
        };
        let all = observation.conditions();
        let count = |kind: &Kind| (*kind, all.iter().filter(|found| found.kind == *kind).count() as u64);
        let objects =
            listed(&all).map(|found| (found.kind, found.object.describe(&observation.state))).collect();
        let incidents = observation.incidents(&all).into_iter();
        let incidents = incidents.filter_map(|incident| IncidentLabels::new(observation, incident)).collect();
        Self { counts: Kind::ALL.iter().map(count).collect(), objects, incidents }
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
        .map(|(kind, count)| ([("kind", kind.name()), ("severity", kind.severity().name())], *count));
    gauges(encoder, &COUNTS, counts)?;
    let objects = health.objects.iter().map(|(kind, object)| {
        let labels =
            [("kind", kind.name()), ("severity", kind.severity().name()), ("object", object.as_str())];
        (labels, 1_u64)
    });
    gauges(encoder, &OBJECTS, objects)?;
    let incidents = health.incidents.iter().map(|incident| {
        let labels = [
            ("id", incident.id.as_str()),
            ("kind", incident.kind.name()),
            ("object", incident.object.as_str()),
            ("severity", incident.severity),
            ("summary", incident.summary.as_str()),
        ];
        (labels, 1_u64)
    });
    gauges(encoder, &INCIDENTS, incidents)
}
