//! Reads a chain by merging its backups, so that each block is written once, and in address order.
//!
//! A merge holds one chunk of each backup in memory. A chain that needs more than is allowed takes several passes.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use futures_util::{Stream, TryStreamExt as _, stream};
use tokio::sync::Semaphore;

use crate::bucket::Bucket;
use crate::chunk::Chunk;
use crate::damage::Damage;
use crate::error::BackupError;
use crate::merge::{Merge, Merged};
use crate::metadata::{ChunkEntry, Index, Link};
use crate::names::{ChunkId, SeriesName};
use crate::repository::Repository;

/// The default for the size of the chunks that a pass holds. That is a full backup and 100 large increments.
pub const MERGE_BYTES: u64 = 112 << 20;

/// Number of backups in a pass. The cost of merging a block grows with it.
const PASS_BACKUPS_MAX: u64 = 256;

/// Number of chunks that are downloaded at a time.
const DOWNLOADS_MAX: usize = 16;

/// Their total size. Each takes up to twice its size in memory.
const DOWNLOAD_BYTES_MAX: u32 = 34 << 20;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Run {
    pub(crate) link: Link,
    /// The part of the volume that the run covers.
    pub(crate) range: Range<u64>,
    /// The size of its largest chunk before compression.
    pub(crate) chunk_bytes_max: u64,
    /// Set if its index is damaged. The range is then the most that it can cover.
    pub(crate) damage: Option<Damage>,
}

impl Run {
    pub(crate) fn new(link: Link, index: &Index) -> Self {
        let chunk_bytes_max = index.chunks.iter().map(|entry| u64::from(entry.bytes)).max().unwrap_or(0);
        Self { link, range: index.range(), chunk_bytes_max, damage: None }
    }
}

/// Consecutive backups of a chain that are merged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pass {
    /// The runs of each backup, oldest first.
    backups: Vec<Vec<Run>>,
    /// The last run.
    pub head: Link,
    /// Whether the pass starts with the full backup.
    pub is_full: bool,
    /// The size of the largest snapshot. The pass has no range beyond it.
    pub end: u64,
    /// Whether a replay reports damaged chunks instead of failing.
    pub(crate) skips_damage: bool,
}

impl Pass {
    /// Returns the size of the snapshot of the oldest backup.
    pub fn first_end(&self) -> u64 {
        self.backups.first().and_then(|runs| runs.last()).map_or(0, |run| run.range.end)
    }
}

/// What the volume or image holds before a chain is replayed into it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Destination {
    /// Only zeroes, so those of a full backup are left out.
    Blank,
    /// Possibly other data, which zeroes must overwrite.
    Written,
}

/// What is known of a chunk that is damaged, or whose index is.
struct Loss {
    damage: Damage,
    /// The ranges that it may have changed.
    changed: Vec<Range<u64>>,
}

/// A chunk that has been downloaded and verified.
struct Download {
    backup: usize,
    covered: Range<u64>,
    chunk: Result<Chunk, Loss>,
    /// The size of its object.
    stored_bytes: u64,
}

/// A run whose chunks are all intact.
#[derive(Debug)]
pub struct VerifiedRun {
    /// The total size of the objects of its chunks.
    pub stored_bytes: u64,
    /// The run to verify next, or `None` at the start of the chain.
    pub previous: Option<Link>,
}

/// The next part of a pass.
#[derive(Debug)]
pub struct ReplayStep {
    /// The ranges to write. They are above those of the previous step.
    pub chunk: Chunk,
    /// The ranges whose contents are unknown, for a pass of [`Repository::salvage_passes`]. The caller zeroes them.
    pub lost: Vec<Range<u64>>,
    /// The oldest damaged run that starts in this step, even if later backups have overwritten all of it.
    pub damage: Option<Damage>,
    /// The offset up to which the pass is then complete.
    pub end: u64,
    /// The size of the objects that start in this step.
    pub stored_bytes: u64,
}

/// A chunk to download.
struct Source {
    /// The position of its backup in the pass.
    backup: usize,
    covered: Range<u64>,
    /// Its entry, or the damage of the index that has it.
    chunk: Result<(ChunkId, ChunkEntry), Damage>,
}

