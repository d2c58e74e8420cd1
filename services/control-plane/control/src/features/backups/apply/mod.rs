//! Dispatches the commands on backups, restores and imports.

pub(super) mod damage;
pub(super) mod notes;
pub(super) mod population;
pub(super) mod recovery;
mod release;
pub(super) mod restore_in_place;
pub(super) mod series;

use std::num::NonZeroU64;

use self::series::{BackupRequest, find_target, remove_target, set_target, start, update_series};
use super::BackupCommand;
use crate::state::{EventKind, Rejection, State};

/// Applies a change. A rejected one may leave partial effects, so the caller passes a copy of the state.
pub(crate) fn apply(state: &mut State, change: &BackupCommand) -> Result<(), Rejection> {
    match change {
        BackupCommand::SetTarget { name, target } => set_target(state, name, target),
        BackupCommand::UpdateTarget {
            name,
            bandwidth_limit,
            verify_interval_s,
            projects,
            foreign_readers,
        } => {
            let mut target = find_target(state, name)?.clone();
            if let Some(limit) = bandwidth_limit {
                target.bandwidth_limit = NonZeroU64::new(*limit);
            }
            target.verify_interval_s = verify_interval_s.or(target.verify_interval_s);
            if let Some(projects) = projects {
                target.projects.clone_from(projects);
            }
            if let Some(readers) = foreign_readers {
                target.foreign_readers.clone_from(readers);
            }
            state.backups.targets.insert(name.clone(), target);
            Ok(())
        }
        BackupCommand::RemoveTarget { name, force } => remove_target(state, name, *force),
        BackupCommand::Start { target, name, members, policy, intervals_s } => {
            let group_size = members.len() as u32;
            let request = BackupRequest { target, name, group_size, policy: policy.as_ref(), intervals_s };
            members.iter().try_for_each(|&(snapshot, new_series)| start(state, request, snapshot, new_series))
        }
        BackupCommand::Series { key, id, change } => update_series(state, key, *id, change),
        BackupCommand::ReleaseSnapshot { snapshot, pool } => release::release(state, *snapshot, *pool),
        BackupCommand::Adopt { key, series } => recovery::adopt(state, key, series),
        BackupCommand::RestoreInPlace { volume, restore } => restore_in_place::start(state, *volume, restore),
        BackupCommand::UpdateRestore { volume, epoch, old, new } => {
            population::update(state, *volume, *epoch, old, new)
        }
        BackupCommand::AcknowledgeUnrestored { volume } => damage::acknowledge_unrestored(state, *volume),
        BackupCommand::FinishPopulation { volume, epoch } => population::finish(state, *volume, *epoch),
        BackupCommand::DismissStopped { volume } => notes::dismiss(state, *volume),
        BackupCommand::Promote { volume, must_be_idle } => population::promote(state, *volume, *must_be_idle),
        BackupCommand::RecordSeriesDeletion { series, volume_name, target } => {
            let [volume_name, target] = [volume_name, target].map(String::clone);
            state.record_event(EventKind::SeriesDeleted { series: *series, volume_name, target });
            Ok(())
        }
    }
}
