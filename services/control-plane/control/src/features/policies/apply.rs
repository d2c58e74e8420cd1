//! Sets policies, and keeps the copies in the records of volumes up to date (BACKUP B19).
//!
//! Nothing here evaluates a cron expression or a time zone, because versions may differ in their zone databases.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::queries::{has_label, has_opted_out};
use super::{Assignment, Policy, PolicyCommand, PolicyRef, PolicyScope, Timing};
use crate::backups;
use crate::ids::VolumeId;
use crate::projects::{self, QualifiedName};
use crate::snapshots::{self, SNAPSHOTS_MAX};
use crate::state::{Rejection, State, invalid};
use crate::volumes::{self, Volume};

/// Maximum length of a policy name in bytes. It is part of the names of its snapshots and backups.
pub(crate) const NAME_MAX: usize = 32;

/// Maximum number of policies of the whole cluster. Each change of a volume is compared with all of them.
const POLICIES_MAX: usize = 64;

/// Maximum number of policies of one project. They do not count against those of the cluster (BACKUP B21).
const PROJECT_POLICIES_MAX: usize = 16;

/// Maximum number of volumes that a policy names. The record of each has the whole list.
const NAMED_VOLUMES_MAX: usize = 64;

/// Maximum number of a volume's own policies for its snapshots, and for each target: enough for hourly to yearly ones.
/// They count against no other limit, because no other volume is compared with them.
const VOLUME_POLICIES_MAX: usize = 8;

/// Minimum interval. Each snapshot pauses writes and rewrites the volume's record on its nodes.
const INTERVAL_S_MIN: u32 = 60;

/// Applies a change. A rejected one may leave partial effects, so the caller passes a copy of the state.
pub(crate) fn apply(state: &mut State, change: &PolicyCommand) -> Result<(), Rejection> {
    match change {
        PolicyCommand::Set { policy, volume: None } => set_shared(state, policy),
        PolicyCommand::Set { policy, volume: Some(id) } => {
            if let Some(target) = &policy.target {
                backups::check_writable(state, target)?;
                backups::check_backup_protection(state, volumes::find_writable(state, *id)?, target)?;
            }
            set_own(state, *id, policy)
        }
        PolicyCommand::Delete { policy: PolicyRef::Shared(key) } => {
            state.policies.remove(key).ok_or_else(|| Rejection::NotFound(format!("policy {key}")))?;
            assign_all(state);
            Ok(())
        }
        PolicyCommand::Delete { policy: PolicyRef::Own { volume, name, target } } => {
            delete_own(state, *volume, name, target.as_deref())
        }
        PolicyCommand::Recover { volume, policy } => recover(state, *volume, policy),
    }
}

/// Checks the limits of a policy. `others` are the policies of the same volume and target, with which it shares them.
fn check_limits(policy: &Policy, others: &[&Policy]) -> Result<(), Rejection> {
    snapshots::check_name("policy", &policy.name, NAME_MAX)?;
    let kind = if policy.target.is_some() { "backup" } else { "snapshot" };
    // The oldest one is deleted only after the next one is ready.
    let needed: u64 = others.iter().chain([&policy]).map(|policy| policy.retention.total() + 1).sum();
    let problem = if matches!(policy.timing, Timing::Interval(seconds) if seconds < INTERVAL_S_MIN) {
        format!("the interval must be at least {INTERVAL_S_MIN} seconds")
    } else if policy.retention.total() == 0 {
        format!("it must keep at least one {kind}")
    } else if policy.scope == PolicyScope::Own && policy.group_by.is_some() {
        "a policy of one volume cannot form groups".to_owned()
    } else if others.len() >= VOLUME_POLICIES_MAX {
        format!("a volume can have at most {VOLUME_POLICIES_MAX} policies for such {kind}s; delete one")
    } else if needed > SNAPSHOTS_MAX as u64 {
        format!("the volume would need {needed} {kind}s, more than {SNAPSHOTS_MAX}; keep fewer")
    } else if matches!(&policy.scope, PolicyScope::Volumes(names) if names.len() > NAMED_VOLUMES_MAX) {
        format!("it can name at most {NAMED_VOLUMES_MAX} volumes; select them by a label")
    } else {
        return Ok(());
    };
    invalid(format!("invalid policy {}: {problem}", policy.key()))
}

