//! Descriptions of volumes, the grants of recovered ones, and the adoption of series (BACKUP B5, B20).

use std::collections::BTreeMap;

use ashlar_io::{Bug, PrimaryEpoch};

use super::series;
use crate::backups::state::description;
use crate::backups::{
    AdoptedSeries, HostProtection, Parent, RecordedDescription, SavedGrant, Series, SeriesKey, VolumeBackup,
};
use crate::hosts::{self, Host, KeyVersion, Keys};
use crate::ids::{SnapshotId, VolumeId};
use crate::revision::GarbageRevision;
use crate::snapshots::{self, SnapshotRef};
use crate::state::{Rejection, State, invalid};
use crate::volumes;

/// Records the description of the volume if it has changed, and makes the next collection store it.
pub(super) fn describe(state: &State, key: &SeriesKey, series: &mut Series) {
    if state.has_bug(Bug::KeepOldDescription) && series.description.is_some() {
        return;
    }
    if let Some(description) = description::changed_description(state, key, series) {
        series.garbage_revision.advance();
        series.description = Some(RecordedDescription { revision: series.garbage_revision, description });
    }
}

/// Gives a new volume its grants. A host that had keys and has none here is registered as having lost them.
pub(crate) fn grant_recovered(
    state: &mut State,
    id: VolumeId,
    grants: &BTreeMap<String, SavedGrant>,
) -> Result<(), Rejection> {
    let project = volumes::find_visible(state, id)?.project().to_owned();
    for (nqn, grant) in grants {
        if let Err(reason) = description::check_recovered_grant(state, &project, nqn, *grant) {
            return invalid(format!("a grant of volume {} is refused: {reason}", state.volume_name(id)));
        }
        let lacks_keys = grant.keys != HostProtection::None && hosts::find_host(state, nqn).is_none();
        if lacks_keys && !state.has_bug(Bug::RecoverGrantWithoutKeys) {
            let uses_tls = grant.keys == HostProtection::Tls;
            let version = KeyVersion { changed_ms: state.now_ms, is_ephemeral: false, uses_tls };
            hosts::add_host(state, nqn, Host { version, keys: Keys::Lost, project: project.clone() })?;
        }
        if hosts::find_host(state, nqn).is_some_and(|host| host.keys == Keys::Lost) {
            hosts::share_if_foreign(state, nqn, &project);
        }
        volumes::find_mut(state, id)?.grants.add(nqn).is_read_only = grant.is_read_only;
    }
    Ok(())
}

pub(super) fn adopt(state: &mut State, key: &SeriesKey, adopted: &AdoptedSeries) -> Result<(), Rejection> {
    let AdoptedSeries { id, term, .. } = *adopted;
    let name = volumes::find_visible(state, key.volume)?.name.clone();
    description::check_adoption(state, key, id, adopted.backups.len())?;
    let attempts = adopted.backups.values().filter_map(|backup| Some(backup.head()?.attempt));
    if !attempts.chain(adopted.backups.keys().copied()).all(|attempt| attempt < term) {
        return invalid(format!("backup series {id} has a backup that is newer than its objects"));
    }
    for backup in adopted.backups.values() {
        snapshots::check_name("backup", &backup.name, snapshots::NAME_MAX)?;
    }
    if let Some((earlier_key, earlier)) = state.backups.find(id) {
        if earlier.term >= term {
            return Err(Rejection::StaleEpoch { epoch: earlier.term });
        }
        let earlier_key = earlier_key.clone();
        series::forget(state, &earlier_key);
    }
    series::forget(state, key);

    let mut series = Series::new(id, adopted.volume_name.clone());
    series.term = term;
    series.restored_number = adopted.restored_number;
    if adopted.was_renamed || name != adopted.volume_name {
        series.renamed_to = Some(name);
    }
    if !state.has_bug(Bug::AdoptWithoutGap) {
        series.next_number = term;
        series.next_attempt = term;
    }
    series.garbage_revision = GarbageRevision(term);
    // The former owner may have been uploading.
    series.abandoned_attempt = Some(series.next_attempt - 1);
    for (number, backup) in &adopted.backups {
        if backup.upload.is_none() || adopted.damaged.contains(number) {
            series.damaged.insert(*number);
            series.damage_cause =
                Some("an object was missing or altered when the series was adopted".to_owned());
        }
        state.backups.complete.insert((id, *number), backup.clone());
    }
    state.backups.series.insert(key.clone(), series);
    Ok(())
}

/// Completes the record of a backup whose manifest was damaged at its adoption, so that verification, retention and
/// collection treat it like any other.
pub(super) fn record_manifest(
    state: &mut State,
    series: &mut Series,
    number: u64,
    backup: &VolumeBackup,
) -> Result<(), Rejection> {
    let known = state.backups.complete.get_mut(&(series.id, number));
    let Some(known) = known.filter(|known| known.upload.is_none()) else { return Ok(()) };
    if backup.head().is_none_or(|head| head.attempt >= series.term) {
        return invalid(format!(
            "the manifest of backup {} is newer than the adoption of its series",
            known.name
        ));
    }
    *known = VolumeBackup { name: known.name.clone(), ..backup.clone() };
    // Collections have spared all runs that it might have needed.
    series.garbage_revision.advance();
    Ok(())
}

/// Lets the next backup extend the one that a recovered volume has just been restored from.
pub(super) fn set_base(
    state: &State,
    key: &SeriesKey,
    series: &mut Series,
    epoch: PrimaryEpoch,
    snapshot: Option<SnapshotId>,
) -> Result<(), Rejection> {
    let volume = volumes::find_visible(state, key.volume)?;
    if volume.primary_epoch != epoch {
        return Err(Rejection::StaleEpoch { epoch: volume.primary_epoch.0.into() });
    }
    let Some(number) = series.restored_number.take() else { return Ok(()) };
    let Some(snapshot) = snapshot else { return Ok(()) };
    let snapshot = SnapshotRef { volume: key.volume, snapshot };
    let (_, _, taken) = snapshots::find_ready(state, snapshot)?;
    let Some(restore) = volume.contents.restore() else { return Ok(()) };
    // A chain can be extended only at its end.
    let Some((newest, backup)) = state.backups.of(series.id).next_back() else { return Ok(()) };
    let is_sound = newest == number
        && restore.series == series.id
        && restore.applied.as_ref() == backup.head()
        && taken.bytes == backup.bytes
        && !series.damaged.contains(&number);
    if is_sound && let Some(upload) = &backup.upload {
        series.parent = Some(Parent { snapshot, chain: upload.chain.clone() });
    }
    Ok(())
}

#[cfg(test)]
mod tests;
