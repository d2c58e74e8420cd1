//! Backups that fail, standbys that lag (BACKUP B9), and incomplete sandboxes (B13).

mod damage;
mod stopped;

use std::collections::BTreeSet;

use super::{BackupTarget, Restore, Series, SeriesJob, SeriesKey};
use crate::ClusterView;
use crate::health::{Condition, Kind, Object};

/// A standby lags after this many intervals: one until the next backup is due, one to upload it, and one to apply it.
const LAG_INTERVALS: u64 = 3;

pub(crate) fn describe_age(age_s: u64) -> String {
    match age_s {
        ..7_200 => format!("{} minutes", age_s / 60),
        7_200..172_800 => format!("{} hours", age_s / 3_600),
        _ => format!("{} days", age_s / 86_400),
    }
}

fn check_series(view: ClusterView<'_>, key: &SeriesKey, series: &Series, found: &mut Vec<Condition>) {
    let target = &key.target;
    let volume = series.display_name();
    if let Some((job, failure)) = series.failures.first_key_value() {
        let action = match job {
            SeriesJob::Upload => "upload a backup",
            SeriesJob::Collect => "update the settings or remove the deleted backups",
        };
        let cause = format!("cannot {action} of {volume} in target {target}: {}", failure.message);
        found.push(Kind::BackupFailing.on(
            damage::object(view.state, key),
            cause,
            "remove the cause; the job resumes automatically",
        ));
    } else if let Some((_, backup, failure)) = &series.failed {
        let cause =
            format!("backup {volume}@{} in target {target} has failed: {}", backup.name, failure.message);
        found.push(Kind::BackupFailing.on(
            damage::object(view.state, key),
            cause,
            "remove the cause, and make another backup or delete this one",
        ));
    }
}

fn check_restore(now_ms: u64, object: Object, restore: &Restore) -> Option<Condition> {
    let Restore { target, source, .. } = restore;
    if let Some(failure) = &restore.failure {
        let cause = format!("cannot restore {source} from target {target}: {}", failure.message);
        let remedy = match restore.previous {
            Some(_) => {
                "remove the cause, restore another backup in place, or revert to the snapshot that `ashlar volume \
                 show` names"
            }
            None => "remove the cause, or delete the volume",
        };
        return Some(Kind::RestoreFailing.on(object, cause, remedy));
    }
    let (reached, _) = restore.reached.as_ref()?;
    let poll_s = restore.poll_s?;
    let limit_s = LAG_INTERVALS * u64::from(reached.interval_s?) + u64::from(poll_s);
    let age_s = now_ms.saturating_sub(reached.created_ms) / 1000;
    if age_s <= limit_s {
        return None;
    }
    Some(Kind::StandbyLagging.on(
        object,
        format!("it has the contents that {source} had {} ago", describe_age(age_s)),
        "check the backups of the source cluster; if `ashlar backup list` shows a new series, follow that one",
    ))
}

fn check_sandboxes(view: ClusterView<'_>, found: &mut Vec<Condition>) {
    if !view.state.backups.targets.values().any(BackupTarget::is_directory) {
        return;
    }
    for &node in view.state.nodes.keys() {
        if view.report(node).is_some_and(|report| report.summary.has_unconfined_transfers) {
            found.push(Kind::TransferUnconfined.on(
                Object::Node(node),
                "Landlock is unavailable, so the process that accesses a backup directory is not confined to it",
                "add landlock to the kernel parameter lsm= and allow ashlard its system calls, or use only S3 targets",
            ));
        }
    }
}

/// Any storage node can become the primary of a volume, and then runs its backups.
fn check_access(view: ClusterView<'_>, found: &mut Vec<Condition>) {
    for node in BTreeSet::from_iter(view.state.pools.values().map(|pool| pool.node)) {
        let checks = view.report(node).into_iter().flat_map(|report| &report.summary.backup_targets);
        let current = checks.filter(|(name, _)| view.state.backups.targets.contains_key(*name));
        let errors = Vec::from_iter(current.filter_map(|(_, check)| check.error.as_deref()));
        if !errors.is_empty() {
            found.push(Kind::BackupFailing.on(
                Object::Node(node),
                format!("node {} cannot read {}", view.state.node_name(node), errors.join("; ")),
                "mount the directory on that node, or let it reach the bucket; it checks again within a minute",
            ));
        }
    }
}

pub(crate) fn check_health(view: ClusterView<'_>, found: &mut Vec<Condition>) {
    damage::check(view, found);
    stopped::check(view, found);
    let backups = &view.state.backups;
    for (key, series) in &backups.series {
        check_series(view, key, series, found);
    }
    if backups.targets.is_empty() {
        return;
    }
    check_sandboxes(view, found);
    check_access(view, found);
    for (id, volume) in &view.state.volumes {
        if let Some(restore) = volume.contents.restore() {
            found.extend(check_restore(view.now_ms, Object::Volume(*id), restore));
        }
    }
}
