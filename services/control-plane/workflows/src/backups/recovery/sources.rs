//! Reads what a target has about each series, and relates it to the cluster state. All of it may be forged.

use std::collections::BTreeSet;

use ashlar_backup::{BackupError, Bucket, Manifest, Repository, SeriesName, StoredSettings, Survey};
use ashlar_control::backups::{Series, VolumeDescription};
use ashlar_control::ids::{SeriesId, VolumeId};
use ashlar_control::state::{EventKind, State};
use futures_util::{StreamExt as _, stream};
use uuid::Uuid;

use super::entry::is_valid_description;
use super::{Notes, READS_MAX};

/// A series that has at least one readable manifest.
pub(super) struct Source {
    pub(super) series: SeriesName,
    pub(super) survey: Survey,
    /// The newest readable manifest.
    pub(super) newest: Manifest,
    /// The newest readable description, if there is one.
    pub(super) description: Option<VolumeDescription>,
    /// Whether there was a later description, so that grants may have been revoked.
    pub(super) is_description_lost: bool,
    pub(super) volume: VolumeId,
    pub(super) ownership: Ownership,
}

/// How a series relates to this control plane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ownership {
    Foreign,
    /// It has created the series.
    Created,
    /// It has adopted the series.
    Adopted,
    /// Another has adopted the series from it.
    Lost,
}

impl Ownership {
    pub(super) fn of(own: Option<&Series>, survey: &Survey) -> Self {
        match own {
            None => Self::Foreign,
            Some(own) if survey.owner().is_some_and(|owner| owner.term > own.term) => Self::Lost,
            Some(own) if own.term == 0 => Self::Created,
            Some(_) => Self::Adopted,
        }
    }

    pub(super) fn is_own(self) -> bool {
        matches!(self, Self::Created | Self::Adopted)
    }
}

/// Returns the volumes that this cluster has or had, as far as its state shows. Its nodes may still fence these IDs.
pub(super) fn remembered_volumes(state: &State) -> impl Iterator<Item = VolumeId> {
    let in_events = state.events.values().filter_map(|event| match &event.kind {
        EventKind::Volume { volume, .. } => Some(volume.id),
        _ => None,
    });
    let with_series = state.backups.series.keys().map(|key| key.volume);
    state.known_volumes().map(|(id, _)| id).chain(with_series).chain(state.unfreed_volumes()).chain(in_events)
}

impl Source {
    /// Adds what the cluster state knows about the series.
    pub(super) fn relate(&mut self, state: &State, target: &str) {
        if let Some((key, own)) = state.backups.find_in(target, SeriesId(self.series.id)) {
            self.volume = key.volume;
            self.ownership = Ownership::of(Some(own), &self.survey);
        }
    }

    /// Returns the description, unless it says only that the volume has been deleted.
    pub(super) fn settings(&self) -> Option<&VolumeDescription> {
        self.description.as_ref().filter(|description| description.volume.is_some())
    }

    /// Returns the cluster that has written last, or was the last to adopt the series before `this` one.
    pub(super) fn origin(&self, this: Uuid) -> Uuid {
        let owner = self.survey.owner().filter(|owner| owner.cluster != this);
        owner.map_or(self.newest.cluster, |owner| owner.cluster)
    }

    /// Returns whether the volume has been in `cluster`, so that its ID cannot be given to a new one.
    pub(super) fn was_here(&self, cluster: Uuid, remembered: &BTreeSet<VolumeId>) -> bool {
        // An owner record alone may be that of an interrupted recovery.
        let has_continued = self.survey.owner().is_some_and(|owner| {
            owner.cluster == cluster && self.survey.settings_revision >= Some(owner.term)
        });
        has_continued || self.newest.cluster == cluster || remembered.contains(&self.volume)
    }

    /// Returns whether the volume is known to have been deleted.
    pub(super) fn is_deleted(&self, state: &State) -> bool {
        let is_described_so = self.description.as_ref().is_some_and(|description| description.is_deleted);
        state.visible_volume(self.volume).is_none() && (is_described_so || self.ownership.is_own())
    }
}

