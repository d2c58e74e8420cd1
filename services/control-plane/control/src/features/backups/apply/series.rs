//! Backup targets and series (BACKUP B2, B4, B16).

use std::collections::BTreeMap;

use super::{damage, recovery};
use crate::FeatureLevel;
use crate::backups::{
    BACKUP_PREFIX, BackupTarget, DeletionCause, Parent, PendingBackup, RunLink, Series, SeriesChange,
    SeriesJob, SeriesKey, Upload, VolumeBackup, protection, queries,
};
use crate::ids::{SeriesId, VolumeId};
use crate::snapshots::{self, SnapshotRef};
use crate::state::{EventKind, Rejection, State, VolumeRef, invalid};
use crate::{encryption, policies};

/// Maximum number of targets in a cluster.
const TARGETS_MAX: usize = 64;

/// Maximum number of complete backups in a series. All of them are in the cluster state.
pub(crate) const BACKUPS_MAX: usize = 1024;

/// Maximum number of pending backups in a series. Each holds a snapshot.
const PENDING_MAX: usize = 8;

pub(super) fn find_target<'a>(state: &'a State, name: &str) -> Result<&'a BackupTarget, Rejection> {
    state.backups.targets.get(name).ok_or_else(|| Rejection::NotFound(format!("backup target {name}")))
}

fn restoring_volume<'a>(state: &'a State, target: &str) -> Option<&'a String> {
    let mut volumes = state.known_volumes().map(|(_, volume)| volume);
    let volume =
        volumes.find(|volume| volume.contents.restore().is_some_and(|restore| restore.target == target))?;
    Some(&volume.name)
}

pub(super) fn set_target(state: &mut State, name: &str, target: &BackupTarget) -> Result<(), Rejection> {
    encryption::check_target(state, target)?;
    let has_series = state.backups.series.keys().any(|key| key.target == name);
    match state.backups.targets.get(name) {
        None if state.backups.targets.len() >= TARGETS_MAX => {
            return invalid(format!("a cluster can have at most {TARGETS_MAX} backup targets; remove one"));
        }
        Some(old)
            if has_series
                && (old.url != target.url || old.key_id != target.key_id || target.is_read_only) =>
        {
            return Err(Rejection::InUse(format!(
                "backup target {name} has backups, so it must keep its location and key and stay writable; add \
                 another target instead"
            )));
        }
        _ => {}
    }
    state.backups.targets.insert(name.to_owned(), target.clone());
    Ok(())
}

pub(super) fn remove_target(state: &mut State, name: &str, force: bool) -> Result<(), Rejection> {
    find_target(state, name)?;
    if let Some(volume) = restoring_volume(state, name) {
        return Err(Rejection::InUse(format!(
            "volume {volume} is being restored from backup target {name}; wait, or promote, revert or delete it"
        )));
    }
    policies::remove_for_target(state, name, force)?;
    for key in Vec::from_iter(state.backups.series.keys().filter(|key| key.target == name).cloned()) {
        let Some(series) = state.backups.series.get(&key) else { continue };
        if !force && !is_unused(state, series) {
            return Err(Rejection::InUse(format!(
                "backup target {name} has backups or unfinished deletions of volume {}; use --force to \
                 forget them and leave the objects in the target",
                series.display_name()
            )));
        }
        forget(state, &key);
    }
    state.backups.targets.remove(&name.to_owned());
    Ok(())
}

/// Forgets a series and releases its snapshots. Nothing in the target is deleted.
pub(super) fn forget(state: &mut State, key: &SeriesKey) {
    let Some(series) = state.backups.remove(key) else { return };
    for snapshot in held_snapshots(&series) {
        release_snapshot(state, snapshot);
    }
}

/// Returns whether a series has nothing in its target, and no backup to upload.
fn is_unused(state: &State, series: &Series) -> bool {
    state.backups.all_of(series).next().is_none() && series.garbage_revision == series.collected_revision
}

pub(super) fn store(state: &mut State, key: &SeriesKey, series: Series) {
    if is_unused(state, &series) && series.abandoned_attempt.is_none() && series.failed.is_none() {
        state.backups.series.remove(key);
    } else {
        state.backups.series.insert(key.clone(), series);
    }
}

pub(crate) fn check_writable(state: &State, target: &str) -> Result<(), Rejection> {
    if find_target(state, target)?.is_read_only {
        return invalid(format!("backup target {target} is read-only; choose another"));
    }
    Ok(())
}

