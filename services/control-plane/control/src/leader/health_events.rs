//! Records the changes of health that last, which turns them into events (CONTROL C16, C88).

use std::collections::BTreeMap;
use std::time::Duration;

use super::incident_events::IncidentEvents;
use crate::health::{self, Condition, ConditionKey, HealthChanges, LISTED_PER_KIND_MAX, Observation};
use crate::ids::VolumeId;
use crate::raft::{Member, Storage};
use crate::revision::{ReportsRevision, StateRevision};
use crate::{Command, Entry, trash};

/// Volumes evaluated per tick, so that a large cluster does not delay heartbeats.
const VOLUMES_PER_TICK: usize = 128;

/// Minimum time between passes.
const INTERVAL: Duration = Duration::from_secs(2);

/// How long the conditions of volumes are reused while nothing changes. Time alone can raise a few of them.
const REUSE_MAX: Duration = Duration::from_secs(10);

/// How long a change must last. Keeps switchovers and the opening of new volumes out of the event log.
const RECORD_AFTER: Duration = Duration::from_secs(4);

/// The start of a visit of all volumes.
#[derive(Debug, Clone, Copy)]
struct Visit {
    at: Duration,
    state_revision: StateRevision,
    reports_revision: ReportsRevision,
}

impl Visit {
    /// A fault of a node or device changes neither revision at first, but raises a condition of its own.
    fn is_reusable_for(self, next: Self) -> bool {
        self.state_revision == next.state_revision
            && self.reports_revision == next.reports_revision
            && next.at < self.at + REUSE_MAX
    }
}

#[derive(Debug, Default)]
pub(super) struct HealthEvents {
    last_pass: Duration,
    last_visit: Option<Visit>,
    /// The volumes that have yet to be visited, and the conditions of the others.
    remaining: Vec<VolumeId>,
    found: Vec<Condition>,
    /// Since when each condition has differed from its record.
    changes: BTreeMap<ConditionKey, Duration>,
    incidents: IncidentEvents,
}

impl HealthEvents {
    pub(super) fn tick<S: Storage>(&mut self, member: &mut Member<S>, now_ms: u64, elapsed: Duration) {
        if self.remaining.is_empty() {
            if elapsed < self.last_pass + INTERVAL {
                return;
            }
            self.last_pass = elapsed;
            let state = member.state();
            let visit = Visit {
                at: elapsed,
                state_revision: state.revision,
                reports_revision: member.reports().revision(),
            };
            if !self.changes.is_empty() || !self.last_visit.is_some_and(|last| last.is_reusable_for(visit)) {
                self.last_visit = Some(visit);
                self.found.clear();
                self.remaining.extend(trash::monitored_volumes(state));
            }
        }
        let observation = Observation::new(member, now_ms);
        let conditions = observation.volume_checker();
        for id in self.remaining.split_off(self.remaining.len().saturating_sub(VOLUMES_PER_TICK)) {
            self.found.extend(conditions(id));
        }
        if self.remaining.is_empty()
            && let Some(command) = self.plan(&observation, elapsed)
        {
            // A command that is not applied is planned again.
            drop(member.propose(&Entry { now_ms, request: None, command }));
        }
    }

    fn plan(&mut self, observation: &Observation, elapsed: Duration) -> Option<Command> {
        let recorded = &observation.state.conditions;
        let before = std::mem::take(&mut self.changes);
        let mut conditions = observation.infrastructure_conditions();
        conditions.extend(self.found.iter().cloned());
        let conditions = health::sorted(conditions);
        let current = BTreeMap::from_iter(conditions.iter().map(|found| (found.key(), &found.cause)));
        let mut raised = Vec::new();
        let mut cleared = Vec::new();
        let mut counts = BTreeMap::<&str, usize>::new();
        let is_conclusive = observation.conclusiveness_checker();
        for key in recorded.keys() {
            *counts.entry(&key.kind).or_default() += 1;
            if !current.contains_key(key)
                && is_conclusive(&key.object)
                && is_due(key, &before, &mut self.changes, elapsed)
            {
                cleared.push(key.clone());
            }
        }
        for (key, cause) in current.iter().filter(|(key, _)| !recorded.contains_key(*key)) {
            let count = counts.entry(&key.kind).or_default();
            *count += 1;
            if *count <= LISTED_PER_KIND_MAX && is_due(key, &before, &mut self.changes, elapsed) {
                raised.push((key.clone(), (*cause).clone()));
            }
        }
        let has_lasted = |condition: &Condition| {
            let key = condition.key();
            recorded.contains_key(&key) || raised.iter().any(|(new, _)| *new == key)
        };
        let incidents = self.incidents.plan(observation, &conditions, has_lasted, elapsed);
        let changes = HealthChanges { incidents, raised, cleared };
        (changes != HealthChanges::default()).then_some(Command::RecordHealth(changes))
    }
}

/// Whether the change of a condition has lasted long enough to be recorded. If not, adds its start to `waiting`.
fn is_due(
    key: &ConditionKey,
    before: &BTreeMap<ConditionKey, Duration>,
    waiting: &mut BTreeMap<ConditionKey, Duration>,
    elapsed: Duration,
) -> bool {
    let since = before.get(key).copied().unwrap_or(elapsed);
    let is_due = elapsed >= since + RECORD_AFTER;
    if !is_due {
        waiting.insert(key.clone(), since);
    }
    is_due
}
