//! Finds backups and converts them to their API form. Those of this control plane are in the cluster state, and foreign
//! ones only in their targets.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ashlar_backup::{BackupError, BackupName, Manifest, Repository, SeriesName};
use ashlar_control::ids::SeriesId;
use ashlar_control::state::{
    BackupTarget, BucketAddressing, JobFailure, Population, RestoreGoal, Series, SeriesJob, SeriesKey, State,
    Unrestored, VERIFY_INTERVAL_DEFAULT_S, Volume, VolumeBackup,
};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::{self, BackupState, ListBackupsRequest, ListBackupsResponse, PopulationType};
use futures_util::{StreamExt as _, stream};
use tonic::Status;
use uuid::Uuid;

use super::damage::own_series;
use super::targets::select;
use super::{SeriesRef, job_failure, series_name, target_status};
use crate::client::{DataClient, Workflows};
use crate::lookup::{page_size, resource_id};

/// Maximum page size. Each foreign backup takes a request to its target.
const PAGE_MAX: usize = 500;

/// Number of manifests that a listing reads at a time.
const READS_MAX: usize = 32;

/// Maximum number of backups that an error lists.
const LISTED_MAX: usize = 8;

fn time(ms: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(ms)
}

/// Converts a target, without its secrets.
pub fn target_to_proto(name: &str, target: &BackupTarget) -> v1::BackupTarget {
    v1::BackupTarget {
        display_name: name.to_owned(),
        url: target.url.clone(),
        endpoint: target.endpoint.clone().unwrap_or_default(),
        region: target.region.clone().unwrap_or_default(),
        ca_certificates: target.ca_certificates.clone().unwrap_or_default(),
        addressing: match target.addressing {
            None => v1::BucketAddressing::Unspecified,
            Some(BucketAddressing::Path) => v1::BucketAddressing::Path,
            Some(BucketAddressing::VirtualHosted) => v1::BucketAddressing::VirtualHosted,
        }
        .into(),
        bandwidth_limit_bytes_per_second: target.bandwidth_limit.map_or(0, |limit| limit.get()),
        verify_interval_seconds: Some(target.verify_interval_s.unwrap_or(VERIFY_INTERVAL_DEFAULT_S)),
        read_only: target.is_read_only,
        key_id: target.key_id.clone().unwrap_or_default(),
        secrets_lost: target.secrets.is_none() && target.wrapped_secrets.is_none(),
    }
}

