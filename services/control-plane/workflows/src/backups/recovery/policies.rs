//! The policies that a recovery brings back. Each description has copies of those that covered its volume.

use std::collections::BTreeMap;

use ashlar_control::backups::VolumeDescription;
use ashlar_control::ids::VolumeId;
use ashlar_control::policies::{Assignment, Policy, PolicyScope};
use ashlar_control::state::State;

use super::selection::Selected;

/// What the descriptions of all selected volumes say about shared policies.
pub(super) struct PolicyCatalog {
    /// The name of the target in this cluster.
    target: String,
    /// The newest copy of each. A description is outdated if its cluster was lost before it could store the next.
    newest: BTreeMap<String, Policy>,
    /// The names that volumes get in this cluster, by those that they had.
    names: BTreeMap<String, String>,
}

impl PolicyCatalog {
    pub(super) fn new(target: &str, all: &[Selected<'_>]) -> Self {
        let mut newest = BTreeMap::<String, Policy>::new();
        let described = all.iter().filter_map(|selected| selected.source.settings());
        for policy in described.flat_map(|description| &description.policies) {
            let is_newer = newest.get(&policy.key()).is_none_or(|known| known.updated_ms < policy.updated_ms);
            if policy.scope != PolicyScope::Own && is_newer {
                newest.insert(policy.key(), policy.clone());
            }
        }
        let names = all.iter().map(|one| (one.source.series.display_name().to_owned(), one.name.clone()));
        Self { target: target.to_owned(), newest, names: names.collect() }
    }

    /// Returns a policy of a description as it would be in this cluster, or `None` if it is for another target.
    pub(super) fn translate(&self, description: &VolumeDescription, policy: &Policy) -> Option<Policy> {
        let shared = if policy.scope == PolicyScope::Own { None } else { self.newest.get(&policy.key()) };
        let mut policy = shared.unwrap_or(policy).clone();
        if let Some(target) = &mut policy.target {
            if *target != description.target {
                return None;
            }
            target.clone_from(&self.target);
        }
        if let PolicyScope::Volumes(names) = &mut policy.scope {
            *names = names.iter().map(|name| self.names.get(name).unwrap_or(name).clone()).collect();
        }
        Some(policy)
    }
}

/// Returns whether a policy with this name and target covers a volume.
pub(super) fn covers(state: &State, volume: VolumeId, policy: &Policy) -> bool {
    let mut assigned = state.volumes.get(&volume).into_iter().flat_map(|volume| &volume.policies);
    assigned.any(|assignment| assignment.policy.is(&policy.name, policy.target.as_deref()))
}

/// Returns whether a volume has a backup policy of the same name that would delete backups which `policy` has kept.
pub(super) fn is_replaced_by_stricter(assigned: &[Assignment], policy: &Policy) -> bool {
    let is_stricter = |own: &Assignment| {
        own.policy.is(&policy.name, policy.target.as_deref())
            && own.policy.retention.keeps_less_than(&policy.retention)
    };
    policy.target.is_some() && assigned.iter().any(is_stricter)
}

/// Returns whether a recovery would create the policy.
pub(super) fn is_missing(state: &State, volume: VolumeId, policy: &Policy) -> bool {
    match policy.scope {
        PolicyScope::Own => !covers(state, volume, policy),
        _ => !state.policies.contains_key(&policy.key()),
    }
}

#[cfg(test)]
mod tests {

    use ashlar_control::policies::{Retention, Timing};

    use super::*;

    fn policy(name: &str, keep: u32) -> Policy {
        Policy {
            name: name.to_owned(),
            project: None,
            scope: PolicyScope::Own,
            target: Some("offsite".to_owned()),
            timing: Timing::Interval(60),
            time_zone: "UTC".to_owned(),
            window_s: 0,
            retention: Retention { last: keep, ..Retention::default() },
            group_by: None,
            updated_ms: 0,
        }
    }

    #[test]
    fn only_a_policy_of_the_same_name_that_keeps_less_endangers_adopted_backups() {
        let assigned = [Assignment { policy: policy("nightly", 7).into(), since_ms: 0, last_ms: 0 }];
        assert!(is_replaced_by_stricter(&assigned, &policy("nightly", 8)));
        assert!(!is_replaced_by_stricter(&assigned, &policy("nightly", 7)));
        assert!(!is_replaced_by_stricter(&assigned, &policy("other", 8)));
    }
}
