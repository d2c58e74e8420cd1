//! Incidents: the conditions that have one cause, told as one story (CONTROL C88).
//!
//! A dead server raises conditions on its node, on the quorum and on each of its volumes. Its incident leads with the
//! cause, and says what that affects, what Ashlar is doing, and what the operator should do. Like conditions, incidents
//! are computed by any member. Only their IDs and start times come from the leader's records.

mod attribution;
mod faults;
mod wording;

use std::cmp::Reverse;

use super::condition::Condition;
use super::incident_record::{IncidentId, IncidentKey, IncidentNotice, IncidentPhase, IncidentRecord};
use super::key::Object;
use super::kind::{Kind, Severity};
use super::observation::Observation;
use crate::nodes::SchedulingState;
use crate::state::Table;

/// How long the absence of a node that was shut down cleanly counts as planned. That is enough for a reboot.
const PLANNED_STOP_MS_MAX: u64 = 15 * 60 * 1000;

/// The conditions that have one cause. The texts are as in [`IncidentNotice`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Incident {
    pub key: IncidentKey,
    /// `None` until the leader has recorded it, a few seconds after its start.
    pub id: Option<IncidentId>,
    /// In milliseconds since the Unix epoch, if that is known.
    pub began_ms: Option<u64>,
    /// The highest severity of its conditions.
    pub severity: Severity,
    pub is_planned: bool,
    /// The condition that explains the others or, once that has cleared, the worst of them.
    pub cause: Condition,
    /// All of its conditions, most severe first.
    pub conditions: Vec<Condition>,
    pub summary: String,
    pub impact: String,
    pub activity: String,
    pub remedy: String,
}

impl Incident {
    /// Returns the only incident of a node that cannot take an observation; see [`super::member_failed`].
    pub fn of_failed_member(condition: &Condition) -> Self {
        Self {
            key: IncidentKey::Kind(condition.kind.name().to_owned()),
            id: None,
            began_ms: None,
            severity: condition.kind.severity(),
            is_planned: false,
            cause: condition.clone(),
            conditions: vec![condition.clone()],
            summary: "this node knows nothing about the cluster".to_owned(),
            impact: String::new(),
            activity: String::new(),
            remedy: condition.remedy.clone(),
        }
    }

    /// Describes the incident for the event log, as of `now_ms`.
    pub(crate) fn notice(&self, id: IncidentId, phase: IncidentPhase, now_ms: u64) -> IncidentNotice {
        let began_ms = self.began_ms.unwrap_or(now_ms);
        IncidentNotice {
            id,
            phase,
            severity: self.severity,
            is_planned: self.is_planned,
            kind: self.cause.kind.name().to_owned(),
            began_ms,
            lasted_s: now_ms.saturating_sub(began_ms) / 1000,
            summary: self.summary.clone(),
            cause: self.cause.cause.clone(),
            impact: self.impact.clone(),
            activity: self.activity.clone(),
            remedy: self.remedy.clone(),
        }
    }

    /// Returns whether the incident is no longer planned, or has a more serious cause than `recorded` says.
    pub(crate) fn has_worse_cause_than(&self, recorded: &IncidentNotice) -> bool {
        let is_more_serious = faults::is_more_serious(self.cause.kind, &recorded.kind);
        !self.is_planned && (recorded.is_planned || is_more_serious)
    }
}

impl Observation {
    /// Groups `conditions`, which are ordered as by [`Self::conditions`], into incidents. The most urgent comes first.
    pub fn incidents(&self, conditions: &[Condition]) -> Vec<Incident> {
        self.incidents_with(&self.state.incidents, conditions)
    }

    /// Like [`Self::incidents`], for a project. It sees only some conditions, and none of the cluster's records.
    pub fn project_incidents(&self, conditions: &[Condition]) -> Vec<Incident> {
        let incidents = self.incidents_with(&Table::default(), conditions);
        incidents.into_iter().map(|incident| Incident { id: None, ..incident }).collect()
    }

    /// Describes the outage of the control plane, if this node has no leader. A later leader records the outage under
    /// the same ID, unless only this node was cut off.
    pub fn outage(&self) -> Option<IncidentNotice> {
        if self.has_leader {
            return None;
        }
        let incidents = self.incidents(&self.conditions());
        let outage = incidents.iter().find(|incident| incident.key == IncidentKey::Quorum)?;
        Some(outage.notice(outage.id?, IncidentPhase::Began, self.now_ms))
    }

