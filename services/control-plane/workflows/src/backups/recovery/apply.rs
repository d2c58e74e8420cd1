//! Applies one entry of a plan. The owner record is stored first, so that the former owner of the series stops before
//! its backups are read and become this cluster's (BACKUP B5).

use std::collections::{BTreeMap, BTreeSet};

use ashlar_backup::{BackupError, BackupName, Bucket, Manifest, Repository, SeriesName};
use ashlar_control::Command;
use ashlar_control::backups::{
    self, AdoptedSeries, BackupCommand, Chain, Restore, SeriesKey, Upload, VolumeBackup,
};
use ashlar_control::ids::{SeriesId, SnapshotId, VolumeId};
use ashlar_control::snapshots::SnapshotRef;
use ashlar_control::state::State;
use ashlar_proto::names::check_snapshot_name;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::{ApplyRecoveryRequest, RecoveryAction, VolumeRecovery};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tonic::Status;
use uuid::Uuid;

use super::choice::{Choice, first_intact};
use super::plan::stuck_restore;
use super::sources::{Ownership, if_intact, remembered_volumes};
use super::{READS_MAX, entry};
use crate::backups::restore::restore_goal;
use crate::backups::targets::open_target;
use crate::backups::{recorded_link, target_status};
use crate::client::DataClient;
use crate::execution::{execute_with, rejection_status, simulate, simulate_command, submit};
use crate::lookup::resource_id;

/// More than any chain can hold. Sizes in a manifest may be forged, and later backups add to them.
const CHAIN_BYTES_MAX: u64 = 1 << 56;

/// Returns the record of a backup. Without its manifest, only its name is known.
pub(in crate::backups) fn adopted_backup(
    volume: VolumeId,
    name: BackupName,
    manifest: Option<Manifest>,
) -> VolumeBackup {
    let unknown_snapshot = SnapshotRef { volume, snapshot: SnapshotId(Uuid::nil()) };
    let Some(manifest) = manifest else {
        return VolumeBackup {
            name: name.name,
            snapshot: unknown_snapshot,
            created_ms: 0,
            bytes: 0,
            padding_bytes: 0,
            group_size: 1,
            policy: None,
            upload: None,
            verified_ms: None,
        };
    };
    let stored_bytes = manifest.chain_bytes.min(CHAIN_BYTES_MAX);
    // The cost before compression is unknown. The volume's data is measured once the chain may be too long.
    let chain =
        Chain { head: recorded_link(manifest.head), stored_bytes, cost_bytes: stored_bytes, live_bytes: 0 };
    // The snapshot of its base is gone, so any ID will do.
    let base = (!manifest.full).then_some(unknown_snapshot);
    VolumeBackup {
        name: name.name,
        snapshot: SnapshotRef { volume, snapshot: SnapshotId(manifest.snapshot) },
        created_ms: manifest.created_ms,
        bytes: manifest.size_bytes,
        padding_bytes: manifest.padding_bytes,
        group_size: manifest.group_size,
        verified_ms: None,
        policy: manifest.schedule.filter(|name| check_snapshot_name(name).is_ok()),
        upload: Some(Upload {
            base,
            offset: manifest.size_bytes,
            stored_bytes: manifest.stored_bytes,
            chain,
        }),
    }
}

async fn read_backups<B: Bucket>(
    repository: &Repository<B>,
    series: &SeriesName,
    volume: VolumeId,
) -> Result<BTreeMap<u64, VolumeBackup>, BackupError> {
    let reads = stream::iter(repository.backups(series).await?).map(|name| async move {
        let manifest = if_intact(repository.manifest(&name).await)?;
        Ok::<_, BackupError>((name.number, adopted_backup(volume, name, manifest)))
    });
    reads.buffered(READS_MAX).try_collect().await
}

/// One entry that is being applied.
struct Application<'a, B> {
    state: &'a State,
    entry: &'a VolumeRecovery,
    key: SeriesKey,
    series: SeriesName,
    repository: Repository<B>,
}

