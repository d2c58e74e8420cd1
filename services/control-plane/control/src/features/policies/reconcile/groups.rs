//! The sets of volumes that a policy treats as one.

use std::collections::BTreeMap;

use crate::ids::VolumeId;
use crate::policies::Policy;
use crate::state::State;
use crate::volumes::Volume;

#[derive(Debug, Clone, Copy)]
pub(super) struct Member<'a> {
    pub(super) id: VolumeId,
    pub(super) volume: &'a Volume,
    /// The time of its last run, in milliseconds since the Unix epoch.
    pub(super) last_ms: u64,
}

/// Identifies a group from one pass to the next.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct GroupKey {
    first: VolumeId,
    name: String,
    target: Option<String>,
}

/// The volumes that share the value of a policy's label, or a single volume. Never empty.
#[derive(Debug)]
pub(super) struct Group<'a> {
    pub(super) policy: &'a Policy,
    pub(super) members: Vec<Member<'a>>,
    /// The volumes that will be members once they are complete.
    pub(super) incomplete: Vec<Member<'a>>,
}

impl<'a> Group<'a> {
    pub(super) fn first(&self) -> Member<'a> {
        self.members[0]
    }

    pub(super) fn key(&self) -> GroupKey {
        GroupKey {
            first: self.first().id,
            name: self.policy.name.clone(),
            target: self.policy.target.clone(),
        }
    }

    /// Returns the time of the last run that included all members.
    pub(super) fn last_ms(&self) -> u64 {
        self.members.iter().map(|member| member.last_ms).min().unwrap_or(0)
    }
}

/// Returns what the members of a group have in common. That includes the project, because anyone can set any label.
fn identity<'a>(policy: &'a Policy, volume: &'a Volume, value: &'a str) -> [&'a str; 4] {
    [policy.project.as_deref().unwrap_or_default(), &policy.name, volume.project(), value]
}

/// Returns the groups of all policies. Volumes that are incomplete or standbys are not members.
pub(super) fn all(state: &State) -> Vec<Group<'_>> {
    all_without(state, |volume| volume.contents.awaits_population())
}

/// Returns the groups as they will be once all volumes are complete.
pub(super) fn eventual(state: &State) -> Vec<Group<'_>> {
    all_without(state, |_| false)
}

fn all_without(state: &State, is_incomplete: fn(&Volume) -> bool) -> Vec<Group<'_>> {
    let mut groups = Vec::<Group<'_>>::new();
    let mut positions = BTreeMap::new();
    for (&id, volume) in state.volumes.iter().filter(|(_, volume)| !is_incomplete(volume)) {
        for assignment in &volume.policies {
            let policy = assignment.policy.as_ref();
            let member = Member { id, volume, last_ms: assignment.last_ms };
            let position = match policy.group_of(&volume.spec.labels) {
                Some(value) => *positions.entry(identity(policy, volume, value)).or_insert(groups.len()),
                None => groups.len(),
            };
            match groups.get_mut(position) {
                Some(group) => group.members.push(member),
                None => groups.push(Group { policy, members: vec![member], incomplete: Vec::new() }),
            }
        }
    }
    for (&id, volume) in state.volumes.iter().filter(|(_, volume)| is_incomplete(volume)) {
        for assignment in &volume.policies {
            let policy = assignment.policy.as_ref();
            if let Some(value) = policy.group_of(&volume.spec.labels)
                && let Some(&position) = positions.get(&identity(policy, volume, value))
            {
                groups[position].incomplete.push(Member { id, volume, last_ms: assignment.last_ms });
            }
        }
    }
    groups
}
