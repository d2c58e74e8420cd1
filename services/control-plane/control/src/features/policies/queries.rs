//! The policies of a volume, and what keeps them from running (BACKUP B19).

use std::collections::BTreeMap;

use super::{Assignment, OPT_OUT_LABEL, Policy};
use crate::backups::{self, Series, SeriesKey};
use crate::ids::VolumeId;
use crate::state::State;
use crate::volumes::Volume;

/// What other volumes get from policies, but one volume does not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PolicyGap {
    /// No policy covers it.
    Everything,
    /// Its policies take only snapshots.
    Backups,
}

/// Which kinds of policy the cluster and each project have. One project learns nothing about those of another.
#[derive(Debug, Clone)]
pub struct PolicyUse<'a> {
    /// Whether any policy makes backups, for each project that has one, and under `None` for the cluster.
    makes_backups: BTreeMap<Option<&'a str>, bool>,
}

impl<'a> PolicyUse<'a> {
    pub fn of(state: &'a State) -> Self {
        let shared = state.policies.values().map(|policy| (policy.project.as_deref(), policy));
        let assigned = state.volumes.values().flat_map(|volume| {
            volume.policies.iter().map(|assignment| (Some(volume.project()), &assignment.policy))
        });
        let mut makes_backups = BTreeMap::<_, bool>::new();
        for (project, policy) in shared.chain(assigned) {
            *makes_backups.entry(project).or_default() |= policy.target.is_some();
        }
        Self { makes_backups }
    }

    /// Returns what a volume lacks, unless policies cannot cover it, or it has opted out.
    pub fn gap_of(&self, volume: &Volume) -> Option<PolicyGap> {
        if !volume.is_writable() || volume.is_trashed() || has_opted_out(volume) {
            return None;
        }
        let owners = [None, Some(volume.project())];
        let others_have_backups = owners.iter().filter_map(|owner| self.makes_backups.get(owner)).max()?;
        if volume.policies.is_empty() {
            return Some(PolicyGap::Everything);
        }
        let is_backed_up = volume.policies.iter().any(|assignment| assignment.policy.target.is_some());
        (*others_have_backups && !is_backed_up).then_some(PolicyGap::Backups)
    }
}

pub(super) fn has_label(volume: &Volume, key: &str, value: &str) -> bool {
    volume.spec.labels.get(key).is_some_and(|own| own == value)
}

pub(super) fn has_opted_out(volume: &Volume) -> bool {
    let [key, value] = OPT_OUT_LABEL;
    has_label(volume, key, value)
}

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
