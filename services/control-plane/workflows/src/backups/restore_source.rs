//! Finds the backup that a request is to restore, and what is left of it if its manifest is damaged (BACKUP B18).
//!
//! Only a manifest and the cluster state tell with which run a backup ends. The runs themselves do not, because those
//! of deleted and abandoned backups look the same. So only its own cluster can restore a backup without its manifest.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_backup::{BackupError, BackupName, Bucket, Manifest, Repository, SeriesName, StoredSettings};
use ashlar_control::backups::{Protection, Restore, RestoreGoal, Unrestored, VolumeDescription};
use ashlar_control::ids::SeriesId;
use ashlar_control::state::State;
use ashlar_control::volumes::{CopyKind, Volume, VolumeSpec};
use ashlar_proto::reason::Reason;
use tonic::Status;

use super::catalog::{LocatedBackup, locate_backup};
use super::damage::{intact_backups, own_series, read_own_manifest};
use super::projects::{check_owner, owner_of, project_of};
use super::restore::restore_goal;
use super::targets::open_target;
use super::{SeriesRef, target_status};
use crate::client::DataClient;
use crate::volumes::spec::parse_block_size;

/// The settings that a restored volume takes from the original.
pub(super) struct OriginalSettings {
    /// The logical block size in bytes.
    pub(super) block_size: u32,
    is_encrypted: bool,
    /// The description in the manifest.
    description: Option<StoredSettings>,
    pub(super) replica_count: u32,
    pub(super) labels: BTreeMap<String, String>,
}

impl OriginalSettings {
    fn of_manifest(manifest: &Manifest) -> Self {
        Self {
            block_size: manifest.block_size,
            is_encrypted: manifest.encrypted,
            description: manifest.settings.clone(),
            replica_count: manifest.replica_count,
            labels: manifest.labels.clone(),
        }
    }

    fn of_volume(volume: &Volume) -> Self {
        Self {
            block_size: volume.spec.block_size.bytes(),
            is_encrypted: volume.encryption.is_some(),
            description: None,
            replica_count: volume.requested_placement().replica_count,
            labels: volume.spec.labels.clone(),
        }
    }
}

/// A backup that can be restored.
pub(super) struct RestoreSource {
    target: String,
    pub(super) name: BackupName,
    pub(super) goal: RestoreGoal,
    pub(super) original: OriginalSettings,
    /// The latest that the original is known to have had, as for a clone of an old snapshot.
    pub(super) protection: Protection,
    /// The latest settings of the original, or the defaults if none are known.
    latest_spec: VolumeSpec,
    skips_damage: bool,
}

impl RestoreSource {
    /// Returns the settings that a new volume with its contents inherits. Those in the manifest are as old as the data.
    pub(super) fn inherited_spec(&self) -> Result<VolumeSpec, Status> {
        let OriginalSettings { block_size, replica_count, labels, .. } = &self.original;
        let spec = VolumeSpec {
            block_size: parse_block_size(*block_size)?.unwrap_or_default(),
            replica_count: *replica_count,
            labels: labels.clone(),
            ..self.latest_spec.clone()
        };
        Ok(spec.inherit(CopyKind::Restore))
    }

    /// Returns its restore into a blank volume.
    pub(super) fn restore(&self) -> Restore {
        let Self { target, name, goal, skips_damage, .. } = self;
        let unrestored = skips_damage.then(|| Unrestored {
            backup: name.to_string(),
            ranges: Vec::new(),
            is_widened: false,
        });
        let series = SeriesId(name.series.id);
        Restore {
            unrestored,
            ..Restore::new(target.clone(), name.series.volume.clone(), series, goal.clone())
        }
    }
}

/// Returns what the cluster state has of a backup. That is nothing if its manifest was damaged at its adoption.
fn recorded_goal(state: &State, series: &SeriesRef, number: u64) -> Option<RestoreGoal> {
    let backup = state.backups.complete.get(&(series.id, number))?;
    let chain = &backup.upload.as_ref()?.chain;
    Some(RestoreGoal {
        number,
        name: backup.name.clone(),
        head: chain.head.clone(),
        chain_bytes: chain.stored_bytes,
        bytes: backup.bytes,
        padding_bytes: backup.padding_bytes,
        created_ms: backup.created_ms,
        interval_s: None,
        filesystem: None,
    })
}

/// Returns the settings of the volume of a series, or if that is gone, those in its newest intact manifest. The block
/// size and the encryption of a volume never change.
async fn current_settings<B: Bucket>(
    state: &State,
    series: &SeriesRef,
    repository: &Repository<B>,
) -> Result<Option<OriginalSettings>, Status> {
    if let Some(volume) = state.visible_volume(series.key.volume) {
        return Ok(Some(OriginalSettings::of_volume(volume)));
    }
    for name in intact_backups(state, series.find(state)?).iter().rev() {
        match repository.manifest(name).await {
            Ok(manifest) => return Ok(Some(OriginalSettings::of_manifest(&manifest))),
            Err(error) if error.is_damage() => {}
            Err(error) => return Err(target_status(&series.key.target)(error)),
        }
    }
    Ok(None)
}

