//! Finds backups and converts them to their API form. Those of this control plane are in the cluster state, and foreign
//! ones only in their targets.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ashlar_backup::{BackupError, BackupName, Manifest, Repository, SeriesName};
use ashlar_control::backups::{
    BackupTarget, BucketAddressing, JobFailure, RestoreGoal, Series, SeriesJob, SeriesKey, Unrestored,
    VERIFY_INTERVAL_DEFAULT_S, VolumeBackup,
};
use ashlar_control::ids::SeriesId;
use ashlar_control::projects::QualifiedName;
use ashlar_control::state::State;
use ashlar_control::volumes::{Contents, Volume};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::{self, BackupState, ListBackupsRequest, ListBackupsResponse, PopulationType};
use futures_util::{StreamExt as _, stream};
use tonic::Status;
use uuid::Uuid;

use super::damage::{own_series, read_own_manifest};
use super::projects::{
    is_relative, lookup_project, project_of, stored_name, stored_selector, visible_foreign,
};
use super::targets::{open_target, select};
use super::{SeriesRef, job_failure, series_name, target_status};
use crate::client::DataClient;
use crate::lookup::{page_size, resource_id};
use crate::scope::Scope;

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
pub(super) fn target_to_proto(name: &str, target: &BackupTarget) -> v1::BackupTarget {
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
        projects: target.projects.iter().cloned().collect(),
        foreign_readers: target.foreign_readers.iter().cloned().collect(),
        key_id: target.key_id.clone().unwrap_or_default(),
        secrets_lost: target.secrets.is_none() && target.wrapped_secrets.is_none(),
    }
}

/// Describes the import or restore that keeps hosts from a volume, if there is one.
pub fn population(volume: &Volume) -> Option<v1::VolumePopulation> {
    if volume.contents == Contents::Importing {
        return Some(v1::VolumePopulation { r#type: PopulationType::Import.into(), ..Default::default() });
    }
    let restore = volume.contents.restore()?;
    let goal = restore.goal.as_ref();
    let reached = restore.reached.as_ref().map(|(reached, _)| reached);
    let name = |goal: &RestoreGoal| format!("{}@{}", QualifiedName::parse(&restore.source).name, goal.name);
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
    let volume = QualifiedName::parse(name.series.display_name());
    v1::Backup {
        name: format!("backupTargets/{target}/backups/{}", name.uid()),
        uid: name.uid(),
        display_name: name.name.clone(),
        volume: volume.name.to_owned(),
        project: volume.project.to_owned(),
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
            padding_bytes: backup.padding_bytes,
            done_bytes: upload.map_or(0, |upload| upload.offset),
            stored_bytes: upload.map_or(0, |upload| upload.stored_bytes),
            restore_bytes: upload.map_or(0, |upload| upload.chain.stored_bytes),
            full: upload.is_some_and(|upload| upload.base.is_none()),
            snapshot_uid: backup.snapshot.snapshot.to_string(),
            group_size: backup.group_size,
            policy: backup.policy.clone().unwrap_or_default(),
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

/// Returns the newest backup that `is_match` in each own series of a target, or of all for `-`. `selector` must be
/// in its stored form.
fn newest_own<'a>(
    state: &'a State,
    scope: &Scope,
    target: &str,
    selector: &str,
    is_match: impl Fn(&OwnBackup) -> bool,
) -> Vec<OwnBackup<'a>> {
    let series = state.backups.series.iter().filter(|(key, series)| {
        (target == "-" || key.target == target)
            && scope.contains(series.project())
            && series_name(series).may_match(selector)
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
pub(super) fn find_own<'a>(
    state: &'a State,
    scope: &Scope,
    name: &str,
) -> Result<Option<OwnBackup<'a>>, Status> {
    let (target, selector) = parse_name("backups", name)?;
    let stored = stored_selector(selector, lookup_project(scope, state, &[]));
    // A backup can reuse the name of one that has failed.
    let found = newest_own(state, scope, target, &stored, |backup| backup.name.matches(&stored));
    unique(found, selector, |backup| format!("{} (target {})", backup.name.uid(), backup.key.target))
}

/// Returns the error for a backup that does not exist, or that the caller may not see.
fn not_found(state: &State, scope: &Scope, selector: &str) -> Status {
    let volume = selector.split('@').next().unwrap_or(selector);
    let implied = lookup_project(scope, state, &[]);
    let names = state.backups.series.values().map(|series| QualifiedName::parse(series.display_name()));
    let mut elsewhere = names.filter(|name| name.project != implied && scope.contains(name.project));
    let hint = match elsewhere.find(|name| name.name == volume) {
        Some(QualifiedName { project, .. }) => format!("for project {project}, use {project}/{selector}"),
        None if scope.limit().is_some() => {
            "`ashlar backup list` shows each as VOLUME@NAME, but those of another \
            cluster only after a cluster administrator has run `ashlar backup target set --share-foreign`"
                .to_owned()
        }
        None => "`ashlar backup list` shows each as VOLUME@NAME".to_owned(),
    };
    Reason::NoSuchResource.status(format!("backup {selector} not found; {hint}"))
}

/// A complete backup, as its target describes it.
pub(super) struct StoredBackup<B> {
    pub(super) target: String,
    pub(super) repository: Repository<B>,
    pub(super) name: BackupName,
    pub(super) manifest: Manifest,
}

/// A complete backup whose manifest has not been read.
#[derive(Clone)]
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
        padding_bytes: manifest.padding_bytes,
        done_bytes: manifest.size_bytes,
        stored_bytes: manifest.stored_bytes,
        restore_bytes: manifest.chain_bytes,
        full: manifest.full,
        snapshot_uid: manifest.snapshot.to_string(),
        group_size: manifest.group_size,
        policy: manifest.schedule.clone().unwrap_or_default(),
        ..backup
    }
}

/// The position of a backup in listings, which are sorted by these fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Position<'a> {
    target: &'a str,
    /// The display name of the series, which can contain a slash.
    volume: &'a str,
    series: Uuid,
    number: u64,
}