    fn incidents_with(
        &self,
        open: &Table<IncidentKey, IncidentRecord>,
        conditions: &[Condition],
    ) -> Vec<Incident> {
        let groups = attribution::group(&self.state, open, conditions);
        let mut emptied = Vec::from_iter(open.iter().filter(|(key, _)| !groups.contains_key(key)));
        let mut incidents = Vec::new();
        for (key, members) in groups {
            let record = open.get(&key).or_else(|| take_predecessor(&mut emptied, &key, &members));
            incidents.push(self.describe_incident(key, record, &members));
        }
        incidents.sort_by_key(|incident| {
            let is_outage = incident.key == IncidentKey::Quorum;
            let rank = faults::rank(incident.cause.kind.name());
            (Reverse(is_outage), Reverse(incident.severity), incident.is_planned, rank)
        });
        incidents
    }

    fn describe_incident(
        &self,
        key: IncidentKey,
        record: Option<&IncidentRecord>,
        members: &[&Condition],
    ) -> Incident {
        let state = &self.state;
        let worst = members[0];
        let root = match key {
            IncidentKey::Quorum => members.iter().find(|condition| condition.kind == Kind::NoLeader),
            IncidentKey::Kind(ref name) => members.iter().find(|condition| condition.kind.name() == name),
            _ => {
                let found = members.iter().filter(|condition| faults::fault_of(condition.kind).is_some());
                found.min_by_key(|condition| faults::rank(condition.kind.name()))
            }
        };
        let cause = root.copied().unwrap_or(worst);
        let (summary, summarized) = match record {
            Some(record) if root.is_none() => (
                format!("volumes are still recovering from the fault or absence of {}", record.subject),
                None,
            ),
            _ => (wording::summary(state, cause, members), Some(cause.kind)),
        };
        let mut incident = Incident {
            id: record.map(|record| record.notice.id),
            began_ms: record.map(|record| record.notice.began_ms),
            severity: worst.kind.severity(),
            is_planned: self.is_planned(cause, record),
            cause: cause.clone(),
            conditions: members.iter().copied().cloned().collect(),
            summary,
            impact: wording::impact(state, summarized, members),
            activity: wording::activity(cause, members),
            remedy: wording::remedy(state, cause, members),
            key,
        };
        if incident.key == IncidentKey::Quorum {
            incident.id = Some(state.past_incidents.last_id.next());
            incident.began_ms = self.leader_gap().map(|gap| self.now_ms.saturating_sub(gap.seconds * 1000));
        }
        incident
    }

    fn is_planned(&self, cause: &Condition, record: Option<&IncidentRecord>) -> bool {
        let node = match cause.object {
            Object::Node(id) => self.state.nodes.get(&id),
            _ => None,
        };
        match (cause.kind, node) {
            (Kind::NodeCordoned, _) => true,
            (Kind::NodeDown, Some(node)) => {
                let age_ms = record.map_or(0, |record| self.now_ms.saturating_sub(record.notice.began_ms));
                let is_expected = node.scheduling != SchedulingState::Ready || age_ms < PLANNED_STOP_MS_MAX;
                node.maintenance.is_some() || (node.is_stopping && is_expected)
            }
            // These occur while a node stops or starts.
            (Kind::NodeStatusUnknown | Kind::MemberLagging, Some(node)) if node.is_stopping => true,
            (Kind::NodeStatusUnknown | Kind::MemberLagging, _) => is_recorded_as_planned(record),
            (kind, _) => faults::fault_of(kind).is_none() && is_recorded_as_planned(record),
        }
    }
}

/// Finds the incident that `members` formed while their cause was unknown. A lost link, for example, is diagnosed some
/// seconds after it has cost replicas. The incident continues under the new `key`.
fn take_predecessor<'a>(
    emptied: &mut Vec<(&IncidentKey, &'a IncidentRecord)>,
    key: &IncidentKey,
    members: &[&Condition],
) -> Option<&'a IncidentRecord> {
    // An outage has its number before it is recorded.
    if *key == IncidentKey::Quorum {
        return None;
    }
    let position = emptied.iter().position(|(old, _)| {
        matches!(old, IncidentKey::Kind(name) if members.iter().any(|member| member.kind.name() == name))
    })?;
    Some(emptied.remove(position).1)
}

fn is_recorded_as_planned(record: Option<&IncidentRecord>) -> bool {
    record.is_some_and(|record| record.notice.is_planned)
}