/// Describes the import or restore that keeps hosts from a volume, if there is one.
pub fn population(volume: &Volume) -> Option<v1::VolumePopulation> {
    let Population::Restore(restore) = volume.history.population.as_ref()? else {
        return Some(v1::VolumePopulation { r#type: PopulationType::Import.into(), ..Default::default() });
    };
    let goal = restore.goal.as_ref();
    let reached = restore.reached.as_ref().map(|(reached, _)| reached);
    let name = |goal: &RestoreGoal| format!("{}@{}", restore.source, goal.name);
    let JobFailure { reason, message } =
        restore.failure.clone().unwrap_or(JobFailure { reason: String::new(), message: String::new() });
    let previous = restore.previous.and_then(|id| volume.history.find(id));
    let kind = if restore.poll_s.is_some() { PopulationType::Standby } else { PopulationType::Restore };
    Some(v1::VolumePopulation {
        r#type: kind.into(),
        target: restore.target.clone(),
        backup: goal.map(name).unwrap_or_default(),
        done_bytes: if goal.is_some() { restore.applied_bytes } else { 0 },
        total_bytes: goal.map_or(0, |goal| goal.chain_bytes),
        applied_backup: reached.map(name).unwrap_or_default(),
        applied_time: reached.map(|reached| time(reached.created_ms).into()),
        error: message,
        error_reason: reason,
        previous_snapshot: previous.map(|(_, snapshot)| snapshot.name.clone()).unwrap_or_default(),
    })
}

/// Converts what a restore has left out.
pub fn unrestored(unrestored: &Unrestored) -> v1::UnrestoredRanges {
    let ranges = unrestored.ranges.iter();
    let ranges = ranges.map(|range| v1::ByteRange { offset: range.start, length: range.end - range.start });
    v1::UnrestoredRanges {
        backup: unrestored.backup.clone(),
        ranges: ranges.collect(),
        widened: unrestored.is_widened,
    }
}

/// Returns the fields that own and foreign backups have in common.
fn identify(target: &str, name: &BackupName, failure: Option<&JobFailure>) -> v1::Backup {
    v1::Backup {
        name: format!("backupTargets/{target}/backups/{}", name.uid()),
        uid: name.uid(),
        display_name: name.name.clone(),
        volume: name.series.display_name().to_owned(),
        target: target.to_owned(),
        series_uid: name.series.id.to_string(),
        error: failure.map(|failure| failure.message.clone()).unwrap_or_default(),
        error_reason: failure.map(|failure| failure.reason.clone()).unwrap_or_default(),
        ..v1::Backup::default()
    }
}

/// A backup of this control plane.
pub struct OwnBackup<'a> {
    key: &'a SeriesKey,
    /// Its name in the target.
    pub name: BackupName,
    /// What the cluster state has about it.
    pub backup: &'a VolumeBackup,
    pub(super) state: BackupState,
    failure: Option<&'a JobFailure>,
}

impl<'a> OwnBackup<'a> {
    fn new(
        key: &'a SeriesKey,
        series: &Series,
        number: u64,
        backup: &'a VolumeBackup,
        state: BackupState,
    ) -> Self {
        let name = BackupName { series: series_name(series), number, name: backup.name.clone() };
        Self { key, name, backup, state, failure: None }
    }

    pub(super) fn series(&self) -> SeriesRef {
        SeriesRef { key: self.key.clone(), id: SeriesId(self.name.series.id) }
    }

    fn is_stored(&self) -> bool {
        matches!(self.state, BackupState::Complete | BackupState::Damaged)
    }

    /// Converts the backup to its API form.
    pub fn to_proto(&self) -> v1::Backup {
        let backup = self.backup;
        let upload = self.backup.upload.as_ref();
        v1::Backup {
            volume_uid: self.key.volume.to_string(),
            state: self.state.into(),
            create_time: Some(time(backup.created_ms).into()),
            size_bytes: backup.bytes,
            done_bytes: upload.map_or(0, |upload| upload.offset),
            stored_bytes: upload.map_or(0, |upload| upload.stored_bytes),
            restore_bytes: upload.map_or(0, |upload| upload.chain.stored_bytes),
            full: upload.is_some_and(|upload| upload.base.is_none()),
            snapshot_uid: backup.snapshot.snapshot.to_string(),
            group_size: backup.group_size,
            schedule: backup.schedule.clone().unwrap_or_default(),
            verify_time: backup.verified_ms.map(|time_ms| time(time_ms).into()),
            ..identify(&self.key.target, &self.name, self.failure)
        }
    }
}

/// Returns the pending backups of a series.
pub fn pending_backups<'a>(key: &'a SeriesKey, series: &'a Series) -> impl Iterator<Item = OwnBackup<'a>> {
    series.pending.iter().map(move |pending| OwnBackup {
        failure: series.failures.get(&SeriesJob::Upload),
        ..OwnBackup::new(key, series, pending.number, &pending.backup, BackupState::Pending)
    })
}

/// Returns all backups of a series, oldest first.
pub(super) fn own_backups<'a>(
    state: &'a State,
    key: &'a SeriesKey,
    series: &'a Series,
) -> Vec<OwnBackup<'a>> {
    let complete = state.backups.of(series.id).map(|(number, backup)| {
        let state =
            if series.damaged.contains(&number) { BackupState::Damaged } else { BackupState::Complete };
        OwnBackup::new(key, series, number, backup, state)
    });
    let failed = series.failed.iter().map(|(number, backup, failure)| OwnBackup {
        failure: Some(failure),
        ..OwnBackup::new(key, series, *number, backup, BackupState::Failed)
    });
    let mut all = Vec::from_iter(complete.chain(pending_backups(key, series)).chain(failed));
    all.sort_by_key(|backup| backup.name.number);
    all
}