fn parse_token(token: &str) -> Option<Position<'_>> {
    let (target, rest) = token.split_once('/')?;
    let [number, series, volume] = Vec::from_iter(rest.rsplitn(3, '/'))[..] else { return None };
    Some(Position { target, volume, series: series.parse().ok()?, number: number.parse().ok()? })
}

/// The backups that a page of a listing can have from one target.
struct Filter<'a> {
    request: &'a ListBackupsRequest,
    scope: &'a Scope,
    target: &'a str,
    after: Option<Position<'a>>,
}

impl Filter<'_> {
    fn is_after_token(&self, series: &SeriesName, number: u64) -> bool {
        let position =
            Position { target: self.target, volume: series.display_name(), series: series.id, number };
        self.after.is_none_or(|after| position > after)
    }

    /// A volume name without a project selects the namesakes in all listed projects.
    fn has_series(&self, series: &SeriesName) -> bool {
        let project = project_of(series);
        let volume = &self.request.volume;
        let is_listed =
            if volume.contains('/') { self.scope.contains(project) } else { self.scope.lists(project) };
        is_listed
            && (volume.is_empty() || stored_name(volume, project) == series.display_name())
            && self.is_after_token(series, u64::MAX)
    }

    fn has_name(&self, name: &str) -> bool {
        self.request.display_name.is_empty() || self.request.display_name == name
    }

    fn has_backup(&self, backup: &BackupName) -> bool {
        self.has_name(&backup.name) && self.is_after_token(&backup.series, backup.number)
    }
}

/// Looks up a complete backup in the targets. A volume name selects its newest one.
pub(super) async fn locate_backup(
    client: &impl DataClient,
    state: &State,
    name: &str,
) -> Result<LocatedBackup, Status> {
    let (target, selector) = parse_name("backups", name)?;
    let scope = client.scope();
    // Another target may be unreachable.
    let own = find_own(state, scope, name).ok().flatten();
    let own_selector = stored_selector(selector, lookup_project(scope, state, &[]));
    let mut found = Vec::new();
    for (target, _) in select(state, scope, own.as_ref().map_or(target, |own| &own.key.target))? {
        let repository = open_target(client, state, target).await?;
        let own_ids = own_series_ids(state, target);
        let mut stored = Vec::new();
        if scope.project().is_none() && is_relative(selector) {
            stored = repository.series().await.map_err(target_status(target))?;
            stored.retain(|series| !own_ids.contains(&series.id));
        }
        let foreign_selector = stored_selector(selector, lookup_project(scope, state, &stored));
        let is_wanted =
            |series: &SeriesName| !own_ids.contains(&series.id) && scope.contains(project_of(series));
        let foreign = repository.find(&foreign_selector, |series| Some(series).filter(is_wanted)).await;
        let foreign = foreign.map_err(target_status(target))?;
        let foreign = visible_foreign(state, scope, target, &repository, foreign).await;
        let foreign = foreign.map_err(target_status(target))?;
        let candidates = newest_own(state, scope, target, &own_selector, |backup| {
            backup.is_stored() && backup.name.is_candidate(&own_selector)
        });
        let names = candidates.into_iter().map(|backup| backup.name).chain(foreign);
        found.extend(names.map(|name| (target.clone(), name)));
    }
    let describe =
        |(target, name): &(String, BackupName)| format!("{} ({name} in target {target})", name.uid());
    match (unique(found, selector, describe)?, own) {
        (Some((target, name)), _) => Ok(LocatedBackup { target, name }),
        (None, Some(_)) => Err(Reason::NoSuchResource.status(format!("backup {selector} is not complete"))),
        (None, None) => Err(not_found(state, scope, selector)),
    }
}

