//! Decides which incident each condition belongs to.
//!
//! The first of these rules that applies wins:
//!
//! 1. Without a leader, what concerns unreachable nodes or the control plane is part of that outage.
//! 2. A [fault](super::faults) has an incident of its own.
//! 3. A condition that blames an object follows the fault of that object, of its node, or of a device in it.
//! 4. If that fault has ended, it follows the incident that is still open, so that an incident includes the recovery.
//! 5. A rebuild blames only its destination, so it follows any incident that has cost replicas.
//! 6. A failing task follows the problem of its volume or node.
//! 7. What remains is grouped by kind.

use std::collections::BTreeMap;

use super::faults;
use crate::health::condition::Condition;
use crate::health::incident_record::{IncidentKey, IncidentRecord};
use crate::health::key::Object;
use crate::health::kind::{Kind, Severity};
use crate::state::{State, Table};

/// An incident that could explain a condition. The least is the best.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    has_ended: bool,
    rank: usize,
    key: IncidentKey,
}

struct Causes<'a> {
    state: &'a State,
    open: &'a Table<IncidentKey, IncidentRecord>,
    has_leader: bool,
    /// The best candidate for each object that has one. A device's is also that of its pool.
    by_object: BTreeMap<Object, Candidate>,
    /// The best candidate that has cost replicas.
    of_rebuilds: Option<Candidate>,
    is_space_short: bool,
}

/// Groups `conditions`, and keeps their order within each group. `open` has the recorded incidents.
pub(super) fn group<'a>(
    state: &State,
    open: &Table<IncidentKey, IncidentRecord>,
    conditions: &'a [Condition],
) -> BTreeMap<IncidentKey, Vec<&'a Condition>> {
    let causes = Causes::new(state, open, conditions);
    let keys = Vec::from_iter(conditions.iter().map(|condition| causes.incident_of(condition)));
    let mut blocking = BTreeMap::new();
    for (condition, key) in conditions.iter().zip(&keys) {
        if blocks_tasks(condition) {
            blocking.entry(&condition.object).or_insert(key);
        }
    }
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for (condition, own_key) in conditions.iter().zip(&keys) {
        let key = match blocking.get(&condition.object) {
            Some(key) if condition.kind == Kind::ReconcileFailing => key,
            _ => own_key,
        };
        groups.entry(key.clone()).or_default().push(condition);
    }
    groups
}

fn is_lack_of_redundancy(kind: Kind) -> bool {
    matches!(kind, Kind::VolumeDegraded | Kind::VolumeResyncing)
}

fn blocks_tasks(condition: &Condition) -> bool {
    match condition.object {
        Object::Volume(_) => {
            condition.kind.severity() == Severity::Critical || is_lack_of_redundancy(condition.kind)
        }
        Object::Node(_) => faults::fault_of(condition.kind).is_some(),
        _ => false,
    }
}

impl<'a> Causes<'a> {
    fn new(state: &'a State, open: &'a Table<IncidentKey, IncidentRecord>, conditions: &[Condition]) -> Self {
        let has_leader = conditions.iter().all(|condition| condition.kind != Kind::NoLeader);
        let mut causes = Self {
            state,
            open,
            has_leader,
            by_object: BTreeMap::new(),
            of_rebuilds: None,
            is_space_short: false,
        };
        for condition in conditions {
            let Some(key) = causes.incident_of_fault(condition) else { continue };
            causes.is_space_short |= key == IncidentKey::Space;
            let kind = condition.kind.name();
            causes.add(
                &condition.object,
                kind,
                Candidate { has_ended: false, rank: faults::rank(kind), key },
            );
        }
        for (key, record) in open {
            let kind = &record.notice.kind;
            if !matches!(key, IncidentKey::Kind(_)) {
                let candidate = Candidate { has_ended: true, rank: faults::rank(kind), key: key.clone() };
                causes.add(&record.object, kind, candidate);
            }
        }
        causes
    }

    fn add(&mut self, object: &Object, kind: &str, candidate: Candidate) {
        if faults::loses_replicas(kind) && self.of_rebuilds.as_ref().is_none_or(|best| candidate < *best) {
            self.of_rebuilds = Some(candidate.clone());
        }
        for object in [Some(object.clone()), self.pool_of(object)].into_iter().flatten() {
            if self.by_object.get(&object).is_none_or(|best| candidate < *best) {
                self.by_object.insert(object, candidate.clone());
            }
        }
    }

    fn pool_of(&self, object: &Object) -> Option<Object> {
        let Object::Device(id) = object else { return None };
        self.state.devices.get(id).map(|device| Object::Pool(device.pool))
    }

    fn incident_of_fault(&self, condition: &Condition) -> Option<IncidentKey> {
        let is_about_contact = matches!(
            condition.kind,
            Kind::NoLeader | Kind::NodeDown | Kind::NodeStatusUnknown | Kind::MemberLagging
        );
        if !self.has_leader && is_about_contact {
            return Some(IncidentKey::Quorum);
        }
        faults::incident_of(condition)
    }

    fn incident_of(&self, condition: &Condition) -> IncidentKey {
        let by_kind = IncidentKey::Kind(condition.kind.name().to_owned());
        let known = self.incident_of_fault(condition).or_else(|| self.blamed_incident(condition));
        match known {
            Some(key) => key,
            // What was there before is no consequence of a new fault.
            None if self.open.contains_key(&by_kind) => by_kind,
            None => self.likely_incident(condition.kind).unwrap_or(by_kind),
        }
    }

    fn blamed_incident(&self, condition: &Condition) -> Option<IncidentKey> {
        let mut candidates = Vec::new();
        for object in &condition.caused_by {
            candidates.extend(self.by_object.get(object));
            if let Some(node) = object.node(self.state) {
                candidates.extend(self.by_object.get(&Object::Node(node)));
            }
        }
        candidates.into_iter().min().map(|best| best.key.clone())
    }

    fn likely_incident(&self, kind: Kind) -> Option<IncidentKey> {
        let of_rebuilds = self.of_rebuilds.as_ref().map(|best| best.key.clone());
        match kind {
            Kind::VolumeUnavailable | Kind::VolumeStatusUnknown | Kind::VolumeStalled if !self.has_leader => {
                Some(IncidentKey::Quorum)
            }
            Kind::SpareCapacityLow if self.is_space_short => Some(IncidentKey::Space),
            Kind::SpareCapacityLow | Kind::RebuildSlow => of_rebuilds,
            kind if is_lack_of_redundancy(kind) => of_rebuilds,
            _ => None,
        }
    }
}