impl Source {
    fn new(backup: usize, id: ChunkId, entry: ChunkEntry) -> Self {
        Self { backup, covered: entry.start..entry.end, chunk: Ok((id, entry)) }
    }
}

/// The part of a backup that has not been requested yet.
struct Cursor<'a> {
    runs: std::slice::Iter<'a, Run>,
    chunks: VecDeque<Source>,
}

/// Divides runs, oldest first, into passes. Each holds at most `merge_bytes` of chunks, unless it has only one backup.
pub(crate) fn group_passes(runs: &[Run], merge_bytes: u64) -> Vec<Pass> {
    let mut passes = Vec::<Pass>::new();
    let mut held_bytes = 0;
    // A run that starts where the previous one ends belongs to the same backup.
    for backup in runs.chunk_by(|before, after| before.range.end == after.range.start) {
        let (Some(first), Some(last)) = (backup.first(), backup.last()) else { continue };
        // The minimum limits the number of backups in a pass.
        let bytes =
            backup.iter().map(|run| run.chunk_bytes_max).fold(merge_bytes / PASS_BACKUPS_MAX, u64::max);
        held_bytes += bytes;
        match passes.last_mut() {
            Some(pass) if held_bytes <= merge_bytes => {
                pass.backups.push(backup.to_vec());
                pass.head = last.link.clone();
                pass.end = pass.end.max(last.range.end);
            }
            _ => {
                passes.push(Pass {
                    backups: vec![backup.to_vec()],
                    head: last.link.clone(),
                    is_full: first.link.run.position == 0,
                    end: last.range.end,
                    skips_damage: false,
                });
                held_bytes = bytes;
            }
        }
    }
    passes
}

impl<B: Bucket> Repository<B> {
    /// Returns the passes that lead from `applied` to `head`, oldest first. If `applied` is not in the chain of `head`,
    /// they cover all of it. Each holds at most `merge_bytes` of chunks, unless it has only one backup.
    pub async fn passes_after(
        &self,
        series: &SeriesName,
        applied: Option<&Link>,
        head: &Link,
        merge_bytes: u64,
    ) -> Result<Vec<Pass>, BackupError> {
        let mut runs = Vec::new();
        let mut next = Some(head.clone());
        while let Some(link) = next
            && Some(&link) != applied
        {
            let index = self.index(series, &link).await?;
            runs.push(Run::new(link, &index));
            next = index.previous;
        }
        runs.reverse();
        Ok(group_passes(&runs, merge_bytes))
    }

    /// Lists the chunks of a pass that end after `start`, ordered by their starts.
    fn sources(
        &self,
        series: &SeriesName,
        pass: &Pass,
        start: u64,
    ) -> impl Stream<Item = Result<Source, BackupError>> {
        let cursors = pass
            .backups
            .iter()
            .enumerate()
            .map(|(backup, runs)| ((0, backup), Cursor { runs: runs.iter(), chunks: VecDeque::new() }));
        // By the offset below which the backup has no further chunk.
        stream::try_unfold(BTreeMap::from_iter(cursors), move |mut cursors| async move {
            while let Some(((offset, backup), mut cursor)) = cursors.pop_first() {
                let Some(source) = cursor.chunks.pop_front() else {
                    let Some(run) = cursor.runs.find(|run| run.range.end > start) else { continue };
                    let sources = self.run_sources(series, backup, run).await?;
                    cursor.chunks.extend(sources.into_iter().filter(|source| source.covered.end > start));
                    let next = cursor.chunks.front().map_or(offset, |source| source.covered.start);
                    cursors.insert((next, backup), cursor);
                    continue;
                };
                cursors.insert((source.covered.end, backup), cursor);
                return Ok(Some((source, cursors)));
            }
            Ok(None)
        })
    }

    async fn run_sources(
        &self,
        series: &SeriesName,
        backup: usize,
        run: &Run,
    ) -> Result<Vec<Source>, BackupError> {
        if let Some(damage) = &run.damage {
            return Ok(vec![Source { backup, covered: run.range.clone(), chunk: Err(damage.clone()) }]);
        }
        let chunks = self.index(series, &run.link).await?.chunks.into_iter().enumerate();
        let id = |number| ChunkId { run: run.link.run, number };
        Ok(chunks.map(|(number, entry)| Source::new(backup, id(number), entry)).collect())
    }

