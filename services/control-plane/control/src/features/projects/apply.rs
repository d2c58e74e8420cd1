//! Creates, changes and deletes projects, and moves volumes between them (CONTROL C65).

use super::state::is_project_name;
use super::{
    DEFAULT_PROJECT, DeletedProject, KUBERNETES_PROJECT, PROJECTS_MAX, Project, ProjectChange, QualifiedName,
    SharedTable, queries, shares,
};
use crate::backups::Series;
use crate::hosts::{self, is_attachment};
use crate::ids::VolumeId;
use crate::recovery;
use crate::state::{Rejection, State, invalid};
use crate::volumes::Volume;

/// Number of deleted projects that are remembered, in about 500 kB. Only a cluster administrator can add one.
const DELETED_PROJECTS_MAX: usize = 4096;

pub(crate) fn apply(state: &mut State, name: &str, change: ProjectChange) -> Result<(), Rejection> {
    match change {
        ProjectChange::Create { quota_bytes } => create(state, name, Project { quota_bytes }),
        ProjectChange::SetQuota { quota_bytes } => {
            require(state, name)?;
            if name == DEFAULT_PROJECT && quota_bytes.is_none() {
                state.projects.remove(&name.to_owned());
            } else {
                state.projects.get_or_default(name.to_owned()).quota_bytes = quota_bytes;
            }
            Ok(())
        }
        ProjectChange::Delete => delete(state, name),
    }
}

fn not_found(name: &str) -> Rejection {
    Rejection::NotFound(format!("project {name}"))
}

fn create(state: &mut State, name: &str, project: Project) -> Result<(), Rejection> {
    if !is_project_name(name) {
        return invalid(format!(
            "invalid project name {name:?}: expected 1 to 63 lowercase letters, digits and hyphens, beginning and \
             ending with a letter or digit"
        ));
    }
    if queries::find_project(state, name).is_some() {
        return Err(Rejection::AlreadyExists(format!("project {name}")));
    }
    if queries::all_projects(state).len() > PROJECTS_MAX {
        return invalid(format!("a cluster can have at most {PROJECTS_MAX} projects; delete one"));
    }
    state.projects.insert(name.to_owned(), project);
    Ok(())
}

/// Checks that a project exists, and creates that of Kubernetes on demand.
pub(crate) fn require(state: &mut State, name: &str) -> Result<(), Rejection> {
    if name == KUBERNETES_PROJECT {
        restore(state, name);
    }
    queries::find_project(state, name).map(drop).ok_or_else(|| not_found(name))
}

/// Creates a project that an existing record refers to, without a quota, unless the state has it.
pub(crate) fn restore(state: &mut State, name: &str) {
    if queries::find_project(state, name).is_none() {
        state.projects.insert(name.to_owned(), Project::default());
    }
}

/// Checks that a project may add a row to a table.
pub(crate) fn check_room(state: &State, table: SharedTable, project: &str) -> Result<(), Rejection> {
    let share = shares::table_shares(state, table).of(project);
    if share.is_full() { Err(share.rejection(project, table.noun())) } else { Ok(()) }
}

fn delete(state: &mut State, name: &str) -> Result<(), Rejection> {
    if name == DEFAULT_PROJECT {
        return invalid("cannot delete the default project".to_owned());
    }
    queries::find_project(state, name).ok_or_else(|| not_found(name))?;
    if let Some(obstacle) = obstacle_to_deletion(state, name) {
        return Err(Rejection::ProjectInUse(format!("cannot delete project {name}: {obstacle}")));
    }
    state.projects.remove(&name.to_owned());
    state.registered_hosts.retain(|key, _| QualifiedName::parse(key).project != name);
    // A series remains until its objects are collected, and is listed with the last backup that has failed.
    let failed =
        state.backups.series.iter().filter(|(_, series)| series.project() == name && series.failed.is_some());
    for key in Vec::from_iter(failed.map(|(key, _)| key.clone())) {
        if let Some(series) = state.backups.series.get_mut(&key) {
            series.failed = None;
        }
    }
    let sharing = state.backups.targets.iter().filter(|(_, target)| target.foreign_readers.contains(name));
    for key in Vec::from_iter(sharing.map(|(key, _)| key.clone())) {
        if let Some(target) = state.backups.targets.get_mut(&key) {
            target.foreign_readers.remove(name);
        }
    }
    remember_deletion(state, name);
    Ok(())
}

