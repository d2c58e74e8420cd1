//! The texts of an incident.

use std::collections::BTreeSet;

use super::faults;
use crate::health::condition::Condition;
use crate::health::key::Object;
use crate::health::kind::{Kind, Severity};
use crate::state::State;

/// Maximum number of objects that a text names.
const NAMES_MAX: usize = 3;

/// Names the first few objects.
fn names<'a>(state: &State, objects: impl IntoIterator<Item = &'a Object>) -> String {
    let mut objects = objects.into_iter();
    let mut names = Vec::from_iter(objects.by_ref().take(NAMES_MAX).map(|object| object.name(state)));
    if objects.next().is_some() {
        names.push("...".to_owned());
    }
    names.join(", ")
}

/// Returns how a volume with a condition of this kind is described, if there is a plain word for it.
fn adjective(kind: Kind) -> Option<&'static str> {
    Some(match kind {
        Kind::VolumeUnavailable => "unavailable",
        Kind::VolumeLocked => "locked",
        Kind::VolumeStatusUnknown => "in an unknown state",
        Kind::VolumeStalled => "stalled",
        Kind::HostPathMissing => "unreachable for a host",
        Kind::VolumeIoErrors => "not completing requests",
        Kind::VolumeDataLost => "missing data",
        Kind::VolumeDegraded => "degraded",
        Kind::VolumeResyncing => "resyncing",
        Kind::VolumeSlow | Kind::VolumeCongested => "slow",
        _ => return None,
    })
}

/// Describes conditions of one kind, such as `2 volumes are degraded (a, b)`.
fn describe_kind(state: &State, same: &[&Condition]) -> String {
    let Condition { kind, object, .. } = same[0];
    let count = same.len();
    let subject = object.describe(state);
    let names = names(state, same.iter().map(|condition| &condition.object));
    match (adjective(*kind), faults::fault_of(*kind)) {
        (Some(adjective), _) if count == 1 => format!("{subject} is {adjective}"),
        (Some(adjective), _) => format!("{count} volumes are {adjective} ({names})"),
        (_, Some(fault)) if count == 1 => format!("{subject} {}", fault.predicate),
        (_, Some(fault)) => format!("{subject} {}, and {} more likewise", fault.predicate, count - 1),
        _ if *kind == Kind::QuorumAtRisk => "the control plane cannot lose another voter".to_owned(),
        _ if count == 1 => format!("{subject} has {}", kind.name()),
        _ => format!("{count} {}s have {} ({names})", object.type_name(), kind.name()),
    }
}

/// Describes `cause`, and the conditions of its kind among `all`, in a few words.
pub(super) fn summary(state: &State, cause: &Condition, all: &[&Condition]) -> String {
    if cause.kind == Kind::NoLeader {
        return summarize_outage(state, &cause.caused_by);
    }
    let same = Vec::from_iter(all.iter().copied().filter(|condition| condition.kind == cause.kind));
    describe_kind(state, &same)
}

fn summarize_outage(state: &State, missing: &BTreeSet<Object>) -> String {
    let names = names(state, missing);
    match missing.len() {
        0 => "the control plane has no leader".to_owned(),
        1 => format!("the control plane has no quorum, because node {names} is unreachable"),
        _ => format!("the control plane has no quorum, because nodes {names} are unreachable"),
    }
}

/// Describes the conditions besides those that the summary covers. `all` is grouped by kind.
pub(super) fn impact(state: &State, summarized: Option<Kind>, all: &[&Condition]) -> String {
    let is_effect = |kind: Kind| match kind {
        Kind::NodeDown => false,
        Kind::ReconcileFailing | Kind::NodeCordoned => false,
        kind => Some(kind) != summarized,
    };
    let effects = all.chunk_by(|a, b| a.kind == b.kind).filter(|same| is_effect(same[0].kind));
    Vec::from_iter(effects.map(|same| describe_kind(state, same))).join("; ")
}

pub(super) fn activity(cause: &Condition, all: &[&Condition]) -> String {
    let mut parts = Vec::new();
    if cause.kind == Kind::NoLeader {
        parts.push("serves the volumes whose primary and replicas are reachable, but cannot fail over");
    }
    parts.extend(faults::fault_of(cause.kind).map(|fault| fault.activity).filter(|text| !text.is_empty()));
    if all.iter().any(|condition| condition.kind == Kind::VolumeResyncing) {
        parts.push("is restoring redundancy now");
    }
    parts.join("; ")
}

/// Returns the remedy of the cause. A critical effect may have a way out of its own, so that of the first is added.
pub(super) fn remedy(state: &State, cause: &Condition, all: &[&Condition]) -> String {
    let is_critical_effect = |condition: &&&Condition| {
        condition.kind.severity() == Severity::Critical && matches!(condition.object, Object::Volume(_))
    };
    match all.iter().find(is_critical_effect) {
        Some(effect) if cause.kind.severity() != Severity::Critical => {
            format!("{}; for {}: {}", cause.remedy, effect.object.describe(state), effect.remedy)
        }
        _ => cause.remedy.clone(),
    }
}
