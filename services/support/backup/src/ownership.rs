//! Which control plane may write to a series (BACKUP B5).
//!
//! The one that began it has term 0. One that adopts it stores an *owner record* with a higher term, and starts all its
//! counters there. A writer stops when it sees a term above its own. Until then, it names no object of the new owner,
//! and its collections spare them as objects of the future (BACKUP B4).

use std::collections::BTreeSet;

use uuid::Uuid;

use crate::bucket::Bucket;
use crate::error::BackupError;
use crate::names::{BackupName, RunId, SeriesName};
use crate::repository::Repository;

/// The least distance between a new term and any counter in the target. With a backup each minute, an owner that
/// ignores its successor needs two years to cover it.
const TERM_GAP: u64 = 1_000_000;

/// The highest counter after which a series can be adopted. It leaves room to count on, whatever a target claims.
const COUNTER_MAX: u64 = 1 << 52;

/// A cluster that has adopted a series. The one with the highest term owns it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Owner {
    /// Above all backup numbers, attempts and revisions of earlier owners.
    pub term: u64,
    pub cluster: Uuid,
}

impl Owner {
    fn parse(entry: &str) -> Option<Self> {
        let (term, cluster) = entry.split_once('.')?;
        Some(Self { term: term.parse().ok()?, cluster: cluster.parse().ok()? })
    }
}

/// What the listings of a series show. None of it is verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Survey {
    /// Oldest first.
    pub backups: Vec<BackupName>,
    owners: BTreeSet<Owner>,
    /// The revision of the newest settings record.
    pub settings_revision: Option<u64>,
    /// The run that was begun last.
    last_run: Option<RunId>,
}

impl Survey {
    /// Returns the cluster that has adopted the series last.
    pub fn owner(&self) -> Option<Owner> {
        self.owners.last().copied()
    }

    fn counters(&self) -> [u64; 4] {
        [
            self.backups.last().map_or(0, |backup| backup.number),
            self.last_run.map_or(0, |run| run.attempt),
            self.last_run.map_or(0, |run| run.position),
            self.settings_revision.unwrap_or(0),
        ]
    }

    /// Returns a text that changes when the series is added to, or is adopted by another cluster than `reader`.
    pub fn version(&self, reader: Uuid) -> String {
        let term = self.owners.iter().rfind(|owner| owner.cluster != reader).map_or(0, |owner| owner.term);
        format!("{}-{term}", self.counters().map(|counter| counter.to_string()).join("-"))
    }
}

impl<B: Bucket> Repository<B> {
    async fn owners(&self, series: &SeriesName) -> Result<BTreeSet<Owner>, BackupError> {
        let entries = self.bucket.list(&series.owner_records()).await?;
        self.charge(entries.len() * size_of::<Owner>())?;
        Ok(entries.iter().filter_map(|entry| Owner::parse(entry)).collect())
    }

    /// Returns the cluster that has adopted a series last.
    pub async fn owner(&self, series: &SeriesName) -> Result<Option<Owner>, BackupError> {
        Ok(self.owners(series).await?.pop_last())
    }

    /// Lists the manifests, runs and records of a series.
    pub async fn survey(&self, series: &SeriesName) -> Result<Survey, BackupError> {
        Ok(Survey {
            last_run: self.runs(series).await?.into_iter().max_by_key(|run| (run.attempt, run.position)),
            backups: self.backups(series).await?,
            owners: self.owners(series).await?,
            settings_revision: self.settings_revisions(series).await?.pop_last(),
        })
    }

    /// Makes `cluster` the owner of a series, and returns its term.
    ///
    /// # Errors
    /// Also fails if another cluster is adopting the series at the same time, or its counters are implausible.
    pub async fn take_over(
        &self,
        series: &SeriesName,
        survey: &Survey,
        cluster: Uuid,
    ) -> Result<u64, BackupError> {
        // The listing covers the whole target, and a recovery adopts every series in it.
        let names = if series.renamed_to.is_some() { self.name_records().await? } else { BTreeSet::new() };
        let renames = names.iter().filter(|record| record.series == series.id).map(|record| record.revision);
        let terms = survey.owners.iter().map(|owner| owner.term);
        let highest = renames.chain(terms).chain(survey.counters()).max().unwrap_or(0);
        if highest > COUNTER_MAX {
            return Err(BackupError::Invalid(format!(
                "series {} has an object with the implausible number {highest}; remove that object",
                series.id
            )));
        }
        let term = (highest / TERM_GAP + 2) * TERM_GAP;
        self.bucket.put(&format!("{}/{term}.{cluster}", series.owner_records()), b"\n".to_vec()).await?;
        // Of two clusters that have chosen the same term, at least the later one sees the other.
        let owners = self.owners(series).await?;
        match owners.iter().find(|owner| owner.term >= term && owner.cluster != cluster) {
            Some(rival) => Err(BackupError::Invalid(format!(
                "cluster {} is adopting series {} too; recover it in only one cluster",
                rival.cluster, series.id
            ))),
            None => Ok(term),
        }
    }
}
