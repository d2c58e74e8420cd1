//! Finds the snapshots and backups that retention would delete because of a change.

use std::collections::{BTreeMap, BTreeSet};

use super::group_backups::GroupBackups;
use super::groups::{self, Group};
use super::retention::expired;
use crate::ids::VolumeId;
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

/// Returns what the policies of `after` no longer keep, except what those of `before` were about to delete too.
/// `changed` are the volumes whose policies or labels differ.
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
        let parts = expired(before, group, &group_backups).into_values().flatten();
        expired_before.extend(parts.map(|(volume, item)| (volume, &group.policy.target, item.name)));
    }

    group_backups.update(after);
    let mut found = Vec::new();
    for group in containing(&new_groups, &affected) {
        let mut by_volume = BTreeMap::<VolumeId, BTreeSet<_>>::new();
        for (volume, item) in expired(after, group, &group_backups).into_values().flatten() {
            if !expired_before.contains(&(volume, &group.policy.target, item.name)) {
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

fn containing<'a, 'b>(
    groups: &'a [Group<'b>],
    volumes: &BTreeSet<VolumeId>,
) -> impl Iterator<Item = &'a Group<'b>> {
    groups.iter().filter(|group| group.members.iter().any(|member| volumes.contains(&member.id)))
}
