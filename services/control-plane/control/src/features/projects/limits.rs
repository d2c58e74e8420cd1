//! Keeps requests within their project, its quota and its shares of tables (CONTROL C65–C67).
//!
//! The checks compare the state before and after a command, so they cover every way in which a volume can be created,
//! grow, change its project or get a host.

use std::collections::BTreeSet;

use super::{SharedTable, apply, queries, shares};
use crate::backups::BACKUP_PREFIX;
use crate::command::Command;
use crate::hosts::{self, HostCommand, is_attachment};
use crate::ids::VolumeId;
use crate::size::Size;
use crate::snapshots::{SnapshotCommand, TEMPORARY_PREFIX};
use crate::state::{Rejection, State};
use crate::trash::TrashCommand;
use crate::volumes::{Volume, VolumeCommand, VolumePatch};

/// The tables whose rows are parts of volumes. The commands that add to the others check them.
const VOLUME_TABLES: [SharedTable; 4] =
    [SharedTable::Volumes, SharedTable::Segments, SharedTable::Snapshots, SharedTable::Grants];

/// What a command can be refused for. Each includes the previous ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Demand {
    /// Nothing: repairs, deletions and the reports of nodes must succeed in a project that is over its limits.
    None,
    /// Rows of shared tables.
    Rows,
    /// Capacity that the project has had before. It is refused only to a project that is over its quota already, which
    /// bounds the excess to one volume.
    FormerSpace,
    /// Capacity.
    Space,
    /// Capacity that a snapshot takes later, when hosts overwrite its blocks.
    FutureSpace,
}

fn demand(command: &Command) -> Demand {
    match command {
        Command::Batch { commands } => commands.iter().map(demand).max().unwrap_or(Demand::None),
        Command::Volume(VolumeCommand::Update(request)) => patch_demand(&request.patch),
        Command::Volume(VolumeCommand::Create { .. }) => Demand::Space,
        Command::Trash(TrashCommand::Undelete { .. }) => Demand::FormerSpace,
        Command::Snapshot(change) => match change {
            // A project that is over its quota can still back up its volumes. A clone is checked when it is created.
            SnapshotCommand::Create { name, .. }
                if name.starts_with(BACKUP_PREFIX) || name.starts_with(TEMPORARY_PREFIX) =>
            {
                Demand::Rows
            }
            SnapshotCommand::Create { .. } => Demand::FutureSpace,
            _ => Demand::None,
        },
        Command::Host(HostCommand::Grant { .. })
        | Command::Host(HostCommand::Attach { .. })
        | Command::Host(HostCommand::Change { .. }) => Demand::Rows,
        _ => Demand::None,
    }
}

fn patch_demand(
    VolumePatch { name, bytes, padding_bytes: _, hosts, spec, basis: _ }: &VolumePatch,
) -> Demand {
    if name.is_some() || bytes.is_some() || spec.replica_count.is_some() || spec.has_thick_snapshots.is_some()
    {
        Demand::Space
    } else if hosts.is_some() {
        Demand::Rows
    } else {
        Demand::None
    }
}

/// Checks what `command` has made of `before`. After a rejection, the caller discards `state`.
pub(crate) fn check_limits(before: &State, state: &mut State, command: &Command) -> Result<(), Rejection> {
    let demand = demand(command);
    if demand == Demand::None {
        return Ok(());
    }
    let mut changed_projects = BTreeSet::new();
    let changed_volumes = state.changed_volumes(before);
    // Each lookup below would otherwise repeat this work.
    state.update_index();
    for id in changed_volumes {
        if let Some(volume) = state.volumes.get(&id) {
            check_hosts(state, before.volumes.get(&id), volume)?;
            check_pending_backups(before, state, id, volume)?;
            changed_projects.insert(volume.project().to_owned());
        }
    }
    for project in &changed_projects {
        apply::require(state, project)?;
        check_quota(before, state, project, demand)?;
        for table in VOLUME_TABLES {
            let share = shares::table_shares(state, table).of(project);
            if share.used > share.limit && share.used > shares::table_shares(before, table).of(project).used {
                return Err(share.rejection(project, table.noun()));
            }
        }
    }
    Ok(())
}

/// Checks that a volume has gained no host of another project, which would know its keys.
fn check_hosts(state: &State, old: Option<&Volume>, volume: &Volume) -> Result<(), Rejection> {
    let project = volume.project();
    let is_new = |nqn: &&String| old.is_none_or(|old| old.project() != project || !old.grants.lists(nqn));
    for nqn in volume.grants.hosts().filter(is_new) {
        let holder = match hosts::find_host(state, nqn) {
            Some(host) if !host.serves(project) => Some(host.project.as_str()),
            // The grant would keep the attachment from getting keys later.
            None if is_attachment(nqn) => hosts::other_project_listing(state, nqn, project),
            Some(_) | None => None,
        };
        if let Some(holder) = holder {
            return Err(hosts::foreign_host(nqn, holder));
        }
    }
    Ok(())
}

/// Checks that a project over its quota has not taken a snapshot for a backup that would wait behind another one.
/// Targets count separately, so that one that is down does not stop the backups to the others.
fn check_pending_backups(
    before: &State,
    after: &State,
    id: VolumeId,
    volume: &Volume,
) -> Result<(), Rejection> {
    let Some(cut) = &volume.history.cut else { return Ok(()) };
    if before.volumes.get(&id).is_some_and(|old| old.history.snapshots.contains_key(&cut.layer)) {
        return Ok(());
    }
    let Some(snapshot) = volume.history.snapshots.get(&cut.layer) else { return Ok(()) };
    let waiting = after.backups.series_of(id).find(|(key, series)| {
        !series.pending.is_empty() && snapshot.name.starts_with(&format!("{BACKUP_PREFIX}{}:", key.target))
    });
    let Some((key, _)) = waiting else { return Ok(()) };
    let project = volume.project();
    let quota_bytes = queries::find_project(after, project).and_then(|project| project.quota_bytes);
    if quota_bytes.is_none_or(|quota_bytes| queries::project_usage(after, project).bytes <= quota_bytes) {
        return Ok(());
    }
    Err(Rejection::QuotaExceeded(format!(
        "quota exceeded: project {project} is over its quota, so volume {} can have only one pending backup in \
         target {}; wait for that backup, or delete it",
        volume.name, key.target
    )))
}

fn check_quota(before: &State, after: &State, project: &str, demand: Demand) -> Result<(), Rejection> {
    let Some(quota_bytes) = queries::find_project(after, project).and_then(|project| project.quota_bytes)
    else {
        return Ok(());
    };
    let old_bytes = queries::project_usage(before, project).bytes;
    let new_bytes = queries::project_usage(after, project).bytes;
    if new_bytes <= quota_bytes {
        return Ok(());
    }
    let need = match demand {
        Demand::FormerSpace if old_bytes <= quota_bytes => return Ok(()),
        Demand::FormerSpace | Demand::Space | Demand::FutureSpace if new_bytes > old_bytes => {
            format!("the request needs {}, counting all replicas", Size(new_bytes - old_bytes))
        }
        Demand::FutureSpace => "a snapshot would take more".to_owned(),
        Demand::None | Demand::Rows | Demand::FormerSpace | Demand::Space => return Ok(()),
    };
    Err(Rejection::QuotaExceeded(format!(
        "quota exceeded: project {project} uses {} of {}, and {need}; delete volumes or snapshots, or have an \
         administrator raise the quota with `ashlar project set {project} --quota`",
        Size(old_bytes),
        Size(quota_bytes)
    )))
}