/// Returns a copy of a series to which backups are about to be added.
pub(super) fn writable_series(state: &State, key: &SeriesKey, new_id: SeriesId) -> Result<Series, Rejection> {
    check_writable(state, &key.target)?;
    let volume = state.volumes.get(&key.volume);
    if let Some(volume) = volume {
        protection::check_backup_protection(state, volume, &key.target)?;
    }
    if let Some(series) = state.backups.series.get(key) {
        return Ok(series.clone());
    }
    let volume = volume.ok_or_else(|| Rejection::NotFound(format!("volume {}", key.volume)))?;
    Ok(Series::new(new_id, volume.name.clone()))
}

/// What the backups of all members of a group have in common.
#[derive(Clone, Copy)]
pub(super) struct BackupRequest<'a> {
    pub(super) target: &'a String,
    pub(super) name: &'a String,
    pub(super) group_size: u32,
    pub(super) policy: Option<&'a String>,
    pub(super) intervals_s: &'a BTreeMap<VolumeId, u32>,
}

pub(super) fn start(
    state: &mut State,
    request: BackupRequest<'_>,
    snapshot: SnapshotRef,
    new_series: SeriesId,
) -> Result<(), Rejection> {
    let BackupRequest { target, name, group_size, policy, intervals_s } = request;
    snapshots::check_name("backup", name, snapshots::NAME_MAX)?;
    let (volume, _, source) = snapshots::find_ready(state, snapshot)?;
    volume.check_complete()?;
    let key = SeriesKey { volume: snapshot.volume, target: target.clone() };
    let mut series = writable_series(state, &key, new_series)?;
    if state.backups.all_of(&series).any(|(_, backup)| backup.name == *name) {
        return Err(Rejection::AlreadyExists(format!("backup {}@{name}", volume.name)));
    }
    if series.pending.len() >= PENDING_MAX || state.backups.all_of(&series).count() >= BACKUPS_MAX {
        return Err(Rejection::InUse(format!(
            "volume {} can have at most {BACKUPS_MAX} backups in a target, and {PENDING_MAX} pending ones; delete \
             some, or wait",
            volume.name
        )));
    }
    // Standbys and restores take the last backup of a series for its newest.
    if !source.name.starts_with(BACKUP_PREFIX)
        && let Some((_, later)) =
            state.backups.all_of(&series).find(|(_, other)| other.created_ms > source.created_ms)
    {
        return invalid(format!(
            "snapshot {0}@{1} is older than backup {0}@{2}; back up a clone of it, or use another target",
            volume.name, source.name, later.name
        ));
    }
    let created_ms = source.created_ms;
    let bytes = source.bytes;
    let padding_bytes = source.padding_bytes;
    let name = name.clone();
    if state.backups.all_of(&series).next().is_none() {
        // A collection may have deleted its record, or be about to.
        series.description = None;
    }
    series.pending.push(PendingBackup {
        number: series.next_number,
        backup: VolumeBackup {
            name,
            snapshot,
            created_ms,
            bytes,
            padding_bytes,
            group_size,
            policy: policy.cloned(),
            upload: None,
            verified_ms: None,
        },
        is_claimed: false,
        block_size: volume.spec.block_size,
        is_encrypted: volume.encryption.is_some(),
        replica_count: volume.requested_placement().replica_count,
        labels: volume.spec.labels.clone(),
        filesystem: source
            .format
            .as_ref()
            .filter(|format| format.is_done)
            .map(|format| format.filesystem.clone()),
        interval_s: intervals_s.get(&snapshot.volume).copied(),
        description: None,
    });
    recovery::describe(state, &key, &mut series);
    series.pending.last_mut().expect("a backup was just added").description = series.description.clone();
    series.next_number += 1;
    if let Some(policy) = policy {
        policies::record_run(state, snapshot.volume, policy, Some(target));
    }
    store(state, &key, series);
    Ok(())
}

/// Releases the snapshots that the next backups of a deleted volume would have needed.
pub(crate) fn on_volume_deleted(state: &mut State, volume: VolumeId) {
    let held = state.backups.series_of(volume).flat_map(|(_, series)| held_snapshots(series));
    for snapshot in Vec::from_iter(held) {
        release_snapshot(state, snapshot);
    }
}

/// Restarts the uploads of a volume, because what they have read may have changed (BACKUP B15).
pub(crate) fn restart_uploads(state: &mut State, volume: VolumeId) {
    let all = state.backups.series_of(volume).map(|(key, series)| (key.clone(), series.clone()));
    for (key, mut series) in Vec::from_iter(all) {
        let Some(first) = series.pending.first_mut() else { continue };
        // One that is stored in full predates the change, and its manifest may be on its way (BACKUP B2).
        if first.backup.upload.as_ref().is_some_and(|upload| upload.offset == first.backup.bytes) {
            continue;
        }
        if first.backup.upload.take().is_some() {
            series.garbage_revision.advance();
        }
        abandon_attempt(&mut series);
        store(state, &key, series);
    }
}

