//! The policies of a volume, and what keeps them from running (BACKUP B19).

use super::{Assignment, Policy};
use crate::backups::{self, Series, SeriesKey};
use crate::ids::VolumeId;
use crate::state::State;
use crate::volumes::Volume;

/// Returns the series to which a backup policy adds the backups of a volume, once it has begun.
pub(super) fn series_for<'a>(state: &'a State, volume: VolumeId, policy: &Policy) -> Option<&'a Series> {
    state.backups.series.get(&SeriesKey { volume, target: policy.target.clone()? })
}

/// Returns why the settings of a volume and a target rule out a backup, with the remedy.
pub(super) fn backup_obstacle(state: &State, volume: &Volume, target: &str) -> Option<String> {
    match state.backups.targets.get(target) {
        None => Some(format!("backup target {target} does not exist; run `ashlar backup target add`")),
        Some(found) if found.is_read_only => {
            Some(format!("backup target {target} is read-only; choose another"))
        }
        Some(_) => {
            backups::check_backup_protection(state, volume, target).err().map(|error| error.to_string())
        }
    }
}

/// Returns the time of the newest snapshot or good backup that satisfies a policy. Any backup in its target does,
/// unless a clock that was ahead has dated it after `now_ms`.
pub fn protected_ms(state: &State, volume: VolumeId, assignment: &Assignment, now_ms: u64) -> Option<u64> {
    if assignment.policy.target.is_none() {
        return (assignment.last_ms > assignment.since_ms).then_some(assignment.last_ms);
    }
    let series = series_for(state, volume, &assignment.policy)?;
    let good = state.backups.of(series.id).rev().filter(|(number, _)| !series.damaged.contains(number));
    good.map(|(_, backup)| backup.created_ms).find(|created_ms| *created_ms <= now_ms.max(state.now_ms))
}
