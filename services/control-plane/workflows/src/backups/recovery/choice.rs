//! Chooses the backup to restore: the newest that has all its objects, and for a group one that all members have.
//!
//! The members of a group share a snapshot and a backup name, but are uploaded separately. A cluster that is lost in
//! between leaves a backup that only some of them have.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_backup::{BackupError, BackupName, Bucket, ChainMark, Manifest, Repository, RunId};
use ashlar_control::state::State;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use uuid::Uuid;

use super::selection::Selected;
use super::sources::{Source, if_intact};
use super::{Notes, READS_MAX};

/// Number of earlier backups among which one that is common to a group is sought.
const EARLIER_BACKUPS_MAX: usize = 32;

/// A backup whose manifest has been read.
#[derive(Clone)]
pub(super) struct Choice {
    pub(super) name: BackupName,
    pub(super) manifest: Manifest,
}

/// A volume whose data is to be restored.
pub(super) struct Restoration<'a> {
    pub(super) selected: Selected<'a>,
    pub(super) choice: Choice,
}

/// Returns a run that a backup needs and that has lost an object. Only a download finds altered contents.
async fn find_damage<B: Bucket>(
    repository: &Repository<B>,
    choice: &Choice,
) -> Result<Option<RunId>, BackupError> {
    let mark = ChainMark { head: choice.manifest.head.clone(), chain_bytes: choice.manifest.chain_bytes };
    Ok(repository.find_loss(&choice.name.series, &[mark]).await?.map(|damage| damage.run))
}

/// Returns the first of some backups of one series that is not known to be damaged.
pub(super) async fn first_intact<'a, B: Bucket>(
    repository: &Repository<B>,
    candidates: impl Iterator<Item = &'a BackupName>,
) -> Result<Option<Choice>, BackupError> {
    let mut damaged = Vec::<RunId>::new();
    for name in candidates {
        let Some(manifest) = if_intact(repository.manifest(name).await)? else { continue };
        let head = manifest.head.run;
        if damaged.iter().any(|run| run.chain == head.chain && run.position <= head.position) {
            continue;
        }
        let choice = Choice { name: name.clone(), manifest };
        match find_damage(repository, &choice).await? {
            Some(run) => damaged.push(run),
            None => return Ok(Some(choice)),
        }
    }
    Ok(None)
}

/// The backups of one snapshot, by series.
type Members = BTreeMap<Uuid, Choice>;

/// Finds the members of groups in all series of a target.
pub(super) struct Groups<'a, B> {
    repository: &'a Repository<B>,
    sources: &'a [Source],
    /// The backups whose manifests have not been read, by name.
    unread: BTreeMap<&'a str, Vec<&'a BackupName>>,
    by_snapshot: BTreeMap<Uuid, Members>,
}

impl<'a, B: Bucket> Groups<'a, B> {
    pub(super) fn new(repository: &'a Repository<B>, sources: &'a [Source]) -> Self {
        let mut unread = BTreeMap::<&str, Vec<&BackupName>>::new();
        for backup in sources.iter().flat_map(|source| &source.survey.backups) {
            unread.entry(backup.name.as_str()).or_default().push(backup);
        }
        Self { repository, sources, unread, by_snapshot: BTreeMap::new() }
    }

    async fn members(&mut self, of: &Choice) -> Result<Members, BackupError> {
        if let Some(backups) = self.unread.remove(of.name.name.as_str()) {
            let repository = self.repository;
            let reads = stream::iter(backups.into_iter().cloned()).map(|name| async move {
                let manifest = if_intact(repository.manifest(&name).await)?;
                Ok::<_, BackupError>(manifest.map(|manifest| Choice { name, manifest }))
            });
            let found: Vec<Option<Choice>> = reads.buffered(READS_MAX).try_collect().await?;
            for choice in found.into_iter().flatten() {
                self.by_snapshot
                    .entry(choice.manifest.snapshot)
                    .or_default()
                    .insert(choice.name.series.id, choice);
            }
        }
        Ok(self.by_snapshot.get(&of.manifest.snapshot).cloned().unwrap_or_default())
    }