/// Returns the newest intact description in a target, of its record and that in a manifest.
async fn stored_description<B: Bucket>(
    repository: &Repository<B>,
    series: &SeriesName,
    in_manifest: Option<&StoredSettings>,
) -> Result<Option<VolumeDescription>, BackupError> {
    let record = match repository.newest_settings(series).await {
        Err(error) if error.is_damage() => None,
        result => result?,
    };
    let parse = |stored: &StoredSettings| {
        let json = repository.open_settings(series, stored).ok()?;
        let description: VolumeDescription = serde_json::from_slice(&json).ok()?;
        description.volume.is_some().then_some((stored.revision, description))
    };
    let intact = record.iter().chain(in_manifest).filter_map(parse);
    Ok(intact.max_by_key(|(revision, _)| *revision).map(|(_, description)| description))
}

/// Returns the protection and the settings of the volume of a backup. Without settings, only its encryption is known.
async fn latest_settings<B: Bucket>(
    state: &State,
    repository: &Repository<B>,
    backup: &LocatedBackup,
    original: &OriginalSettings,
) -> Result<(Protection, VolumeSpec), Status> {
    let series = &backup.name.series;
    let own = state.backups.find_in(&backup.target, SeriesId(series.id));
    let mut protection = Protection {
        project: project_of(series).to_owned(),
        is_encrypted: original.is_encrypted,
        required_security: BTreeSet::new(),
        allows_any_host: false,
    };
    if let Some(volume) = own.and_then(|(key, _)| state.known_volume(key.volume)) {
        let current = Protection::of(volume);
        let protection =
            Protection { is_encrypted: protection.is_encrypted, project: protection.project, ..current };
        return Ok((protection, volume.requested_spec()));
    }
    let recorded = own.and_then(|(_, own)| own.description.clone()).map(|recorded| recorded.description);
    let description = match recorded.filter(|description| description.volume.is_some()) {
        Some(description) => Some(description),
        None => {
            let stored = stored_description(repository, series, original.description.as_ref()).await;
            stored.map_err(target_status(&backup.target))?
        }
    };
    let description = description.unwrap_or_default();
    protection.required_security.clone_from(&description.spec.required_security);
    protection.allows_any_host = description.allows_any_host;
    Ok((protection, description.spec))
}

fn needs_skipping(name: &BackupName) -> Status {
    Reason::BackupDamaged.status(format!(
        "backup {name} is damaged; use another, repair it and run `ashlar backup verify`, or restore what is intact \
         with --skip-damaged"
    ))
}

/// Looks up a complete backup by its resource name. Fails if its restore is certain to fail.
pub(super) async fn find_restore_source(
    client: &impl DataClient,
    state: &State,
    resource: &str,
    skips_damage: bool,
) -> Result<RestoreSource, Status> {
    let located = locate_backup(client, state, resource).await?;
    let LocatedBackup { target, name } = located.clone();
    let repository = open_target(client, state, &target).await?;
    let own = own_series(state, &target, SeriesId(name.series.id));
    let manifest = match &own {
        Some(series) if !skips_damage && series.find(state)?.damaged.contains(&name.number) => {
            return Err(needs_skipping(&name));
        }
        Some(series) => read_own_manifest(client, series, &repository, &name).await?,
        None => repository.manifest(&name).await,
    };
    let damage = match manifest {
        Ok(manifest) => {
            let original = OriginalSettings::of_manifest(&manifest);
            let project = owner_of(state, &name.series, manifest.volume).to_owned();
            check_owner(client.scope(), &project)?;
            let goal = restore_goal(&name, manifest);
            let (latest, latest_spec) = latest_settings(state, &repository, &located, &original).await?;
            let protection = Protection { project, ..latest };
            return Ok(RestoreSource { target, name, goal, original, protection, latest_spec, skips_damage });
        }
        Err(error) if error.is_damage() => error,
        Err(error) => return Err(target_status(&target)(error)),
    };
    let goal = own.as_ref().and_then(|series| recorded_goal(state, series, name.number));
    let Some((series, goal)) = own.zip(goal) else {
        return Err(Reason::BackupDamaged.status(format!(
            "target {target}: {damage}. Without its manifest, only the cluster that made backup {name} can restore \
             it, with --skip-damaged"
        )));
    };
    if !skips_damage {
        return Err(needs_skipping(&name));
    }
    let original = current_settings(state, &series, &repository).await?.ok_or_else(|| {
        Reason::BackupDamaged.status(format!(
            "target {target}: {damage}. The block size and encryption of backup {name} are unknown, because its \
             volume is deleted and has no intact backup"
        ))
    })?;
    let (protection, latest_spec) = latest_settings(state, &repository, &located, &original).await?;
    Ok(RestoreSource { target, name, goal, original, protection, latest_spec, skips_damage })
}
