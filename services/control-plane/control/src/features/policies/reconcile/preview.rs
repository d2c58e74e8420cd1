//! Finds the snapshots and backups that retention would delete because of a change.

use std::collections::{BTreeMap, BTreeSet};

use super::group_backups::GroupBackups;
use super::groups::{self, Group};
use super::retention::expired;
use crate::ids::VolumeId;
use crate::policies::{Calendar, Policy, calendar};
use crate::state::State;

/// What one policy deletes of one volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Expiring {
    pub volume: String,
    /// The full name of the policy.
    pub policy: String,
    /// The target of backups, or `None` for snapshots.
    pub target: Option<String>,
    /// The names of the snapshots or backups, oldest first.
    pub names: Vec<String>,
}

/// Returns what the policies of `after` no longer keep, or displace with additional runs, except what those of `before`
/// were about to delete too. `changed` are the volumes whose policies or labels differ.
pub(crate) fn newly_expiring(before: &State, after: &State, changed: &BTreeSet<VolumeId>) -> Vec<Expiring> {
    if changed.is_empty() {
        return Vec::new();
    }
    // What a group keeps depends on who its members are.
    let [old_groups, new_groups] = [before, after].map(groups::eventual);
    let companions = containing(&old_groups, changed).chain(containing(&new_groups, changed));
    let affected = BTreeSet::from_iter(companions.flat_map(|group| &group.members).map(|member| member.id));

    let mut group_backups = GroupBackups::default();
    group_backups.update(before);
    let mut expired_before = BTreeSet::new();
    for group in containing(&old_groups, &affected) {
        let parts = expired(before, group, &group_backups, 0).into_values().flatten();
        expired_before.extend(parts.map(|(volume, item)| (volume, &group.policy.target, item.name)));
    }

    group_backups.update(after);
    let mut found = Vec::new();
    let mut pace = Pace { before, calendar: Calendar::new(after.now_ms), compared: Vec::new() };
    for group in containing(&new_groups, &affected) {
        let mut by_volume = BTreeMap::<VolumeId, BTreeSet<_>>::new();
        let runs = expired(after, group, &group_backups, pace.further_runs(group));
        for (volume, item) in runs.into_values().flatten() {
            if !item.name.is_empty() && !expired_before.contains(&(volume, &group.policy.target, item.name)) {
                by_volume.entry(volume).or_default().insert((item.created_ms, item.name));
            }
        }
        for (volume, items) in by_volume {
            let volume = after.volume_name(volume);
            found.push(Expiring {
                policy: group.policy.full_name(&volume),
                volume,
                target: group.policy.target.clone(),
                names: items.into_iter().map(|(_, name)| name.to_owned()).collect(),
            });
        }
    }
    found
}

/// Finds the runs that a change of times adds. They displace what exists sooner than the old times would have: a daily
/// policy that keeps 30 backups loses all of them in half an hour if it then runs every minute.
struct Pace<'a> {
    before: &'a State,
    calendar: Calendar<'a>,
    /// The additional runs of each old and new policy, which thousands of groups can share.
    compared: Vec<([&'a Policy; 2], usize)>,
}

impl<'a> Pace<'a> {
    fn further_runs(&mut self, group: &Group<'a>) -> usize {
        let new = group.policy;
        let first = group.first();
        let Some(volume) = self.before.volumes.get(&first.id) else { return 0 };
        let mut policies = volume.policies.iter().map(|assignment| assignment.policy.as_ref());
        let Some(old) = policies.find(|old| old.is(&new.name, new.target.as_deref())) else { return 0 };
        let [was_due, is_due] = [(old, volume), (new, first.volume)].map(|(policy, volume)| {
            self.calendar.runs(policy, first.id, volume).is_ok_and(|runs| group.last_ms() < runs.latest_ms)
        });
        let additional = match self.compared.iter().find(|(pair, _)| *pair == [old, new]) {
            Some((_, count)) => *count,
            None => {
                let count = calendar::additional_runs(old, new, self.calendar.now_ms());
                self.compared.push(([old, new], count));
                count
            }
        };
        additional + usize::from(is_due && !was_due)
    }
}

fn containing<'a, 'b>(
    groups: &'a [Group<'b>],
    volumes: &BTreeSet<VolumeId>,
) -> impl Iterator<Item = &'a Group<'b>> {
    groups.iter().filter(|group| group.members.iter().any(|member| volumes.contains(&member.id)))
}
