//! Deletes the objects of a series that no backup needs (BACKUP B4).
//!
//! What is needed comes from one committed state of the control plane, and from the names of the runs. Indexes are
//! read only to choose between runs at the same position. A listing that omits something only makes a pass delete less.

use std::collections::BTreeSet;
use std::ops::RangeBounds;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::bucket::Bucket;
use crate::error::BackupError;
use crate::metadata::{Index, Link};
use crate::names::{RunId, SeriesName};
use crate::repository::Repository;

/// Number of manifests or runs that are deleted at a time.
const DELETIONS_MAX: usize = 8;

/// What a series needs in some committed state. It does not matter how old that is, because garbage stays garbage.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LiveObjects {
    /// The numbers of the backups that are complete or pending.
    pub backups: BTreeSet<u64>,
    /// The number of the next backup.
    pub next_number: u64,
    /// The last run that is needed in each chain.
    pub heads: Vec<Link>,
    /// The lowest attempt that can still commit a run.
    pub open_attempt: u64,
    /// The runs of lower attempts are spared, because a backup with a damaged manifest may need any of them.
    pub first_attempt: u64,
    /// The revision for [`Repository::put_name`]. It must also increase when the last backup is deleted.
    pub name_revision: u64,
}

impl<B: Bucket> Repository<B> {
    /// Updates the name of a series, and deletes everything in it but `live`. Manifests go first, so that no backup is
    /// listed without its data or under a former name.
    pub async fn collect(&self, series: &SeriesName, live: &LiveObjects) -> Result<(), BackupError> {
        if !live.backups.is_empty() {
            self.put_name(series, live.name_revision).await?;
        }
        let mut backups = self.backups(series).await?;
        backups.retain(|backup| backup.number < live.next_number && !live.backups.contains(&backup.number));
        let deletions = stream::iter(backups).map(|backup| async move {
            self.bucket.delete(&backup.manifest()).await.map_err(|error| (backup, error))
        });
        if let Err((oldest, error)) = deletions.buffered(DELETIONS_MAX).try_collect::<()>().await {
            // With a retention period, some manifest may always be locked. No later backup needs an earlier chain.
            if matches!(error, BackupError::Denied(_))
                && let Ok(manifest) = self.manifest(&oldest).await
            {
                self.delete_runs(series, live, ..manifest.head.run.chain).await?;
            }
            return Err(error);
        }
        let names = self.delete_names(series, ..live.name_revision).await;
        self.delete_runs(series, live, ..).await.and(names)
    }

    /// Deletes the runs in `chains` that `live` does not need, oldest first.
    async fn delete_runs(
        &self,
        series: &SeriesName,
        live: &LiveObjects,
        chains: impl RangeBounds<u64>,
    ) -> Result<(), BackupError> {
        let mut garbage = self.runs(series).await?;
        for head in &live.heads {
            let is_in_chain = |run: &RunId| run.chain == head.run.chain && run.position <= head.run.position;
            let runs = Vec::from_iter(garbage.extract_if(.., is_in_chain));
            garbage.extend(self.uncommitted_runs(series, head, &runs).await?);
        }
        garbage.retain(|run| {
            (live.first_attempt..live.open_attempt).contains(&run.attempt) && chains.contains(&run.chain)
        });
        let deletions = stream::iter(garbage)
            .map(|run| async move { self.bucket.delete_directory(&series.run(run)).await });
        deletions.buffered(DELETIONS_MAX).try_collect().await
    }

    async fn delete_names(
        &self,
        series: &SeriesName,
        revisions: impl RangeBounds<u64>,
    ) -> Result<(), BackupError> {
        if series.renamed_to.is_none() {
            return Ok(());
        }
        for record in self.name_records().await? {
            if record.series == series.id && revisions.contains(&record.revision) {
                self.bucket.delete(&record.path()).await?;
            }
        }
        Ok(())
    }

    /// Returns those of the sorted `runs` of a chain whose position the indexes give to another run.
    async fn uncommitted_runs(
        &self,
        series: &SeriesName,
        head: &Link,
        runs: &[RunId],
    ) -> Result<Vec<RunId>, BackupError> {
        let mut link = head.clone();
        let mut uncommitted = Vec::new();
        for rivals in runs.chunk_by(|one, other| one.position == other.position).rev() {
            // A position with only one run needs no index.
            let [RunId { position, .. }, _, ..] = rivals else { continue };
            while link.run.position > *position {
                match self.index(series, &link).await {
                    Ok(Index { previous: Some(previous), .. }) => link = previous,
                    Err(error) if !error.is_damage() => return Err(error),
                    _ => return Ok(uncommitted),
                }
            }
            uncommitted.extend(rivals.iter().filter(|run| **run != link.run));
        }
        Ok(uncommitted)
    }

    /// Deletes a whole series, to which no cluster may be adding backups.
    pub async fn delete_series(&self, series: &SeriesName) -> Result<(), BackupError> {
        self.bucket.delete_directory(&series.manifests()).await?;
        self.delete_names(series, ..).await?;
        self.bucket.delete_directory(&series.directory()).await
    }
}