pub(super) fn held_snapshots(series: &Series) -> Vec<SnapshotRef> {
    let pending = series.pending.iter().map(|pending| pending.backup.snapshot);
    pending.chain(series.parent.as_ref().map(|parent| parent.snapshot)).collect()
}

/// Deletes a snapshot if it was taken for a backup or standby, and is no longer needed.
pub(crate) fn release_snapshot(state: &mut State, snapshot: SnapshotRef) {
    if let Ok((_, layer, found)) = snapshots::find_ready(state, snapshot)
        && found.name.starts_with(BACKUP_PREFIX)
        && !queries::is_snapshot_in_use(state, snapshot)
        && !queries::is_backup_base(state, snapshot)
    {
        snapshots::delete_ready(state, snapshot.volume, layer);
    }
}

/// Returns the backup that `attempt` is uploading, unless the attempt has been fenced.
fn claimed(series: &mut Series, attempt: u64) -> Result<&mut PendingBackup, Rejection> {
    let epoch = series.next_attempt;
    let first = series.pending.first_mut().filter(|first| first.is_claimed && attempt == epoch - 1);
    first.ok_or(Rejection::StaleEpoch { epoch })
}

/// Notes that the current attempt, if any, can commit nothing more. Its last uploads may still be on their way.
fn abandon_attempt(series: &mut Series) {
    if let Some(first) = series.pending.first_mut().filter(|first| first.is_claimed) {
        first.is_claimed = false;
        series.abandoned_attempt = Some(series.next_attempt - 1);
        series.garbage_revision.advance();
    }
}

pub(super) fn remove_pending(series: &mut Series, number: u64) -> Option<VolumeBackup> {
    let position = series.pending.iter().position(|pending| pending.number == number)?;
    if position == 0 {
        abandon_attempt(series);
        series.failures.remove(&SeriesJob::Upload);
    }
    Some(series.pending.remove(position).backup)
}

pub(super) fn abandon_chain(series: &mut Series, chain: u64) {
    series.parent.take_if(|parent| parent.chain.head.chain == chain);
    if series.pending.first().and_then(|first| first.backup.head()).is_some_and(|head| head.chain == chain) {
        abandon_attempt(series);
        for pending in &mut series.pending {
            pending.backup.upload = None;
        }
    }
    series.garbage_revision.advance();
}

pub(super) fn update_series(
    state: &mut State,
    key: &SeriesKey,
    id: SeriesId,
    change: &SeriesChange,
) -> Result<(), Rejection> {
    let series = state.backups.series.get(key).filter(|series| series.id == id);
    let mut series = series.ok_or_else(|| Rejection::NotFound(format!("backup series {id}")))?.clone();
    let held = held_snapshots(&series);
    change_series(state, key, &mut series, change)?;
    store(state, key, series);
    for snapshot in held {
        release_snapshot(state, snapshot);
    }
    Ok(())
}

