//! Deletes the objects of a series that no backup needs (BACKUP B4).
//!
//! What is needed comes from one committed state of the control plane, and from the names of the runs. No index is
//! read and no clock is consulted. A listing that omits something only makes a pass delete less.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::bucket::Bucket;
use crate::error::BackupError;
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
    /// The last position that is needed in each chain.
    pub chains: BTreeMap<u64, u64>,
    /// The lowest attempt that can still commit a run.
    pub open_attempt: u64,
}

impl<B: Bucket> Repository<B> {
    /// Deletes everything in a series but `live`. Manifests go first, so that no backup is listed without its data.
    pub async fn collect(&self, series: &SeriesName, live: &LiveObjects) -> Result<(), BackupError> {
        let mut backups = self.backups(series).await?;
        backups.retain(|backup| backup.number < live.next_number && !live.backups.contains(&backup.number));
        let deletions =
            stream::iter(backups).map(|backup| async move { self.bucket.delete(&backup.manifest()).await });
        deletions.buffer_unordered(DELETIONS_MAX).try_collect::<()>().await?;

        let entries = self.bucket.list(&series.runs()).await?;
        let runs = BTreeSet::from_iter(entries.iter().filter_map(|entry| RunId::parse(entry)));
        // Once a position is committed, later attempts start after it. The highest attempt is thus the one that counts.
        let newest = BTreeMap::from_iter(runs.iter().map(|run| ((run.chain, run.position), run.attempt)));
        let is_needed = |run: &RunId| {
            live.chains.get(&run.chain).is_some_and(|last| run.position <= *last)
                && newest.get(&(run.chain, run.position)) == Some(&run.attempt)
        };
        let garbage = runs.iter().copied().filter(|run| run.attempt < live.open_attempt && !is_needed(run));
        let deletions = stream::iter(garbage)
            .map(|run| async move { self.bucket.delete_directory(&series.run(run)).await });
        deletions.buffer_unordered(DELETIONS_MAX).try_collect().await
    }

    /// Deletes a whole series, to which no cluster may be adding backups.
    pub async fn delete_series(&self, series: &SeriesName) -> Result<(), BackupError> {
        self.bucket.delete_directory(&series.manifests()).await?;
        self.bucket.delete_directory(&series.directory()).await
    }
}
