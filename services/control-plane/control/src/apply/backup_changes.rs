//! Dispatches the commands on backups, restores and imports.

use super::backups::{BackupRequest, find_target, remove_target, set_target, start, update_series};
use super::{
    Rejection, backup_damage, backup_notes, backup_recovery, backup_space, population, restore_in_place,
};
use crate::command::BackupChange;
use crate::state::{BackupTarget, State};

/// Applies a change. A rejected one may leave partial effects, so the caller passes a copy of the state.
pub(super) fn apply(state: &mut State, change: &BackupChange) -> Result<(), Rejection> {
    match change {
        BackupChange::SetTarget { name, target } => set_target(state, name, target),
        BackupChange::LimitBandwidth { target, bytes_per_second } => {
            let limited =
                BackupTarget { bandwidth_limit: *bytes_per_second, ..find_target(state, target)?.clone() };
            state.backups.targets.insert(target.clone(), limited);
            Ok(())
        }
        BackupChange::SetVerifyInterval { target, interval_s } => {
            let changed =
                BackupTarget { verify_interval_s: Some(*interval_s), ..find_target(state, target)?.clone() };
            state.backups.targets.insert(target.clone(), changed);
            Ok(())
        }
        BackupChange::SetProjects { target, projects } => {
            let changed = BackupTarget { projects: projects.clone(), ..find_target(state, target)?.clone() };
            state.backups.targets.insert(target.clone(), changed);
            Ok(())
        }
        BackupChange::RemoveTarget { name, force } => remove_target(state, name, *force),
        BackupChange::Start { target, name, members, policy, intervals_s } => {
            let group_size = members.len() as u32;
            let request = BackupRequest { target, name, group_size, policy: policy.as_ref(), intervals_s };
            members.iter().try_for_each(|&(snapshot, new_series)| start(state, request, snapshot, new_series))
        }
        BackupChange::Series { key, id, change } => update_series(state, key, *id, change),
        BackupChange::ReleaseSnapshot { snapshot, pool } => backup_space::release(state, *snapshot, *pool),
        BackupChange::Adopt { key, series } => backup_recovery::adopt(state, key, series),
        BackupChange::RecoverGrants { volume, grants } => backup_recovery::grant(state, *volume, grants),
        BackupChange::Populate { volume, population } => population::start(state, *volume, population),
        BackupChange::RestoreInPlace { volume, restore } => restore_in_place::start(state, *volume, restore),
        BackupChange::UpdateRestore { volume, epoch, old, new } => {
            population::update(state, *volume, *epoch, old, new)
        }
        BackupChange::AcknowledgeUnrestored { volume } => {
            backup_damage::acknowledge_unrestored(state, *volume)
        }
        BackupChange::FinishPopulation { volume, epoch } => population::finish(state, *volume, *epoch),
        BackupChange::DismissStopped { volume } => backup_notes::dismiss(state, *volume),
        BackupChange::Promote { volume, must_be_idle } => population::promote(state, *volume, *must_be_idle),
    }
}
