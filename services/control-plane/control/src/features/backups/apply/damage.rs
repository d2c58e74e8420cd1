//! Records damaged and verified backups (BACKUP B18).

use super::series::{abandon_chain, remove_pending};
use crate::backups::{DamagedPart, JobFailure, Series, VolumeBackup};
use crate::ids::VolumeId;
use crate::state::{Rejection, State};
use crate::volumes;

fn needs_run(backup: &VolumeBackup, chain: u64, position: u64) -> bool {
    backup.head().is_some_and(|head| head.chain == chain && head.position >= position)
}

/// Marks the complete backups that need a run.
fn mark_dependents(state: &State, series: &mut Series, chain: u64, position: u64) {
    let dependents = state.backups.of(series.id).filter(|(_, backup)| needs_run(backup, chain, position));
    series.damaged.extend(dependents.map(|(number, _)| number));
}

pub(super) fn record(state: &State, series: &mut Series, number: u64, part: DamagedPart, cause: &str) {
    if state.backups.all_of(series).all(|(other, _)| other != number) {
        return;
    }
    series.damage_cause = Some(cause.to_owned());
    let DamagedPart::Run { chain, position } = part else {
        series.damaged.insert(number);
        return;
    };
    mark_dependents(state, series, chain, position);
    // A backup whose last run is committed cannot start over, because a fenced attempt may yet store the manifest of
    // that run (BACKUP B2).
    let stored = series.pending.first().filter(|first| {
        let backup = &first.backup;
        backup
            .upload
            .as_ref()
            .is_some_and(|upload| upload.offset == backup.bytes && upload.chain.head.chain == chain)
    });
    if let Some(number) = stored.map(|first| first.number)
        && let Some(backup) = remove_pending(series, number)
    {
        let failure = JobFailure { reason: "BACKUP_DAMAGED".to_owned(), message: cause.to_owned() };
        series.failed = Some((number, backup, failure));
    }
    abandon_chain(series, chain);
}

pub(super) fn record_verified(state: &mut State, series: &Series, numbers: &[u64], time_ms: u64) {
    for number in numbers {
        if let Some(backup) = state.backups.complete.get_mut(&(series.id, *number)) {
            // A long pass may end after a verification on request that began later.
            backup.verified_ms = backup.verified_ms.max(Some(time_ms));
        }
    }
}

pub(super) fn acknowledge_unrestored(state: &mut State, volume: VolumeId) -> Result<(), Rejection> {
    volumes::find_mut(state, volume)?.integrity.unrestored = None;
    Ok(())
}

/// Moves the times of verifications back with the cluster time, so that the next ones stay due within an interval.
pub(crate) fn rewind_time(state: &mut State, to_ms: u64) {
    for key in Vec::from_iter(state.backups.series.keys().cloned()) {
        if let Some(verification) =
            state.backups.series.get_mut(&key).and_then(|series| series.verification.as_mut())
        {
            verification.first_ms = verification.first_ms.min(to_ms);
            verification.verified_ms = verification.verified_ms.map(|time_ms| time_ms.min(to_ms));
            verification.pass.take_if(|pass| pass.started_ms > to_ms);
        }
    }
    let ahead = state.backups.complete.iter().filter(|(_, backup)| backup.verified_ms > Some(to_ms));
    for key in Vec::from_iter(ahead.map(|(key, _)| *key)) {
        if let Some(backup) = state.backups.complete.get_mut(&key) {
            backup.verified_ms = Some(to_ms);
        }
    }
}