    /// Downloads chunks concurrently, and returns them in order. A damaged one is an error unless `skips_damage`.
    fn download(
        &self,
        series: &SeriesName,
        sources: impl Stream<Item = Result<Source, BackupError>>,
        skips_damage: bool,
    ) -> impl Stream<Item = Result<Download, BackupError>> {
        let budget = Arc::new(Semaphore::new(DOWNLOAD_BYTES_MAX as usize));
        let admitted = sources.and_then(move |source| {
            let bytes = source.chunk.as_ref().map_or(0, |(_, entry)| entry.bytes);
            let permit = Arc::clone(&budget).acquire_many_owned(bytes);
            async move { Ok((source, permit.await)) }
        });
        let downloads = admitted.map_ok(move |(source, permit)| async move {
            let Source { backup, covered, chunk } = source;
            let (chunk, stored_bytes) = match chunk {
                Ok((id, entry)) => match self.chunk(series, id, entry).await {
                    Ok((chunk, stored_bytes)) => (Ok(chunk), stored_bytes),
                    Err(error) if skips_damage => {
                        let damage = Damage::from_error(&error).ok_or(error)?;
                        let changed = self.changes_within(series, id.run, covered.clone()).await?;
                        (Err(Loss { damage, changed }), 0)
                    }
                    Err(error) => return Err(error),
                },
                Err(damage) => (Err(Loss { damage, changed: vec![covered.clone()] }), 0),
            };
            Ok((Download { backup, covered, chunk, stored_bytes }, permit))
        });
        downloads.try_buffered(DOWNLOADS_MAX).map_ok(|(download, _)| download)
    }

    /// Returns the verified contents of a pass from `start` on. The last step ends at the end of the pass.
    pub fn replay(
        &self,
        series: &SeriesName,
        pass: &Pass,
        start: u64,
        destination: Destination,
    ) -> impl Stream<Item = Result<ReplayStep, BackupError>> {
        let downloads = Box::pin(self.download(series, self.sources(series, pass, start), pass.skips_damage));
        let state = (downloads, None::<Download>, Merge::new(pass.backups.len(), start));
        stream::try_unfold(state, move |(mut downloads, mut next, mut merge)| async move {
            let mut stored_bytes = 0;
            let mut damage = None::<Damage>;
            let offset = merge.offset();
            if offset >= pass.end {
                return Ok(None);
            }
            let complete = loop {
                let download = if next.is_some() { next.take() } else { downloads.try_next().await? };
                let Some(download) = download else { break pass.end };
                let first = download.covered.start;
                if first > offset {
                    next = Some(download);
                    break first;
                }
                if first >= start {
                    stored_bytes += download.stored_bytes;
                }
                let Download { backup, chunk, .. } = download;
                let keeps_zeroes = !(destination == Destination::Blank && pass.is_full && backup == 0);
                match chunk {
                    Ok(chunk) => merge.load(
                        backup,
                        chunk.into_ranges().filter(|(_, data)| keeps_zeroes || !data.is_empty()),
                    ),
                    Err(Loss { damage: found, changed }) => {
                        merge.load_lost(backup, changed);
                        damage = damage.into_iter().chain([found]).min();
                    }
                }
            };
            let Merged { chunk, lost } = merge.advance(complete);
            let step = ReplayStep { chunk, lost, damage, end: merge.offset(), stored_bytes };
            Ok(Some((step, (downloads, next, merge))))
        })
    }

    /// Downloads the chunks of a run and checks their digests.
    pub async fn verify_run(&self, series: &SeriesName, link: &Link) -> Result<VerifiedRun, BackupError> {
        let index = self.index(series, link).await?;
        let sources = index.chunks.into_iter().enumerate();
        let sources =
            sources.map(|(number, entry)| Ok(Source::new(0, ChunkId { run: link.run, number }, entry)));
        let downloads = self.download(series, stream::iter(sources), false);
        let stored_bytes = downloads
            .try_fold(0, async |total, download: Download| Ok(total + download.stored_bytes))
            .await?;
        Ok(VerifiedRun { stored_bytes, previous: index.previous })
    }
}