/// Like [`locate_backup`], and reads the manifest.
pub(super) async fn find_stored<C: DataClient>(
    client: &C,
    state: &State,
    name: &str,
) -> Result<StoredBackup<C::Bucket>, Status> {
    let LocatedBackup { target, name } = locate_backup(client, state, name).await?;
    let repository = open_target(client, state, &target).await?;
    let manifest = match own_series(state, &target, SeriesId(name.series.id)) {
        Some(series) => read_own_manifest(client, &series, &repository, &name).await?,
        None => repository.manifest(&name).await,
    };
    let manifest = manifest.map_err(target_status(&target))?;
    Ok(StoredBackup { target, repository, name, manifest })
}

/// Returns a backup by its resource name.
///
/// # Errors
/// Fails if there is no such backup or several, or if a target that may have it cannot be read.
pub async fn get_backup(client: &impl DataClient, name: &str) -> Result<v1::Backup, Status> {
    let state = client.read().await?;
    if let Some(own) = find_own(&state, client.scope(), name)? {
        return Ok(own.to_proto());
    }
    let stored = find_stored(client, &state, name).await?;
    Ok(stored_to_proto(&state, &stored.target, &stored.name, Ok(&stored.manifest)))
}

/// Returns one page of backups.
///
/// # Errors
/// Fails if the request is invalid. The errors of targets are part of the response.
pub async fn list_backups(
    client: &impl DataClient,
    request: &ListBackupsRequest,
) -> Result<ListBackupsResponse, Status> {
    let state = client.read().await?;
    let invalid = || Reason::InvalidField.status("invalid page_token");
    let after = match request.page_token.as_str() {
        "" => None,
        token => Some(parse_token(token).ok_or_else(invalid)?),
    };
    let only = if request.target.is_empty() { "-" } else { resource_id("backupTargets", &request.target)? };
    let size = page_size(request.page_size, PAGE_MAX);
    let mut response = ListBackupsResponse::default();
    let scope = client.scope();
    let targets = select(&state, scope, only);
    for (target, _) in if only == "-" { targets.unwrap_or_default() } else { targets? } {
        if after.is_some_and(|after| target.as_str() < after.target) {
            continue;
        }
        list_target(client, &state, &Filter { request, scope, target, after }, size, &mut response).await;
        if let Some(last) = response.backups.get(size - 1) {
            let number = last.uid.rsplit('.').next().unwrap_or_default();
            let volume = QualifiedName::new(&last.project, &last.volume);
            response.next_page_token = format!("{target}/{volume}/{}/{number}", last.series_uid);
            break;
        }
    }
    Ok(response)
}

/// Adds the wanted backups of a target to a page, until that has `size` of them.
async fn list_target(
    client: &impl DataClient,
    state: &State,
    filter: &Filter<'_>,
    size: usize,
    page: &mut ListBackupsResponse,
) {
    let target = filter.target;
    let opened = async {
        if filter.request.skip_foreign {
            return Ok((Vec::new(), None));
        }
        let repository = open_target(client, state, target).await?;
        let stored = repository.series().await.map_err(target_status(target))?;
        Ok::<_, Status>((stored, Some(repository)))
    };
    let (stored, repository) = match opened.await {
        Ok(opened) => opened,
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
    all.retain(|(series, _)| filter.has_series(series));
    all.sort_by_cached_key(|(series, _)| (series.display_name().to_owned(), series.id));
    for (series, own) in all {
        let left = size - page.backups.len();
        if left == 0 {
            return;
        }
        match (own, &repository) {
            (Some((key, own)), _) => {
                // Few series have a given name, and converting all their backups takes much longer than this.
                let failed = own.failed.iter().map(|(_, backup, _)| backup);
                let mut recorded = state.backups.all_of(own).map(|(_, backup)| backup).chain(failed);
                if !recorded.any(|backup| filter.has_name(&backup.name)) {
                    continue;
                }
                let backups = own_backups(state, key, own).into_iter();
                let wanted = backups.filter(|backup| filter.has_backup(&backup.name));
                page.backups.extend(wanted.take(left).map(|backup| backup.to_proto()));
            }
            (None, Some(repository)) => {
                let wanted = async {
                    let mut names = repository.backups(&series).await?;
                    names.retain(|name| filter.has_backup(name));
                    visible_foreign(state, filter.scope, target, repository, names).await
                };
                let wanted = match wanted.await {
                    Ok(names) => names,
                    Err(error) => {
                        if page.target_errors.len() < PAGE_MAX {
                            page.target_errors.push(format!("target {target}: {error}"));
                        }
                        continue;
                    }
                };
                let reads = stream::iter(wanted.into_iter().take(left)).map(|name| async move {
                    let manifest = repository.manifest(&name).await;
                    stored_to_proto(state, target, &name, manifest.as_ref().map_err(Clone::clone))
                });
                page.backups.extend(reads.buffered(READS_MAX).collect::<Vec<_>>().await);
            }
            (None, None) => {}
        }
    }
}
