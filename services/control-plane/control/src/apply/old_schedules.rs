//! The schedules of version 0.4, and their conversion to policies.
//!
//! Until the upgrade is finalized, the log must have the same effect here as on members of that version (CONTROL C8).
//! From then on no volume or series has such a schedule, and these functions find nothing to do.

use std::collections::BTreeMap;

use super::{Rejection, backups, policies, records, snapshots};
use crate::ids::{SeriesId, VolumeId};
use crate::state::{Policy, Schedule, SchedulePolicy, Series, SeriesJob, SeriesKey, State};

/// Turns the schedules of a volume into policies, if the feature level has those.
pub(super) fn convert(state: &mut State, id: VolumeId) {
    let Some(volume) = state.volumes.get(&id) else { return };
    let scheduled = state.backups.series_of(id).filter(|(_, series)| !series.schedules.is_empty());
    let scheduled = Vec::from_iter(scheduled.map(|(key, series)| (key.clone(), series.clone())));
    if !state.feature_level.allows_io() || (scheduled.is_empty() && volume.history.schedules.is_empty()) {
        return;
    }
    let mut converted = state.schedules_of(id, volume);
    // A control plane backup of version 0.4 is older than a record that has policies.
    if !volume.history.policies.is_empty() {
        converted.clone_from(&volume.history.policies);
    }
    if let Some(volume) = state.volumes.get_mut(&id) {
        volume.history.schedules.clear();
        volume.history.policies = converted;
    }
    for (key, mut series) in scheduled {
        series.schedules.clear();
        series.failures.remove(&SeriesJob::Schedule);
        backups::store(state, &key, series);
    }
    policies::assign(state, [id]);
}

fn change(
    schedules: &mut BTreeMap<String, Schedule>,
    name: &str,
    target: Option<&str>,
    settings: Option<SchedulePolicy>,
    now_ms: u64,
) -> Result<(), Rejection> {
    snapshots::check_name("schedule", name, policies::NAME_MAX)?;
    let last_ms = schedules.remove(name).map_or(now_ms, |schedule| schedule.last_ms);
    let Some(policy) = settings else { return Ok(()) };
    let others =
        Vec::from_iter(schedules.iter().map(|(name, old)| Policy::schedule(name, target, old.policy)));
    policies::check_limits(&Policy::schedule(name, target, policy), &Vec::from_iter(&others))?;
    schedules.insert(name.to_owned(), Schedule { policy, last_ms });
    Ok(())
}

pub(super) fn set_for_snapshots(
    state: &mut State,
    id: VolumeId,
    name: &str,
    settings: Option<SchedulePolicy>,
) -> Result<(), Rejection> {
    let mut schedules = records::writable(state, id)?.history.schedules.clone();
    change(&mut schedules, name, None, settings, state.now_ms)?;
    records::find(state, id)?.history.schedules = schedules;
    Ok(())
}

pub(super) fn set_for_backups(
    state: &mut State,
    key: &SeriesKey,
    new_series: SeriesId,
    name: &str,
    settings: Option<SchedulePolicy>,
) -> Result<(), Rejection> {
    let mut series = backups::writable_series(state, key, new_series)?;
    if settings.is_some() {
        records::writable(state, key.volume)?.check_complete()?;
    } else if !series.schedules.contains_key(name) {
        let volume = series.display_name();
        return Err(Rejection::NotFound(format!("backup schedule {name} of volume {volume}")));
    }
    if series.schedules.is_empty() {
        series.covered_ms = state.now_ms;
    }
    change(&mut series.schedules, name, Some(&key.target), settings, state.now_ms)?;
    series.failures.remove(&SeriesJob::Schedule);
    backups::store(state, key, series);
    Ok(())
}

/// Returns the shortest interval of a series' schedules in seconds.
pub(super) fn interval_s(series: &Series) -> Option<u32> {
    series.schedules.values().map(|schedule| schedule.policy.interval_s).min()
}

pub(super) fn on_backup_started(series: &mut Series, name: &str, now_ms: u64) {
    let Some(schedule) = series.schedules.get_mut(name) else { return };
    let interval_ms = u64::from(schedule.policy.interval_s.max(1)) * 1000;
    let due_ms = (schedule.last_ms / interval_ms + 1).saturating_mul(interval_ms);
    schedule.last_ms = now_ms.max(due_ms);
    series.failures.remove(&SeriesJob::Schedule);
}

/// Deletes the backups that a schedule no longer keeps, and returns how many those were.
pub(super) fn expire_backups(state: &mut State, series: &Series, name: Option<&String>) -> usize {
    let Some(schedule) = name.and_then(|name| series.schedules.get(name)) else { return 0 };
    let own = state.backups.of(series.id).rev().filter(|(_, backup)| backup.schedule.as_ref() == name);
    let expired = Vec::from_iter(own.skip(schedule.policy.keep as usize).map(|(number, _)| number));
    for number in &expired {
        state.backups.complete.remove(&(series.id, *number));
    }
    expired.len()
}

pub(super) fn rewind(state: &mut State, to_ms: u64) {
    let blocked = state
        .volumes
        .iter()
        .filter(|(_, volume)| volume.history.schedules.values().any(|schedule| schedule.last_ms > to_ms));
    for id in Vec::from_iter(blocked.map(|(id, _)| *id)) {
        let Some(volume) = state.volumes.get_mut(&id) else { continue };
        for schedule in volume.history.schedules.values_mut() {
            schedule.last_ms = schedule.last_ms.min(to_ms);
        }
    }
    for key in Vec::from_iter(state.backups.series.keys().cloned()) {
        let Some(series) = state.backups.series.get_mut(&key) else { continue };
        for schedule in series.schedules.values_mut() {
            schedule.last_ms = schedule.last_ms.min(to_ms);
        }
        series.covered_ms = series.covered_ms.min(to_ms);
    }
}
