//! Backups that are damaged or have not been verified, and restores that have skipped damage (BACKUP B18).

use super::describe_age;
use crate::ClusterView;
use crate::backups::{Series, SeriesKey};
use crate::health::{Condition, Kind, Object};
use crate::state::State;

/// A verification is overdue after this many intervals: one until it is due, and one for its downloads.
const OVERDUE_INTERVALS: u64 = 2;

pub(super) fn object(state: &State, key: &SeriesKey) -> Object {
    state.visible_volume(key.volume).map_or(Object::Cluster, |_| Object::Volume(key.volume))
}

fn check_damage(state: &State, key: &SeriesKey, series: &Series) -> Option<Condition> {
    let oldest = state.backups.complete.get(&(series.id, *series.damaged.first()?))?;
    let mut cause =
        format!("backup {}@{} in target {} is damaged", series.display_name(), oldest.name, key.target);
    if series.damaged.len() > 1 {
        cause += &format!(", and {} more", series.damaged.len() - 1);
    }
    if let Some(found) = &series.damage_cause {
        cause += &format!(": {found}");
    }
    let newest = state.backups.of(series.id).next_back().map(|(number, _)| number);
    let remedy = if newest.is_some_and(|newest| series.damaged.contains(&newest)) {
        "make another backup, and delete those that `ashlar backup list` shows as damaged"
    } else {
        "the newest backup is not affected; delete those that `ashlar backup list` shows as damaged"
    };
    Some(Kind::BackupDamaged.on(object(state, key), cause, remedy))
}

fn check_verification(view: ClusterView<'_>, key: &SeriesKey, series: &Series) -> Option<Condition> {
    let verification = series.verification.as_ref()?;
    let interval_ms = view.state.backups.verify_interval_ms(key, series)?;
    let age_ms = view.now_ms.saturating_sub(verification.since_ms());
    let backups = || format!("the backups of {} in target {}", series.display_name(), key.target);
    let (cause, remedy) = match &verification.failure {
        Some(failure) if age_ms >= interval_ms => (
            format!("cannot verify {}: {}", backups(), failure.message),
            "remove the cause; the verification resumes within 15 minutes",
        ),
        _ if age_ms > OVERDUE_INTERVALS * interval_ms => (
            format!("{} have not been verified for {}", backups(), describe_age(age_ms / 1000)),
            "raise the target's bandwidth limit or its --verify-every with `ashlar backup target set`",
        ),
        _ => return None,
    };
    Some(Kind::BackupUnverified.on(object(view.state, key), cause, remedy))
}

pub(super) fn check(view: ClusterView<'_>, found: &mut Vec<Condition>) {
    for (key, series) in &view.state.backups.series {
        found.extend(check_damage(view.state, key, series));
        found.extend(check_verification(view, key, series));
    }
    for (id, volume) in &view.state.volumes {
        let Some(unrestored) = &volume.integrity.unrestored else { continue };
        let name = &volume.name;
        found.push(Kind::RestoreIncomplete.on(
            Object::Volume(*id),
            format!("{} bytes could not be restored from backup {}", unrestored.bytes(), unrestored.backup),
            format!(
                "check the data in the ranges that `ashlar volume show {name}` lists, and run `ashlar volume \
                 acknowledge-damage {name}`"
            ),
        ));
    }
}