pub(super) fn is_own(state: &State, series: &SeriesName) -> bool {
    state.backups.find(SeriesId(series.id)).is_some()
}

/// Returns the IDs of the series that this control plane writes to a target. Other targets may hold copies of them.
fn own_series_ids(state: &State, target: &str) -> BTreeSet<Uuid> {
    let own = state.backups.series.iter().filter(|(key, _)| key.target == target);
    own.map(|(_, series)| series.id.0).collect()
}

/// Returns the newest backup that `is_match` in each own series of a target, or of all for `-`.
fn newest_own<'a>(
    state: &'a State,
    target: &str,
    selector: &str,
    is_match: impl Fn(&OwnBackup) -> bool,
) -> Vec<OwnBackup<'a>> {
    let series = state.backups.series.iter().filter(|(key, series)| {
        (target == "-" || key.target == target) && series_name(series).may_match(selector)
    });
    series.filter_map(|(key, series)| own_backups(state, key, series).into_iter().rfind(&is_match)).collect()
}

/// Splits a resource name of the form `backupTargets/TARGET/COLLECTION/ID`.
pub(super) fn parse_name<'a>(collection: &str, name: &'a str) -> Result<(&'a str, &'a str), Status> {
    match Vec::from_iter(name.splitn(4, '/'))[..] {
        ["backupTargets", target, own, id] if own == collection && !id.is_empty() => Ok((target, id)),
        _ => Err(Reason::InvalidField
            .status(format!("invalid name {name:?}: expected backupTargets/TARGET/{collection}/ID"))),
    }
}

/// Returns the only item, if there is any.
fn unique<T>(
    mut found: Vec<T>,
    selector: &str,
    describe: impl Fn(&T) -> String,
) -> Result<Option<T>, Status> {
    if found.len() <= 1 {
        return Ok(found.pop());
    }
    let all = Vec::from_iter(found.iter().take(LISTED_MAX).map(describe)).join(", ");
    Err(Reason::InvalidField
        .status(format!("{selector} matches several series; specify one of the backups {all}")))
}

/// Looks up a backup of this control plane by its resource name.
pub(super) fn find_own<'a>(state: &'a State, name: &str) -> Result<Option<OwnBackup<'a>>, Status> {
    let (target, selector) = parse_name("backups", name)?;
    // A backup can reuse the name of one that has failed.
    let found = newest_own(state, target, selector, |backup| backup.name.matches(selector));
    unique(found, selector, |backup| format!("{} (target {})", backup.name.uid(), backup.key.target))
}

/// A complete backup, as its target describes it.
pub(super) struct StoredBackup<B> {
    pub(super) target: String,
    pub(super) repository: Repository<B>,
    pub(super) name: BackupName,
    pub(super) manifest: Manifest,
}

/// A complete backup whose manifest has not been read.
pub(super) struct LocatedBackup {
    pub(super) target: String,
    pub(super) name: BackupName,
}

