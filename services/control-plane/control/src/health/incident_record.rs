//! What the replicated state keeps of incidents (CONTROL C88).

use std::fmt;

use serde::{Deserialize, Serialize};

use super::key::Object;
use super::kind::Severity;
use crate::ids::{DeviceId, NodeId};

/// The number of an incident. A cluster counts them from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct IncidentId(pub u64);

impl IncidentId {
    pub(crate) fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl fmt::Display for IncidentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// What identifies an incident while it lasts, although its conditions change.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IncidentKey {
    /// The control plane has no leader.
    Quorum,
    Node(NodeId),
    Device(DeviceId),
    /// Links have failed or are slow. One cable or switch shows at several nodes.
    Network,
    /// Pools are short of space. Those that mirror each other fill up together.
    Space,
    /// The conditions of this kind that no fault explains.
    Kind(String),
}

/// The step in an incident's life that an event records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IncidentPhase {
    Began,
    /// It has become critical, has a more serious cause, or is no longer planned.
    Worsened,
    /// For a loss of the quorum, this is the only event.
    Ended,
}

/// An incident as the event log and notifications describe it. The texts are lowercase and have no final period.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IncidentNotice {
    pub id: IncidentId,
    pub phase: IncidentPhase,
    /// The highest severity so far.
    pub severity: Severity,
    /// Whether an operator has caused it, by maintenance, a drain or a shutdown.
    pub is_planned: bool,
    /// The name of the cause's kind of condition.
    pub kind: String,
    /// Cluster time in milliseconds since the Unix epoch.
    pub began_ms: u64,
    /// The time from `began_ms` to this notice.
    pub lasted_s: u64,
    /// The cause in a few words, such as `node a is down`.
    pub summary: String,
    /// The details of the cause.
    pub cause: String,
    /// What it affects, or has affected. Empty if nothing else is.
    pub impact: String,
    /// What Ashlar is doing about it. Empty if nothing, and at the end.
    pub activity: String,
    /// What the operator should do. Empty at the end.
    pub remedy: String,
}

impl fmt::Display for IncidentNotice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { id, summary, cause, impact, .. } = self;
        let label = match self.severity {
            Severity::Warning if self.is_planned => "planned",
            severity => severity.name(),
        };
        write!(f, "incident {id} ({label}) ")?;
        match self.phase {
            IncidentPhase::Began => f.write_str("began")?,
            IncidentPhase::Worsened => f.write_str("has worsened")?,
            IncidentPhase::Ended => write!(f, "ended after {}", describe_duration(self.lasted_s))?,
        }
        write!(f, ": {summary}")?;
        if !cause.is_empty() {
            write!(f, " ({cause})")?;
        }
        if !impact.is_empty() {
            write!(f, "; {impact}")?;
        }
        Ok(())
    }
}

fn describe_duration(seconds: u64) -> String {
    match seconds {
        ..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} hours", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// An incident whose start is in the event log, or a change of one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IncidentRecord {
    /// Its latest event.
    pub notice: IncidentNotice,
    /// The object of its cause. The incident does not end while that cannot be observed.
    pub object: Object,
    /// The type and name that the object had, which outlast its removal.
    pub subject: String,
}

/// What is remembered of the incidents that have ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PastIncidents {
    /// The highest ID that has been used.
    pub last_id: IncidentId,
    /// When the latest loss of the quorum was recorded, in milliseconds since the Unix epoch.
    pub outage_recorded_ms: u64,
}
