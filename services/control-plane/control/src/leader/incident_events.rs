//! Decides when incidents begin, worsen and end in the event log (CONTROL C88).

use std::collections::BTreeMap;
use std::time::Duration;

use crate::health::{
    Condition, Incident, IncidentKey, IncidentNotice, IncidentPhase, IncidentRecord, Observation, Severity,
};

/// How long a new leader waits for the reports from which it learns of an outage. No condition is recorded earlier, so
/// the outage gets the ID that the nodes have given it while it lasted.
const OUTAGE_KNOWN_AFTER: Duration = Duration::from_secs(4);

/// How long an incident must be absent. A fault that comes and goes more often is one incident.
const END_AFTER: Duration = Duration::from_secs(10);

/// Maximum number of changes in one command. The others follow with the next pass.
const CHANGES_MAX: usize = 32;

#[derive(Debug, Default)]
pub(super) struct IncidentEvents {
    /// Since when each recorded incident has had no condition.
    absent: BTreeMap<IncidentKey, Duration>,
}

impl IncidentEvents {
    /// Returns the changes to record. `has_lasted` says whether one of `conditions` is recorded, or is about to be.
    pub(super) fn plan(
        &mut self,
        observation: &Observation,
        conditions: &[Condition],
        has_lasted: impl Fn(&Condition) -> bool,
        elapsed: Duration,
    ) -> Vec<(IncidentKey, IncidentRecord)> {
        if elapsed < OUTAGE_KNOWN_AFTER {
            return Vec::new();
        }
        let mut changes = Vec::new();
        let mut last_id = observation.state.past_incidents.last_id;
        if let Some(outage) = observation.unrecorded_outage(elapsed) {
            last_id = outage.notice.id;
            changes.push((IncidentKey::Quorum, outage));
        }
        let incidents = observation.incidents(conditions);
        changes.extend(self.ends(observation, &incidents, elapsed));
        for incident in &incidents {
            // The seconds in which a failover makes volumes unavailable do not make an incident critical.
            let lasting = incident.conditions.iter().filter(|condition| has_lasted(condition));
            let Some(severity) = lasting.map(|condition| condition.kind.severity()).max() else { continue };
            let recorded =
                observation.state.incidents.values().find(|open| Some(open.notice.id) == incident.id);
            let notice = match recorded {
                None => {
                    last_id = last_id.next();
                    IncidentNotice {
                        severity,
                        ..incident.notice(last_id, IncidentPhase::Began, observation.now_ms)
                    }
                }
                Some(open)
                    if is_worse(incident, severity, &open.notice, has_lasted(&incident.cause))
                        || !observation.state.incidents.contains_key(&incident.key) =>
                {
                    let notice = incident.notice(open.notice.id, IncidentPhase::Worsened, observation.now_ms);
                    IncidentNotice { severity: severity.max(open.notice.severity), ..notice }
                }
                Some(_) => continue,
            };
            changes.push((incident.key.clone(), record_of(observation, incident, notice)));
        }
        changes.truncate(CHANGES_MAX);
        changes
    }

    fn ends(
        &mut self,
        observation: &Observation,
        incidents: &[Incident],
        elapsed: Duration,
    ) -> Vec<(IncidentKey, IncidentRecord)> {
        let before = std::mem::take(&mut self.absent);
        let is_conclusive = observation.conclusiveness_checker();
        let mut ends = Vec::new();
        for (key, open) in &observation.state.incidents {
            let continues = incidents.iter().any(|incident| incident.id == Some(open.notice.id));
            if continues || !is_conclusive(&open.object) {
                continue;
            }
            let since = before.get(key).copied().unwrap_or(elapsed);
            self.absent.insert(key.clone(), since);
            let absent_for = elapsed - since;
            if absent_for >= END_AFTER {
                let age_s = observation.now_ms.saturating_sub(open.notice.began_ms) / 1000;
                let notice = IncidentNotice {
                    phase: IncidentPhase::Ended,
                    lasted_s: age_s.saturating_sub(absent_for.as_secs()),
                    cause: String::new(),
                    activity: String::new(),
                    remedy: String::new(),
                    ..open.notice.clone()
                };
                ends.push((key.clone(), IncidentRecord { notice, ..open.clone() }));
            }
        }
        ends
    }
}

fn is_worse(
    incident: &Incident,
    severity: Severity,
    recorded: &IncidentNotice,
    has_cause_lasted: bool,
) -> bool {
    severity > recorded.severity || (has_cause_lasted && incident.has_worse_cause_than(recorded))
}

/// An incident keeps the object of its fault through the recovery, when only volumes have conditions.
fn record_of(observation: &Observation, incident: &Incident, notice: IncidentNotice) -> IncidentRecord {
    match observation.state.incidents.get(&incident.key) {
        Some(open) if !incident.has_worse_cause_than(&open.notice) => IncidentRecord {
            notice: IncidentNotice { kind: open.notice.kind.clone(), ..notice },
            ..open.clone()
        },
        _ => {
            let object = incident.cause.object.clone();
            IncidentRecord { notice, subject: object.describe(&observation.state), object }
        }
    }
}