fn change_series(
    state: &mut State,
    key: &SeriesKey,
    series: &mut Series,
    change: &SeriesChange,
) -> Result<(), Rejection> {
    match change {
        SeriesChange::Claim { attempt } => {
            abandon_attempt(series);
            match series.pending.first_mut() {
                Some(first) if *attempt == series.next_attempt => first.is_claimed = true,
                _ => return Err(Rejection::StaleEpoch { epoch: series.next_attempt }),
            }
            series.next_attempt += 1;
        }
        SeriesChange::Advance { attempt, previous, upload } => {
            advance(series, *attempt, previous.as_ref(), upload)?
        }
        SeriesChange::Complete { attempt } => complete(state, series, *attempt)?,
        SeriesChange::Fail { number, failure } => {
            let backup = remove_pending(series, *number).ok_or_else(|| backup_not_found(*number))?;
            series.failed = Some((*number, backup, failure.clone()));
        }
        SeriesChange::Delete { number, cause } => {
            if *cause == DeletionCause::Expired {
                check_successor(state, series, *number)?;
            }
            if let Some(user) = queries::user_of_backup(state, series.id, *number) {
                let user = if user.project() == series.project() {
                    format!("volume {}", user.name)
                } else {
                    "a volume of another project".to_owned()
                };
                return Err(Rejection::InUse(format!(
                    "{user} is being restored from it; wait, or cancel that restore"
                )));
            }
            let is_deleted = series.failed.take_if(|(failed, ..)| failed == number).is_some()
                || remove_pending(series, *number).is_some();
            if !is_deleted {
                let removed = state.backups.complete.remove(&(series.id, *number));
                let removed = removed.ok_or_else(|| backup_not_found(*number))?;
                if state.feature_level >= FeatureLevel::V0_7 {
                    state.record_event(EventKind::BackupDeleted {
                        volume: VolumeRef { id: key.volume, name: series.display_name().to_owned() },
                        backup: removed.name,
                        target: key.target.clone(),
                        policy: if *cause == DeletionCause::Expired { removed.policy } else { None },
                    });
                }
            }
            series.garbage_revision.advance();
        }
        SeriesChange::RecordDamage { number, part, cause } => {
            damage::record(state, series, *number, *part, cause)
        }
        SeriesChange::RecordIntact { number, time_ms, is_repaired, manifest } => {
            if let Some(backup) = manifest {
                recovery::record_manifest(state, series, *number, backup)?;
            }
            if *is_repaired {
                series.damaged.remove(number);
            }
            damage::record_verified(state, series, &[*number], *time_ms);
        }
        SeriesChange::SetVerification { verification, intact } => {
            if let Some(time_ms) = verification.verified_ms {
                damage::record_verified(state, series, intact, time_ms);
            }
            series.verification = Some(verification.clone());
        }
        SeriesChange::Describe => recovery::describe(state, key, series),
        SeriesChange::SetBase { epoch, snapshot } => {
            recovery::set_base(state, key, series, *epoch, *snapshot)?
        }
        SeriesChange::Collected { revision, abandoned_attempt } => {
            series.collected_revision = series.collected_revision.max(*revision).min(series.garbage_revision);
            series.abandoned_attempt.take_if(|attempt| Some(*attempt) == *abandoned_attempt);
            series.failures.remove(&SeriesJob::Collect);
        }
        // A late report must not outlast the work that it is about.
        SeriesChange::SetFailure { job, failure } => {
            let has_work = match job {
                SeriesJob::Upload => !series.pending.is_empty(),
                SeriesJob::Collect => {
                    series.garbage_revision != series.collected_revision || series.abandoned_attempt.is_some()
                }
            };
            series.failures.remove(job);
            if has_work && let Some(failure) = failure {
                series.failures.insert(*job, failure.clone());
            }
        }
    }
    series.damaged.retain(|number| state.backups.complete.contains_key(&(series.id, *number)));
    if series.damaged.is_empty() {
        series.damage_cause = None;
    }
    // A chain is not worth extending once all its backups are deleted.
    if let Some(parent) = &series.parent
        && !has_backup_in_chain(state, series, parent.chain.head.chain)
    {
        series.parent = None;
        series.garbage_revision.advance();
    }
    Ok(())
}

fn backup_not_found(number: u64) -> Rejection {
    Rejection::NotFound(format!("backup number {number}"))
}

fn has_backup_in_chain(state: &State, series: &Series, chain: u64) -> bool {
    state.backups.all_of(series).any(|(_, backup)| backup.head().is_some_and(|head| head.chain == chain))
}

/// Checks that a newer backup takes the place of one that expires. Damage may have been found since it was chosen.
fn check_successor(state: &State, series: &Series, number: u64) -> Result<(), Rejection> {
    let is_good = |number: u64| !series.damaged.contains(&number);
    // A damaged backup can only replace one that is damaged too.
    if !state.backups.of(series.id).any(|(other, _)| other > number && (is_good(other) || !is_good(number))) {
        return Err(Rejection::InUse(format!("no newer backup can take the place of number {number}")));
    }
    Ok(())
}

fn advance(
    series: &mut Series,
    attempt: u64,
    previous: Option<&RunLink>,
    upload: &Upload,
) -> Result<(), Rejection> {
    let parent = series.parent.as_ref().map(|parent| parent.chain.head.clone());
    let epoch = series.next_attempt;
    let backup = &mut claimed(series, attempt)?.backup;
    // Any other run may have been collected since the worker chose it.
    if previous.is_some() && previous != backup.head().or(parent.as_ref()) {
        return Err(Rejection::StaleEpoch { epoch });
    }
    let has_restarted = previous.is_none() && backup.upload.is_some();
    backup.upload = Some(upload.clone());
    if has_restarted {
        series.garbage_revision.advance();
    }
    series.failures.remove(&SeriesJob::Upload);
    Ok(())
}

fn complete(state: &mut State, series: &mut Series, attempt: u64) -> Result<(), Rejection> {
    let PendingBackup { number, backup, .. } = claimed(series, attempt)?.clone();
    let Some(upload) = backup.upload.clone().filter(|upload| upload.offset == backup.bytes) else {
        return invalid(format!("backup {} has not been uploaded", backup.name));
    };
    series.pending.remove(0);
    series.failures.remove(&SeriesJob::Upload);
    series.failed.take_if(|(failed, ..)| *failed < number);
    let is_new_chain = upload.base.is_none();
    let replaced = series.parent.replace(Parent { snapshot: backup.snapshot, chain: upload.chain });
    state.backups.complete.insert((series.id, number), backup);
    if is_new_chain && replaced.is_some() {
        series.garbage_revision.advance();
    }
    Ok(())
}