fn remember_deletion(state: &mut State, name: &str) {
    let deleted = DeletedProject { revision: state.revision, deleted_ms: state.now_ms };
    state.deleted_projects.insert(name.to_owned(), deleted);
    if state.deleted_projects.len() > DELETED_PROJECTS_MAX
        && let Some((oldest, _)) = state.deleted_projects.iter().min_by_key(|(_, deleted)| deleted.revision)
    {
        let oldest = oldest.clone();
        state.deleted_projects.remove(&oldest);
    }
}

/// Whatever remained would pass to the next project of that name.
fn obstacle_to_deletion(state: &State, project: &str) -> Option<String> {
    let is_own = |name: &str| QualifiedName::parse(name).project == project;
    if let Some((id, volume)) =
        queries::volumes_in(state, project).min_by_key(|(_, volume)| volume.is_hidden())
    {
        let name = volume.display_name(id);
        return Some(if volume.is_trashed() {
            format!("volume {name} is in the trash; purge it with `ashlar trash purge`")
        } else if volume.is_hidden() {
            format!(
                "deleted volume {name} has snapshots or clones; delete the snapshots and flatten the clones"
            )
        } else {
            format!("it has volume {name}; delete its volumes, or move them to another project")
        });
    }
    let mut credentials = state.credentials.iter();
    if let Some((name, _)) = credentials.find(|(_, item)| item.project.as_deref() == Some(project)) {
        return Some(format!(
            "credential {name} is limited to it; see `ashlar credential list`, and delete its credentials"
        ));
    }
    if hosts::all_hosts(state).any(|(_, host)| host.project == project) {
        return Some("it has hosts with keys; see `ashlar host list`, and delete them".to_owned());
    }
    if let Some(name) = state.policies.keys().find(|name| is_own(name)) {
        return Some(format!("it has policy {name}; delete its policies"));
    }
    if let Some((name, _)) =
        state.backups.targets.iter().find(|(_, target)| target.projects.contains(project))
    {
        return Some(format!(
            "backup target {name} names it; run `ashlar backup target set {name} --projects`"
        ));
    }
    let mut all_series = state.backups.series.values();
    if let Some(series) =
        all_series.find(|series| is_own(series.display_name()) && has_backups(state, series))
    {
        return Some(format!("it has backups of volume {}; delete them", series.display_name()));
    }
    if !recovery::unreported_nodes(state).is_empty() {
        return Some(
            "nodes have yet to report their volumes after a recovery; see `ashlar cluster check`".to_owned(),
        );
    }
    None
}

fn has_backups(state: &State, series: &Series) -> bool {
    state.backups.all_of(series).next().is_some()
}

/// Checks that a volume can leave its project.
pub(crate) fn check_move(volume: &Volume) -> Result<(), Rejection> {
    // The credentials of the former project could no longer detach it.
    if volume.grants.hosts().any(|nqn| is_attachment(nqn)) || volume.grants.revoking_hosts().next().is_some()
    {
        return Err(Rejection::InUse(format!(
            "cannot move volume {} to another project: it is attached; detach it first",
            volume.name
        )));
    }
    // The transfer reads from a backup or a client of the former project.
    volume.check_complete()
}

/// Completes the move of a volume that has been given the name `name` in another project.
pub(crate) fn on_move(state: &mut State, id: VolumeId, name: &str) {
    let copies = state.volumes.iter().filter(|(_, volume)| {
        volume.is_snapshot_copy() && volume.source().is_some_and(|origin| origin.volume == id)
    });
    for copy in Vec::from_iter(copies.map(|(copy, _)| *copy)) {
        if let Some(volume) = state.volumes.get_mut(&copy) {
            name.clone_into(&mut volume.name);
        }
    }
    let project = QualifiedName::parse(name).project;
    let outside = state.credentials.iter().filter(|(_, credential)| {
        credential.project.as_ref().is_some_and(|own| own != project)
            && credential.host.as_ref().is_some_and(|scope| scope.volumes.contains(&id))
    });
    for key in Vec::from_iter(outside.map(|(key, _)| key.clone())) {
        if let Some(scope) = state.credentials.get_mut(&key).and_then(|credential| credential.host.as_mut()) {
            scope.volumes.remove(&id);
        }
    }
}

#[cfg(test)]
mod tests;