impl<B: Bucket> Application<'_, B> {
    async fn choice(&self) -> Result<Choice, Status> {
        let name = self.entry.backup_name.clone();
        check_snapshot_name(&name)
            .map_err(|error| Reason::InvalidField.status(format!("backup_name: {error}")))?;
        let name = BackupName { series: self.series.clone(), number: self.entry.backup_number, name };
        let manifest = self.repository.manifest(&name).await.map_err(target_status(&self.key.target))?;
        Ok(Choice { name, manifest })
    }

    /// Checks that the series has not changed since the plan. If it is to be adopted, stores the owner record and
    /// returns the command for that. The next backup may extend `restored`.
    async fn take_over(&self, restored: Option<&Choice>) -> Result<Option<Command>, Status> {
        let Self { state, entry, key, series, repository } = self;
        let failed = target_status(&key.target);
        let id = SeriesId(series.id);
        let survey = repository.survey(series).await.map_err(failed)?;
        let own = state.backups.find_in(&key.target, id);
        let is_own = Ownership::of(own.map(|(_, own)| own), &survey).is_own();
        if !is_own && survey.version(state.cluster) != entry.series_version {
            return Err(Reason::ClusterLives.status(format!(
                "another cluster has written to the backups of {} since the plan was made, so it is still running; \
                 shut it down permanently, and repeat the recovery",
                series.display_name()
            )));
        }
        if !entry.adopts_series || (is_own && own.is_some_and(|(own_key, _)| own_key == key)) {
            return Ok(None);
        }
        backups::check_adoption(state, key, id, survey.backups.len())
            .map_err(|rejection| rejection_status(&rejection))?;
        let term = repository.take_over(series, &survey, state.cluster).await.map_err(failed)?;
        let mut backups = read_backups(repository, series, key.volume).await.map_err(failed)?;
        if is_own {
            // The others are waiting for a collection.
            backups.retain(|number, _| state.backups.complete.contains_key(&(id, *number)));
        }
        // The plan has checked `restored`. Earlier backups are left to the next verification.
        let is_unchecked = |number: u64| restored.is_none_or(|restored| number > restored.name.number);
        let unchecked = survey.backups.iter().rev().filter(|name| is_unchecked(name.number));
        let intact = first_intact(repository, unchecked).await.map_err(failed)?;
        let is_damaged = |number: &u64| {
            is_unchecked(*number) && intact.as_ref().is_none_or(|intact| *number > intact.name.number)
        };
        let damaged = BTreeSet::from_iter(backups.keys().copied().filter(is_damaged));
        // A cluster that stored no settings also ignores owner records. If it came back, it could delete its chains.
        let extensible = restored.filter(|restored| restored.manifest.settings.is_some());
        let adopted = AdoptedSeries {
            id,
            volume_name: series.volume.clone(),
            was_renamed: series.renamed_to.is_some(),
            term,
            backups,
            damaged,
            restored_number: extensible.map(|restored| restored.name.number),
        };
        let change = BackupCommand::Adopt { key: key.clone(), series: adopted };
        Ok(Some(Command::Backup(Box::new(change))))
    }

    /// Returns the command that gives a restore which has found damage another backup, unless that has been done.
    fn restart(&self, choice: Choice) -> Result<Option<Command>, Status> {
        let volume = self.key.volume;
        let Some(old) = stuck_restore(self.state, volume, SeriesId(self.series.id)) else { return Ok(None) };
        let existing = &self.state.volumes[&volume];
        if choice.manifest.block_size != existing.spec.block_size.bytes() {
            return Err(Reason::InvalidField.status(format!("backup {} has another block size", choice.name)));
        }
        let goal = restore_goal(&choice.name, choice.manifest);
        let new = Restore {
            is_blank: false,
            ..Restore::new(old.target.clone(), old.source.clone(), old.series, goal)
        };
        let change = BackupCommand::UpdateRestore {
            volume,
            epoch: existing.primary_epoch,
            old: Box::new(old.clone()),
            new: Box::new(new),
        };
        Ok(Some(Command::Backup(Box::new(change))))
    }
}

/// Adds the project of a volume to a copy of the state, if it is missing.
pub(super) fn simulate_project(
    client: &impl DataClient,
    state: &mut State,
    volume_name: &str,
) -> Result<(), Status> {
    match entry::project_command(state, volume_name) {
        Some(command) => simulate_command(client, state, command),
        None => Ok(()),
    }
}

/// Applies an entry of a plan, and returns its volume. Repeating that has no further effect.
///
/// # Errors
/// Fails if the entry is invalid, its series has changed, the target fails, or the volume cannot be created.
pub async fn apply_recovery(
    client: &impl DataClient,
    request: ApplyRecoveryRequest,
) -> Result<VolumeId, Status> {
    let invalid = |text: &str| Reason::InvalidField.status(text);
    if !request.old_cluster_gone {
        return Err(invalid("old_cluster_gone must confirm that the cluster which made the backups is gone"));
    }
    let entry = &request.recovery.unwrap_or_default();
    let target = resource_id("backupTargets", &request.target)?;
    let mut series = SeriesName::parse(&entry.series).ok_or_else(|| invalid("invalid series"))?;
    if !entry.series_renamed_to.is_empty() {
        series.renamed_to = Some(entry.series_renamed_to.clone());
    }
    let volume = match entry.volume_uid.as_str() {
        "" => VolumeId(client.new_id()),
        uid => VolumeId(uid.parse().map_err(|_| invalid("invalid volume_uid"))?),
    };
    let state = &client.read().await?;
    let repository = open_target(client, state, target).await?;
    let key = SeriesKey { volume, target: target.to_owned() };
    let mut commands = Vec::new();
    for policy in &entry.policies {
        commands.push(entry::policy_command(state, policy, &key, client.now_ms())?);
    }
    let application = Application { state, entry, key, series, repository };
    match entry.action() {
        RecoveryAction::Unspecified => return Err(invalid("action is unspecified")),
        RecoveryAction::Create if state.visible_volume(volume).is_some() => return Ok(volume),
        RecoveryAction::Create if remembered_volumes(state).any(|id| id == volume) => {
            return Err(
                Reason::Changed.status("this cluster has deleted a volume with its UUID; make a new plan")
            );
        }
        RecoveryAction::Create => {
            let choice = application.choice().await?;
            let request = entry::creation(state, target, entry, &choice, volume)?;
            // A volume that cannot be created must leave its series alone.
            let name = entry.volume.as_ref().map_or("", |volume| &volume.display_name);
            let mut trial = state.clone();
            simulate_project(client, &mut trial, name)?;
            simulate(client, &mut trial, &request, &commands).await?;
            if let Some(command) = entry::project_command(state, name)
                && let Err(status) = submit(client, command).await
                && Reason::from_status(&status) != Some(Reason::NameTaken)
            {
                return Err(status);
            }
            commands.extend(application.take_over(Some(&choice)).await?);
            execute_with(client, request, &commands).await?;
            return Ok(volume);
        }
        RecoveryAction::Keep => {}
        RecoveryAction::Restart => commands.extend(application.restart(application.choice().await?)?),
    }
    if state.visible_volume(volume).is_none() {
        return Err(Reason::NoSuchResource.status("the volume has been deleted; make a new plan"));
    }
    commands.extend(application.take_over(None).await?);
    if !commands.is_empty() {
        submit(client, Command::Batch { commands }).await?;
    }
    Ok(volume)
}
