//! The project of a series, and what the name of a backup means to a caller (BACKUP B21).
//!
//! A series has the qualified name of its volume, in the cluster state and in its target. It thus belongs to the
//! project that has, or last had, the volume.

use std::collections::BTreeSet;

use ashlar_backup::{BackupError, BackupName, Bucket, Manifest, Repository, SeriesName};
use ashlar_control::ids::VolumeId;
use ashlar_control::projects::{self, DEFAULT_PROJECT, QualifiedName};
use ashlar_control::state::State;
use tonic::Status;
use uuid::Uuid;

use crate::scope::Scope;

/// Number of digits in the first group of a UUID, which is the least that selects a series.
const SHORT_ID_DIGITS: usize = 8;

pub(super) fn project_of(series: &SeriesName) -> &str {
    QualifiedName::parse(series.display_name()).project
}

/// Returns the project that owns the data in a backup of `volume`. That is the project of the series, unless this is
/// foreign, as after a restore of the control plane, and thus could not be renamed when the volume moved.
pub(super) fn owner_of<'a>(state: &'a State, series: &'a SeriesName, volume: Uuid) -> &'a str {
    state.known_volume(VolumeId(volume)).map_or_else(|| project_of(series), |volume| volume.project())
}

/// Checks that a caller who can see a backup may also read its data, which belongs to `owner`.
pub(super) fn check_owner(scope: &Scope, owner: &str) -> Result<(), Status> {
    if scope.contains(owner) {
        return Ok(());
    }
    scope.check_unlimited("restore a backup whose volume has moved to another project")
}

/// Keeps the foreign backups in `target` that the caller may see. Their series are named after its project, but that of
/// another cluster, or a deleted one, can have the same name. The backups of a series must be adjacent.
pub(super) async fn visible_foreign<B: Bucket>(
    state: &State,
    scope: &Scope,
    target: &str,
    repository: &Repository<B>,
    names: Vec<BackupName>,
) -> Result<Vec<BackupName>, BackupError> {
    let Some(project) = scope.limit() else { return Ok(names) };
    let is_reader =
        state.backups.targets.get(target).is_some_and(|found| found.foreign_readers.contains(project));
    let predecessor = scope.predecessor(state);
    if is_reader && predecessor.is_none() {
        return Ok(names);
    }
    let mut visible = Vec::new();
    for series in names.chunk_by(|first, second| first.series == second.series) {
        let Some(oldest) = oldest_intact(repository, series).await? else { continue };
        // A volume brings its backups along, when it is recovered or moved into the project.
        let is_of_own_volume = scope.has_volume(state, VolumeId(oldest.volume));
        let is_of_predecessor = predecessor.is_some_and(|deleted| oldest.created_ms <= deleted.deleted_ms);
        if is_of_own_volume || (is_reader && !is_of_predecessor) {
            visible.extend_from_slice(series);
        }
    }
    Ok(visible)
}

async fn oldest_intact<B: Bucket>(
    repository: &Repository<B>,
    names: &[BackupName],
) -> Result<Option<Manifest>, BackupError> {
    for name in names {
        match repository.manifest(name).await {
            Err(error) if error.is_damage() => {}
            result => return result.map(Some),
        }
    }
    Ok(None)
}

/// Returns the project of names that have none, as [`Scope::lookup_project`] does. Since backups outlive their volumes,
/// the series of the cluster count too. In an empty cluster, those in `stored` decide.
pub(super) fn lookup_project<'a>(scope: &'a Scope, state: &'a State, stored: &'a [SeriesName]) -> &'a str {
    if let Some(project) = scope.project() {
        return project;
    }
    let mut all: BTreeSet<&str> = projects::projects_with_volumes(state);
    all.extend(state.backups.series.values().map(|series| series.project()));
    if all.is_empty() {
        all.extend(stored.iter().map(project_of));
    }
    match all.first() {
        Some(only) if all.len() == 1 => only,
        _ => DEFAULT_PROJECT,
    }
}

/// Returns whether a selector is the UID of a series or a backup.
fn is_uid(selector: &str) -> bool {
    let Some((series, number)) = selector.split_once('.') else { return Uuid::parse_str(selector).is_ok() };
    let is_id_byte = |byte: u8| byte.is_ascii_hexdigit() || byte == b'-';
    series.len() >= SHORT_ID_DIGITS && series.bytes().all(is_id_byte) && number.parse::<u64>().is_ok()
}

/// Returns whether the meaning of a selector depends on [`lookup_project`].
pub(super) fn is_relative(selector: &str) -> bool {
    !selector.contains('/') && !is_uid(selector)
}

/// Returns the stored form of `NAME` or `PROJECT/NAME`.
pub(super) fn stored_name(name: &str, implied: &str) -> String {
    let (project, name) = name.split_once('/').unwrap_or((implied, name));
    QualifiedName::new(project, name).to_string()
}

/// Returns a UID as it is, and `VOLUME` or `VOLUME@NAME` with the stored form of the volume's name.
pub(super) fn stored_selector(selector: &str, implied: &str) -> String {
    if is_uid(selector) { selector.to_owned() } else { stored_name(selector, implied) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_get_the_lookup_project_and_uids_do_not() {
        let id = Uuid::from_u128(7).to_string();
        for uid in [id.clone(), format!("{id}.3"), "00000000.3".to_owned()] {
            assert_eq!(stored_selector(&uid, "shop"), uid);
        }
        for (selector, stored) in [
            ("db", "shop/db"),
            ("db.1", "shop/db.1"),
            ("00000000.3@a", "shop/00000000.3@a"),
            ("blog/db@a", "blog/db@a"),
            ("default/db@a", "db@a"),
        ] {
            assert_eq!(stored_selector(selector, "shop"), stored);
        }
    }

    #[test]
    fn former_project_cannot_restore_the_foreign_backups_of_a_moved_volume() {
        let series = SeriesName { volume: "shop/db".to_owned(), id: Uuid::nil(), renamed_to: None };
        let id = Uuid::from_u128(1);
        let mut state = State::new(Uuid::nil());
        assert_eq!(owner_of(&state, &series, id), "shop");
        let moved = serde_json::json!({
            "name": "blog/db", "bytes": 0, "segment_bytes": 1, "shards": 1, "spec": {},
            "primary_epoch": 0, "primary": null, "segments": []
        });
        state.volumes.insert(VolumeId(id), serde_json::from_value(moved).expect("decode volume"));
        let owner = owner_of(&state, &series, id);
        assert_eq!(owner, "blog");
        assert!(check_owner(&Scope::Limited("shop".to_owned()), owner).is_err());
        assert!(check_owner(&Scope::Selected("shop".to_owned()), owner).is_ok());
    }
}