fn set_shared(state: &mut State, policy: &Policy) -> Result<(), Rejection> {
    check_limits(policy, &[])?;
    if policy.scope == PolicyScope::Own {
        return invalid(format!("invalid policy {}: it must select volumes", policy.name));
    }
    if let Some(target) = &policy.target {
        backups::check_writable(state, target)?;
    }
    let (owner, max) = match &policy.project {
        Some(project) if projects::find_project(state, project).is_none() => {
            return Err(Rejection::NotFound(format!("project {project}")));
        }
        Some(_) => ("project", PROJECT_POLICIES_MAX),
        None => ("cluster", POLICIES_MAX),
    };
    let others =
        state.policies.values().filter(|other| other.project == policy.project && other.name != policy.name);
    if others.count() >= max {
        return invalid(format!(
            "a {owner} can have at most {max} policies; delete one, or use VOLUME@NAME for a single volume"
        ));
    }
    store(state, policy.clone());
    assign_all(state);
    Ok(())
}

fn store(state: &mut State, mut policy: Policy) {
    let old = state.policies.get(&policy.key());
    policy.updated_ms = old.map_or(0, |old| old.updated_ms);
    if old.is_none_or(|old| **old != policy) {
        policy.updated_ms = state.now_ms.max(policy.updated_ms.saturating_add(1));
        state.policies.insert(policy.key(), Arc::new(policy));
    }
}

fn recover(state: &mut State, id: VolumeId, policy: &Policy) -> Result<(), Rejection> {
    let assigned = &volumes::find_visible(state, id)?.policies;
    let is_same = |item: &Assignment| item.policy.is(&policy.name, policy.target.as_deref());
    match policy.scope {
        PolicyScope::Own if assigned.iter().any(is_same) => Ok(()),
        PolicyScope::Own => set_own(state, id, policy),
        _ if state.policies.contains_key(&policy.key()) => Ok(()),
        _ => set_shared(state, policy),
    }
}

fn set_own(state: &mut State, id: VolumeId, policy: &Policy) -> Result<(), Rejection> {
    let volume = volumes::find_writable(state, id)?;
    if policy.scope != PolicyScope::Own || policy.project.is_some() {
        return invalid(format!(
            "invalid policy {}@{}: it must select only its volume",
            volume.name, policy.name
        ));
    }
    let mut own = owned_by(volume);
    own.retain(|other| !other.is(&policy.name, policy.target.as_deref()));
    let same_target = own.iter().map(Arc::as_ref).filter(|other| other.target == policy.target);
    check_limits(policy, &Vec::from_iter(same_target))?;
    own.push(Arc::new(policy.clone()));
    assign_with(state, id, own);
    Ok(())
}

/// Deletes a policy that belongs to a volume. A shared policy that it has displaced then covers the volume.
pub(crate) fn delete_own(
    state: &mut State,
    id: VolumeId,
    name: &str,
    target: Option<&str>,
) -> Result<(), Rejection> {
    let volume = volumes::find_writable(state, id)?;
    let mut own = owned_by(volume);
    let Some(position) = own.iter().position(|policy| policy.is(name, target)) else {
        return Err(Rejection::NotFound(format!("policy {}@{name}", volume.name)));
    };
    own.remove(position);
    assign_with(state, id, own);
    Ok(())
}

/// Returns the policies that belong to a volume.
pub(crate) fn owned_by(volume: &Volume) -> Vec<Arc<Policy>> {
    let all = volume.policies.iter().map(|assignment| &assignment.policy);
    all.filter(|policy| policy.scope == PolicyScope::Own).cloned().collect()
}

