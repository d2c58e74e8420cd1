//! Plans the restore of a chain that may have lost indexes (BACKUP B18).
//!
//! An index is the only record of what its run covers, and of the run before it. Without it, the names of the runs
//! still show which one that is, and whether it belongs to the same backup, because an attempt uploads only one. The
//! damaged run then covers what lies between its neighbors. Where that is unknown, it is taken to cover everything.

use crate::bucket::Bucket;
use crate::damage::Damage;
use crate::error::BackupError;
use crate::key::Digest;
use crate::metadata::{Index, Link};
use crate::names::{RunId, SeriesName};
use crate::replay::{Pass, Run, group_passes};
use crate::repository::Repository;

/// What precedes a run whose index is damaged.
enum Predecessor {
    /// A run of the same backup, which ends at this offset. Any runs in between are damaged too.
    SameBackup { link: Link, end: u64 },
    /// The run at the previous position, which may end an earlier backup.
    Adjacent(Link),
    /// Nothing, or only damaged runs of the same backup.
    StartOfChain,
    /// Runs of other backups may be lost.
    Unknown,
}

impl<B: Bucket> Repository<B> {
    /// Like [`Self::passes_after`] for a backup of `size_bytes`, but the replay of these passes reports what is
    /// damaged instead of failing.
    pub async fn salvage_passes(
        &self,
        series: &SeriesName,
        applied: Option<&Link>,
        head: &Link,
        size_bytes: u64,
        merge_bytes: u64,
    ) -> Result<Vec<Pass>, BackupError> {
        let mut runs = Vec::<Run>::new();
        let mut next = Some(head.clone());
        while let Some(link) = next.take_if(|link| Some(&*link) != applied) {
            let error = match self.index(series, &link).await {
                Ok(index) => {
                    runs.push(Run::new(link, &index));
                    next = index.previous;
                    continue;
                }
                Err(error) => error,
            };
            let damage = Damage::from_error(&error).ok_or(error)?;
            let end = match runs.last() {
                Some(later) if later.range.start > 0 => later.range.start,
                _ => size_bytes,
            };
            let range = match self.predecessor(series, link.run).await? {
                Predecessor::SameBackup { link, end: start } if start < end => {
                    next = Some(link);
                    start..end
                }
                Predecessor::Adjacent(link) => {
                    next = Some(link);
                    0..end
                }
                Predecessor::StartOfChain => 0..end,
                Predecessor::SameBackup { .. } | Predecessor::Unknown => 0..size_bytes,
            };
            runs.push(Run { link, range, chunk_bytes_max: 0, damage: Some(damage) });
        }
        runs.reverse();
        let mut passes = group_passes(&runs, merge_bytes);
        for (number, pass) in passes.iter_mut().enumerate() {
            pass.is_full = number == 0 && next.is_none();
            pass.skips_damage = true;
        }
        Ok(passes)
    }

    async fn predecessor(&self, series: &SeriesName, damaged: RunId) -> Result<Predecessor, BackupError> {
        let RunId { chain, position, attempt } = damaged;
        let runs = self.runs(series).await?;
        // An unmounted directory would list nothing.
        self.check().await?;
        let earlier =
            runs.range(RunId { chain, position: 0, attempt: 0 }..RunId { chain, position, attempt: 0 });
        let is_continued = earlier.clone().any(|run| run.attempt == attempt);
        // Of the runs at one position, that of the latest attempt was committed.
        for &run in earlier.rev().filter(|run| run.attempt <= attempt) {
            let is_same_backup = run.attempt == attempt;
            if !is_same_backup && (is_continued || run.position + 1 < position) {
                continue;
            }
            match self.unreferenced_index(series, run).await {
                Ok((link, index)) if is_same_backup => {
                    return Ok(Predecessor::SameBackup { link, end: index.range().end });
                }
                Ok((link, _)) => return Ok(Predecessor::Adjacent(link)),
                Err(error) if !error.is_damage() => return Err(error),
                Err(_) if is_same_backup => {}
                Err(_) => break,
            }
        }
        Ok(if position == 0 || attempt == chain { Predecessor::StartOfChain } else { Predecessor::Unknown })
    }

    /// Reads an index whose digest is unknown. The digests in it still verify its chunks and all earlier runs.
    async fn unreferenced_index(
        &self,
        series: &SeriesName,
        run: RunId,
    ) -> Result<(Link, Index), BackupError> {
        let name = series.index(run);
        let bytes = self.confirmed(|| self.bucket.get(&name)).await?;
        let link = Link { run, digest: Digest::of(self.key.as_ref(), &name, &bytes) };
        let index = self.index(series, &link).await?;
        Ok((link, index))
    }
}