pub(super) fn stored_to_proto(
    state: &State,
    target: &str,
    name: &BackupName,
    manifest: Result<&Manifest, BackupError>,
) -> v1::Backup {
    let failure = manifest.clone().err().map(|error| job_failure(&target_status(target)(error)));
    let backup =
        v1::Backup { foreign: !is_own(state, &name.series), ..identify(target, name, failure.as_ref()) };
    let Ok(manifest) = manifest else { return v1::Backup { state: BackupState::Failed.into(), ..backup } };
    v1::Backup {
        volume_uid: manifest.volume.to_string(),
        state: BackupState::Complete.into(),
        create_time: Some(time(manifest.created_ms).into()),
        size_bytes: manifest.size_bytes,
        done_bytes: manifest.size_bytes,
        stored_bytes: manifest.stored_bytes,
        restore_bytes: manifest.chain_bytes,
        full: manifest.full,
        snapshot_uid: manifest.snapshot.to_string(),
        group_size: manifest.group_size,
        schedule: manifest.schedule.clone().unwrap_or_default(),
        ..backup
    }
}

/// The position of a backup in listings, which are sorted by these fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Position<'a> {
    target: &'a str,
    /// The display name of the series.
    volume: &'a str,
    series: Uuid,
    number: u64,
}

fn parse_token(token: &str) -> Option<Position<'_>> {
    let [target, volume, series, number] = Vec::from_iter(token.splitn(4, '/'))[..] else { return None };
    Some(Position { target, volume, series: series.parse().ok()?, number: number.parse().ok()? })
}

