//! Reads the chunks of a chain in the order in which they must be applied.

use std::pin::pin;

use futures_util::future::join;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::bucket::Bucket;
use crate::chunk::Chunk;
use crate::error::BackupError;
use crate::metadata::Link;
use crate::names::SeriesName;
use crate::repository::Repository;

/// Number of chunks that are downloaded at a time, and of indexes. Each chunk takes up to twice its size in memory.
const DOWNLOADS_MAX: usize = 4;

/// One chunk of a chain.
#[derive(Debug)]
pub struct ReplayStep {
    /// The ranges to write.
    pub chunk: Chunk,
    /// The size of its object.
    pub stored_bytes: u64,
    /// Whether the chunk is part of the full backup. Its zeroes need not be written to a blank volume.
    pub is_full: bool,
    /// The run that this chunk completes, if it is the last of it.
    pub completes: Option<Link>,
}

impl<B: Bucket> Repository<B> {
    /// Returns the runs that lead from `applied` to `head`, oldest first. If `applied` is not in the chain of `head`,
    /// these are all its runs, and the first has position 0.
    pub async fn runs_after(
        &self,
        series: &SeriesName,
        head: &Link,
        applied: Option<&Link>,
    ) -> Result<Vec<Link>, BackupError> {
        let (mut runs, mut next) = (Vec::new(), Some(head.clone()));
        while let Some(link) = next.filter(|link| Some(link) != applied) {
            next = self.index(series, &link).await?.previous;
            runs.push(link);
        }
        runs.reverse();
        Ok(runs)
    }

    /// Passes the verified chunks of `runs` to `apply`, one at a time, while the next ones are downloaded.
    pub async fn replay<E: From<BackupError>>(
        &self,
        series: &SeriesName,
        runs: Vec<Link>,
        mut apply: impl AsyncFnMut(ReplayStep) -> Result<(), E>,
    ) -> Result<(), E> {
        let indexes = stream::iter(runs).map(|link| async move {
            let index = self.index(series, &link).await?;
            let (count, is_full) = (index.chunks.len(), index.full);
            let downloads = index.chunks.into_iter().enumerate().map(move |(number, digest)| {
                let (run, completes) = (link.run, (number + 1 == count).then(|| link.clone()));
                Ok::<_, BackupError>(async move {
                    let (chunk, stored_bytes) = self.chunk(series, (run, number), digest).await?;
                    Ok::<_, BackupError>(ReplayStep { chunk, stored_bytes, is_full, completes })
                })
            });
            Ok::<_, BackupError>(stream::iter(downloads))
        });
        let mut steps = pin!(indexes.buffered(DOWNLOADS_MAX).try_flatten().try_buffered(DOWNLOADS_MAX));
        let mut next = steps.try_next().await?;
        while let Some(step) = next {
            let (applied, downloaded) = join(apply(step), steps.try_next()).await;
            applied?;
            next = downloaded?;
        }
        Ok(())
    }
}