    /// Returns the members of the newest complete group before `torn` that can serve all the `involved` volumes.
    async fn find_common(
        &mut self,
        source: &Source,
        torn: &Choice,
        involved: &[&Restoration<'_>],
    ) -> Result<Option<Members>, BackupError> {
        let earlier = source.survey.backups.iter().rev().filter(|backup| backup.number < torn.name.number);
        'candidates: for name in earlier.take(EARLIER_BACKUPS_MAX) {
            let manifest = if_intact(self.repository.manifest(name).await)?;
            let Some(manifest) = manifest.filter(|manifest| manifest.group_size > 1) else { continue };
            let size = manifest.group_size as usize;
            let members = self.members(&Choice { name: name.clone(), manifest }).await?;
            if members.len() < size {
                continue;
            }
            for restoration in involved {
                let Some(member) = members.get(&restoration.choice.name.series.id) else {
                    continue 'candidates;
                };
                let is_allowed = restoration.selected.pinned.is_none_or(|pinned| *pinned == member.name)
                    && member.name.number <= restoration.choice.name.number;
                if !is_allowed || find_damage(self.repository, member).await?.is_some() {
                    continue 'candidates;
                }
            }
            return Ok(Some(members));
        }
        Ok(None)
    }

    /// Moves the members of each group whose newest backup cannot serve all of them to an earlier one that can.
    pub(super) async fn align(
        &mut self,
        all: &mut [Restoration<'_>],
        notes: &mut Notes,
    ) -> Result<(), BackupError> {
        let positions = BTreeMap::from_iter(
            all.iter().enumerate().map(|(index, one)| (one.choice.name.series.id, index)),
        );
        let mut seen = BTreeSet::new();
        for index in 0..all.len() {
            let choice = all[index].choice.clone();
            if choice.manifest.group_size <= 1 || !seen.insert(choice.manifest.snapshot) {
                continue;
            }
            let members = self.members(&choice).await?;
            let mut involved_positions = Vec::new();
            for (series, member) in &members {
                // A member that has a newer backup keeps that.
                if let Some(&position) = positions.get(series)
                    && all[position].choice.name.number <= member.name.number
                {
                    involved_positions.push(position);
                }
            }
            let involved = Vec::from_iter(involved_positions.iter().map(|position| &all[*position]));
            let is_common =
                involved.iter().all(|other| other.choice.manifest.snapshot == choice.manifest.snapshot);
            if is_common && members.len() >= choice.manifest.group_size as usize {
                continue;
            }
            let common = self.find_common(all[index].selected.source, &choice, &involved).await?;
            let Some(common) = common else { continue };
            for position in involved_positions {
                let other = &mut all[position];
                let member = &common[&other.choice.name.series.id];
                if member.name != other.choice.name {
                    let message = format!(
                        "not all volumes of its group can be restored from backup {}, so they get backup {}",
                        choice.name.name, member.name.name
                    );
                    notes.warnings.add(&other.selected.name, message);
                    other.choice = member.clone();
                }
            }
        }
        Ok(())
    }

    /// Reports the groups that are not restored from one snapshot.
    pub(super) async fn report(
        &mut self,
        state: &State,
        all: &[Restoration<'_>],
        notes: &mut Notes,
    ) -> Result<(), BackupError> {
        let chosen = BTreeMap::from_iter(all.iter().map(|one| (one.choice.name.series.id, &one.choice.name)));
        let existing = self.sources.iter().filter(|source| state.visible_volume(source.volume).is_some());
        let existing = BTreeSet::from_iter(existing.map(|source| source.series.id));
        for Restoration { selected, choice } in all.iter().filter(|one| one.choice.manifest.group_size > 1) {
            let members = self.members(choice).await?;
            let size = choice.manifest.group_size as usize;
            let backup = &choice.name.name;
            if members.len() < size {
                let message = format!(
                    "only {} of the {size} volumes of its group have backup {backup}, and no earlier one is common \
                     to all; they may not be consistent with each other",
                    members.len()
                );
                notes.problems.add(&selected.name, message);
                continue;
            }
            let mut others = Vec::new();
            let mut is_any_older = false;
            for (series, member) in &members {
                match chosen.get(series) {
                    Some(name) if **name == member.name => {}
                    Some(name) => {
                        is_any_older |= name.number < member.name.number;
                        others.push(format!("{} gets backup {}", name.series.display_name(), name.name));
                    }
                    None if existing.contains(series) => {}
                    None => others.push(format!("{} is not restored", member.name.series.display_name())),
                }
            }
            if !others.is_empty() {
                let message = format!(
                    "backup {backup} is of a group that is not restored from one snapshot: {}; if it must be, name \
                     each volume as VOLUME@{backup}",
                    others.join(", ")
                );
                let list = if is_any_older { &mut notes.problems } else { &mut notes.warnings };
                list.add(&selected.name, message);
            }
        }
        Ok(())
    }
}