impl<C: DataClient> Workflows<'_, C> {
    /// Looks up a complete backup in the targets. A volume name selects its newest one.
    pub(super) async fn locate(&self, state: &State, name: &str) -> Result<LocatedBackup, Status> {
        let (target, selector) = parse_name("backups", name)?;
        // Another target may be unreachable.
        let own = find_own(state, name).ok().flatten();
        let mut found = Vec::new();
        for (target, _) in select(state, own.as_ref().map_or(target, |own| &own.key.target))? {
            let repository = self.open_target(state, target).await?;
            let own_ids = own_series_ids(state, target);
            let foreign = repository.find(selector, |series| !own_ids.contains(&series.id)).await;
            let foreign = foreign.map_err(target_status(target))?;
            let candidates = newest_own(state, target, selector, |backup| {
                backup.is_stored() && backup.name.is_candidate(selector)
            });
            let names = candidates.into_iter().map(|backup| backup.name).chain(foreign);
            found.extend(names.map(|name| (target.clone(), name)));
        }
        let describe =
            |(target, name): &(String, BackupName)| format!("{} ({name} in target {target})", name.uid());
        match (unique(found, selector, describe)?, own) {
            (Some((target, name)), _) => Ok(LocatedBackup { target, name }),
            (None, Some(_)) => {
                Err(Reason::NoSuchResource.status(format!("backup {selector} is not complete")))
            }
            (None, None) => Err(Reason::NoSuchResource.status(format!(
                "backup {selector} not found; `ashlar backup list` shows each as VOLUME@NAME"
            ))),
        }
    }

    /// Like [`Self::locate`], and reads the manifest.
    pub(super) async fn find_stored(
        &self,
        state: &State,
        name: &str,
    ) -> Result<StoredBackup<C::Bucket>, Status> {
        let LocatedBackup { target, name } = self.locate(state, name).await?;
        let repository = self.open_target(state, &target).await?;
        let manifest = match own_series(state, &target, SeriesId(name.series.id)) {
            Some(series) => self.read_own_manifest(&series, &repository, &name).await?,
            None => repository.manifest(&name).await,
        };
        let manifest = manifest.map_err(target_status(&target))?;
        Ok(StoredBackup { target, repository, name, manifest })
    }

    /// Returns a backup by its resource name.
    ///
    /// # Errors
    /// Fails if there is no such backup or several, or if a target that may have it cannot be read.
    pub async fn get_backup(&self, name: &str) -> Result<v1::Backup, Status> {
        let state = self.0.read().await?;
        if let Some(own) = find_own(&state, name)? {
            return Ok(own.to_proto());
        }
        let stored = self.find_stored(&state, name).await?;
        Ok(stored_to_proto(&state, &stored.target, &stored.name, Ok(&stored.manifest)))
    }

    /// Returns one page of backups.
    ///
    /// # Errors
    /// Fails if the request is invalid. The errors of targets are part of the response.
    pub async fn list_backups(&self, request: &ListBackupsRequest) -> Result<ListBackupsResponse, Status> {
        let state = self.0.read().await?;
        let invalid = || Reason::InvalidField.status("invalid page_token");
        let after = match request.page_token.as_str() {
            "" => None,
            token => Some(parse_token(token).ok_or_else(invalid)?),
        };
        let only =
            if request.target.is_empty() { "-" } else { resource_id("backupTargets", &request.target)? };
        let size = page_size(request.page_size, PAGE_MAX);
        let mut response = ListBackupsResponse::default();
        let targets =
            if only == "-" { select(&state, only).unwrap_or_default() } else { select(&state, only)? };
        for (target, _) in targets {
            if after.is_some_and(|after| target.as_str() < after.target) {
                continue;
            }
            let is_wanted = |series: &SeriesName, number| {
                let volume = series.display_name();
                let position = Position { target, volume, series: series.id, number };
                let is_selected = request.volume.is_empty() || request.volume == volume;
                is_selected && after.is_none_or(|after| position > after)
            };
            self.list_target(&state, target, is_wanted, size, &mut response).await;
            if let Some(last) = response.backups.get(size - 1) {
                let number = last.uid.rsplit('.').next().unwrap_or_default();
                response.next_page_token = format!("{target}/{}/{}/{number}", last.volume, last.series_uid);
                break;
            }
        }
        Ok(response)
    }

    /// Adds the wanted backups of a target to a page, until that has `size` of them.
    async fn list_target(
        &self,
        state: &State,
        target: &str,
        is_wanted: impl Fn(&SeriesName, u64) -> bool,
        size: usize,
        page: &mut ListBackupsResponse,
    ) {
        let opened = async {
            let repository = self.open_target(state, target).await?;
            let stored = repository.series().await.map_err(target_status(target))?;
            Ok::<_, Status>((stored, repository))
        };
        let (stored, repository) = match opened.await {
            Ok((stored, repository)) => (stored, Some(repository)),
            Err(status) => {
                page.target_errors.push(status.message().to_owned());
                (Vec::new(), None)
            }
        };
        let own_ids = own_series_ids(state, target);
        let foreign = stored.into_iter().filter(|name| !own_ids.contains(&name.id));
        let mut all = Vec::from_iter(foreign.map(|name| (name, None)));
        let own = state.backups.series.iter().filter(|(key, _)| key.target == target);
        all.extend(own.map(|(key, series)| (series_name(series), Some((key, series)))));
        all.sort_by_cached_key(|(series, _)| (series.display_name().to_owned(), series.id));
        for (series, own) in all.into_iter().filter(|(series, _)| is_wanted(series, u64::MAX)) {
            let left = size - page.backups.len();
            if left == 0 {
                return;
            }
            match (own, &repository) {
                (Some((key, own)), _) => {
                    let backups = own_backups(state, key, own).into_iter();
                    let wanted = backups.filter(|backup| is_wanted(&series, backup.name.number));
                    page.backups.extend(wanted.take(left).map(|backup| backup.to_proto()));
                }
                (None, Some(repository)) => {
                    let names = match repository.backups(&series).await {
                        Ok(names) => names,
                        Err(error) => {
                            page.target_errors.push(format!("target {target}: {error}"));
                            continue;
                        }
                    };
                    let wanted = names.into_iter().filter(|name| is_wanted(&series, name.number));
                    let reads = stream::iter(wanted.take(left)).map(|name| async move {
                        let manifest = repository.manifest(&name).await;
                        stored_to_proto(state, target, &name, manifest.as_ref().map_err(Clone::clone))
                    });
                    page.backups.extend(reads.buffered(READS_MAX).collect::<Vec<_>>().await);
                }
                (None, None) => {}
            }
        }
    }
}