/// Returns the policies that cover a volume whose own ones are `own`, ordered by name and target.
fn covering(state: &State, volume: &Volume, own: Vec<Arc<Policy>>) -> Vec<Arc<Policy>> {
    if !volume.is_writable() || volume.is_trashed() {
        return Vec::new();
    }
    let mut found = own;
    let mut defaults = Vec::<Arc<Policy>>::new();
    // Like a volume's, a project's policy takes the place of the cluster's with the same name and target.
    let project = volume.project();
    let of_project = state.policies.values().filter(|policy| policy.project.as_deref() == Some(project));
    for policy in of_project.chain(state.policies.values().filter(|policy| policy.project.is_none())) {
        let is_namesake = |other: &Arc<Policy>| other.is(&policy.name, policy.target.as_deref());
        let is_selected = match &policy.scope {
            PolicyScope::Volumes(names) => names.contains(&volume.name),
            _ if has_opted_out(volume) => false,
            PolicyScope::Labels(labels) => labels.iter().all(|(key, value)| has_label(volume, key, value)),
            PolicyScope::All => !defaults.iter().any(is_namesake),
            PolicyScope::Default => {
                if !defaults.iter().any(is_namesake) {
                    defaults.push(Arc::clone(policy));
                }
                false
            }
            PolicyScope::Own => false,
        };
        if is_selected && !found.iter().any(is_namesake) {
            found.push(Arc::clone(policy));
        }
    }
    defaults.retain(|default| !found.iter().any(|other| displaces(other, default)));
    found.extend(defaults);
    found.sort_by(|a, b| a.name.cmp(&b.name).then_with(|| a.target.cmp(&b.target)));
    found
}

/// Returns whether a policy that selects a volume keeps one with [`PolicyScope::Default`] from covering it.
fn displaces(policy: &Policy, default: &Policy) -> bool {
    policy.target == default.target && (policy.name == default.name || policy.scope != PolicyScope::All)
}

fn assign_with(state: &mut State, id: VolumeId, own: Vec<Arc<Policy>>) {
    let Some(volume) = state.volumes.get(&id) else { return };
    let current = &volume.policies;
    let wanted = Vec::from_iter(
        covering(state, volume, own).into_iter().map(|policy| assignment_for(policy, current, state.now_ms)),
    );
    if wanted != *current
        && let Some(volume) = state.volumes.get_mut(&id)
    {
        volume.policies = wanted;
    }
}

/// A policy that already covers the volume keeps its times, so that a change to it does not restart its schedule.
fn assignment_for(policy: Arc<Policy>, current: &[Assignment], now_ms: u64) -> Assignment {
    match current.iter().find(|old| old.policy.is(&policy.name, policy.target.as_deref())) {
        Some(old) => Assignment { policy, since_ms: old.since_ms, last_ms: old.last_ms },
        None => Assignment { policy, since_ms: now_ms, last_ms: now_ms },
    }
}

/// Gives an undeleted volume its own policies back, except those whose target has been removed.
pub(crate) fn resume(state: &mut State, id: VolumeId, mut own: Vec<Arc<Policy>>) {
    own.retain(|policy| {
        policy.target.as_ref().is_none_or(|target| state.backups.targets.contains_key(target))
    });
    assign_with(state, id, own);
}

/// Gives volumes the policies that cover them now.
pub(super) fn assign(state: &mut State, volumes: impl IntoIterator<Item = VolumeId>) {
    for id in volumes {
        if let Some(own) = state.volumes.get(&id).map(owned_by) {
            assign_with(state, id, own);
        }
    }
}

/// Follows every command, because a new or changed volume may match other policies.
pub(crate) fn update_assignments(before: &State, state: &mut State) {
    if !state.policies.is_empty() {
        let changed = state.changed_volumes(before);
        assign(state, changed);
    }
}

fn assign_all(state: &mut State) {
    let all = Vec::from_iter(state.volumes.keys().copied());
    assign(state, all);
}