/// Turns damage into `None`.
pub(super) fn if_intact<T>(result: Result<T, BackupError>) -> Result<Option<T>, BackupError> {
    match result {
        Err(error) if error.is_damage() => Ok(None),
        result => result.map(Some),
    }
}

fn parse_description<B: Bucket>(
    repository: &Repository<B>,
    series: &SeriesName,
    stored: &StoredSettings,
) -> Option<VolumeDescription> {
    let json = repository.open_settings(series, stored).ok()?;
    serde_json::from_slice(&json).ok().filter(is_valid_description)
}

/// The outcome of reading one series.
enum Reading {
    Source(Box<Source>),
    /// It has no backups.
    Empty,
    /// None of its manifests is intact.
    Damaged,
}

async fn read_source<B: Bucket>(
    repository: &Repository<B>,
    series: SeriesName,
) -> Result<Reading, BackupError> {
    let survey = repository.survey(&series).await?;
    if survey.backups.is_empty() {
        return Ok(Reading::Empty);
    }
    let mut newest = None;
    let mut has_skipped = false;
    for backup in survey.backups.iter().rev() {
        newest = if_intact(repository.manifest(backup).await)?;
        if newest.is_some() {
            break;
        }
        has_skipped = true;
    }
    let Some(newest) = newest else { return Ok(Reading::Damaged) };
    let parse = |stored: &StoredSettings| parse_description(repository, &series, stored);
    let in_manifest = newest.settings.as_ref();
    let manifest_revision = in_manifest.map(|stored| stored.revision);
    let recorded = match survey.settings_revision {
        Some(revision) if Some(revision) >= manifest_revision => {
            if_intact(repository.settings(&series, revision).await)?.as_ref().and_then(parse)
        }
        _ => None,
    };
    let fallback = in_manifest.and_then(parse);
    let is_fallback_current = match manifest_revision {
        Some(_) => fallback.is_some() && !has_skipped && survey.settings_revision <= manifest_revision,
        None => survey.settings_revision.is_none(),
    };
    let is_description_lost = recorded.is_none() && !is_fallback_current;
    let description = recorded.or(fallback);
    let described = description.as_ref().and_then(|description| description.volume);
    let volume = described.unwrap_or(VolumeId(newest.volume));
    let ownership = Ownership::Foreign;
    let source = Source { series, survey, newest, description, is_description_lost, volume, ownership };
    Ok(Reading::Source(Box::new(source)))
}

/// Reads series of a target as foreign ones. Those that cannot be read are reported if they are `is_wanted`.
pub(super) async fn read_sources<B: Bucket>(
    repository: &Repository<B>,
    mut all: Vec<SeriesName>,
    is_wanted: impl Fn(&SeriesName) -> bool,
    notes: &mut Notes,
) -> Result<Vec<Source>, BackupError> {
    let misnamed = repository.misnamed_series().await?;
    for series in all.iter_mut().filter(|series| misnamed.contains(&series.id)) {
        // The next collection replaces the record.
        series.renamed_to = Some(series.volume.clone());
        if is_wanted(series) {
            notes
                .problems
                .add(series.display_name(), "the record of a rename is damaged, so the first name applies");
        }
    }
    let reads = stream::iter(all).map(|series| async move {
        let reading = read_source(repository, series.clone()).await;
        (series, reading)
    });
    let mut reads = std::pin::pin!(reads.buffered(READS_MAX));
    let mut sources = Vec::new();
    while let Some((series, reading)) = reads.next().await {
        let cause = match reading {
            Ok(Reading::Source(source)) => {
                sources.push(*source);
                continue;
            }
            Ok(Reading::Empty) => continue,
            Ok(Reading::Damaged) => "all its manifests are damaged".to_owned(),
            // Only these are faults of one series.
            Err(error @ (BackupError::Invalid(_) | BackupError::WrongKey(_))) => error.to_string(),
            Err(error) => return Err(error),
        };
        if is_wanted(&series) {
            notes
                .problems
                .add(series.display_name(), format!("series {} cannot be read: {cause}", series.id));
        }
    }
    Ok(sources)
}