/// Notes that a policy has taken a volume's snapshot, or has started its backup.
pub(crate) fn record_run(state: &mut State, id: VolumeId, name: &str, target: Option<&str>) {
    let now_ms = state.now_ms;
    let Some(volume) = state.volumes.get_mut(&id) else { return };
    if let Some(assignment) = volume.policies.iter_mut().find(|item| item.policy.is(name, target)) {
        assignment.last_ms = now_ms;
    }
}

/// Makes the policies that name a volume follow its rename, unless it leaves their project.
pub(crate) fn on_rename(state: &mut State, old: &str, new: &str) {
    let mut renamed = BTreeSet::new();
    for mut policy in Vec::from_iter(state.policies.values().map(|policy| Policy::clone(policy))) {
        let is_reached = policy.reaches(QualifiedName::parse(new).project);
        if let PolicyScope::Volumes(names) = &mut policy.scope
            && names.remove(old)
        {
            if is_reached {
                names.insert(new.to_owned());
            }
            renamed.extend(names.iter().filter_map(|name| state.volume(name)).map(|(id, _)| id));
            store(state, policy);
        }
    }
    assign(state, renamed);
}

/// Deletes the policies for a target that is being removed, which needs `force`.
pub(crate) fn remove_for_target(state: &mut State, target: &str, force: bool) -> Result<(), Rejection> {
    let users = state.volumes.iter().filter_map(|(id, volume)| {
        let assignment = volume.policies.iter().find(|item| uses_target(&item.policy, target))?;
        Some((*id, assignment.policy.full_name(&volume.name)))
    });
    let users = Vec::from_iter(users);
    let shared =
        state.policies.values().find(|policy| uses_target(policy, target)).map(|policy| policy.key());
    if !force && let Some(user) = shared.or_else(|| users.first().map(|(_, name)| name.clone())) {
        return Err(Rejection::InUse(format!(
            "policy {user} uses backup target {target}; delete that first, or use --force to delete all its policies"
        )));
    }
    state.policies.retain(|_, policy| !uses_target(policy, target));
    for (id, _) in users {
        volumes::find_mut(state, id)?.policies.retain(|item| !uses_target(&item.policy, target));
    }
    Ok(())
}

fn uses_target(policy: &Policy, target: &str) -> bool {
    policy.target.as_deref() == Some(target)
}

/// Takes the policies in the record of a volume that has just been adopted, unless the state has newer versions.
pub(crate) fn adopt(state: &mut State, id: VolumeId) {
    let Some(volume) = state.volumes.get_mut(&id) else { return };
    let mut has_changed = false;
    for Assignment { policy, since_ms, last_ms } in &mut volume.policies {
        // A recovered control plane has forgotten the backups, which does not make them overdue (BACKUP B5).
        if policy.target.is_some() {
            *since_ms = *last_ms;
        }
        let is_newer = state.policies.get(&policy.key()).is_none_or(|own| own.updated_ms < policy.updated_ms);
        if policy.scope != PolicyScope::Own && is_newer {
            state.policies.insert(policy.key(), Arc::clone(policy));
            has_changed = true;
        }
    }
    if has_changed {
        assign_all(state);
    }
}

/// Moves the times that are after `to_ms` back, because they would delay the next run.
pub(crate) fn rewind_time(state: &mut State, to_ms: u64) {
    let is_ahead = |assignment: &Assignment| assignment.last_ms > to_ms;
    let ahead = state.volumes.iter().filter(|(_, volume)| volume.policies.iter().any(is_ahead));
    for id in Vec::from_iter(ahead.map(|(id, _)| *id)) {
        let Some(volume) = state.volumes.get_mut(&id) else { continue };
        for assignment in volume.policies.iter_mut().filter(|assignment| is_ahead(assignment)) {
            assignment.since_ms = to_ms;
            assignment.last_ms = to_ms;
        }
    }
}
