//! Finds lost and truncated objects in a chain without downloading it (BACKUP B18).
//!
//! Listings give the size of each run, and the caller knows what the chain had stored at the end of each backup. While
//! the two agree, nothing else is read. A listing can be incomplete, so a difference is only a suspicion, which the
//! indexes and the objects themselves must confirm.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::bucket::Bucket;
use crate::error::BackupError;
use crate::metadata::Link;
use crate::names::{BackupName, ChunkId, RunId, SeriesName};
use crate::repository::Repository;

/// Number of runs up to which a series is listed as a whole. Beyond that, a listing per run bounds the memory.
const LISTED_RUNS_MAX: usize = 1024;

/// Number of runs that are listed at a time.
const LISTINGS_MAX: usize = 16;

/// The size of a span up to which all of it is downloaded to find a truncated chunk. A backup waits for that.
const SEARCHED_BYTES_MAX: u64 = 256 << 20;

/// The least that a chunk entry or a link adds to the size of an index.
const REFERENCE_BYTES_MIN: u64 = 100;

/// A run that cannot be restored.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Damage {
    pub run: RunId,
    /// Names the object, if it is known.
    pub cause: String,
}

impl Damage {
    /// Returns `None` unless the error says that an index or a chunk is missing or altered.
    pub fn from_error(error: &BackupError) -> Option<Self> {
        let (BackupError::Missing(object) | BackupError::Altered(object)) = error else { return None };
        let run = RunId::parse(object.rsplit('/').nth(1)?)?;
        Some(Self { run, cause: error.to_string() })
    }
}

/// A point in a chain up to which its size is known, such as the end of a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChainMark {
    pub head: Link,
    /// The size of the objects of all chunks up to and including that run.
    pub chain_bytes: u64,
}

/// The runs after one mark, up to and including the next.
struct Span<'a> {
    first_position: u64,
    head: &'a Link,
    /// The size of the objects of their chunks.
    bytes: u64,
}

/// Where the size of a chunk comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sizes {
    /// Only chunks that are not listed, or are listed as empty, are downloaded.
    Listed,
    Downloaded,
}

/// What a listing has of one run.
#[derive(Default)]
struct ListedRun {
    index_bytes: u64,
    chunks: u64,
    chunk_bytes: u64,
}

impl ListedRun {
    fn add(&mut self, name: &str, bytes: u64) {
        if name == "index" {
            self.index_bytes = bytes;
        } else if name.parse::<usize>().is_ok() {
            self.chunks += 1;
            self.chunk_bytes = self.chunk_bytes.saturating_add(bytes);
        }
    }
}

impl Span<'_> {
    /// Returns whether each position has a run with an index, and their chunks have the expected size.
    fn matches(&self, listing: &BTreeMap<RunId, ListedRun>) -> bool {
        let mut bytes = 0_u64;
        for position in self.first_position..=self.head.run.position {
            // Any other run at this position is that of an earlier attempt, which was abandoned.
            let last = RunId { position, ..self.head.run };
            let Some((_, run)) = listing.range(RunId { attempt: 0, ..last }..=last).next_back() else {
                return false;
            };
            if run.index_bytes < REFERENCE_BYTES_MIN * (run.chunks + u64::from(position > 0)) {
                return false;
            }
            bytes = bytes.saturating_add(run.chunk_bytes);
        }
        bytes == self.bytes && listing.contains_key(&self.head.run)
    }
}

impl<B: Bucket> Repository<B> {
    /// Returns a damaged run in the oldest part of a chain that has one. The `marks` of the chain must ascend.
    pub async fn find_loss(
        &self,
        series: &SeriesName,
        marks: &[ChainMark],
    ) -> Result<Option<Damage>, BackupError> {
        let Some(last) = marks.last() else { return Ok(None) };
        let listing = self.list_chain(series, last.head.run.chain).await?;
        let mut first_position = 0;
        let mut earlier_bytes = 0;
        for ChainMark { head, chain_bytes } in marks {
            let span = Span { first_position, head, bytes: chain_bytes.saturating_sub(earlier_bytes) };
            if first_position <= head.run.position && !span.matches(&listing) {
                match self.confirm(series, &span).await {
                    Ok(None) => {}
                    Ok(damage) => return Ok(damage),
                    Err(error) => return Damage::from_error(&error).map(Some).ok_or(error),
                }
            }
            first_position = head.run.position + 1;
            earlier_bytes = *chain_bytes;
        }
        // The next index will have the digest of this one.
        match self.index(series, &last.head).await {
            Ok(_) => Ok(None),
            Err(error) => Damage::from_error(&error).map(Some).ok_or(error),
        }
    }

    /// Returns the runs that a series has objects of.
    pub(crate) async fn runs(&self, series: &SeriesName) -> Result<BTreeSet<RunId>, BackupError> {
        Ok(self.bucket.list(&series.runs()).await?.iter().filter_map(|entry| RunId::parse(entry)).collect())
    }

    /// Lists at least the runs of one chain.
    async fn list_chain(
        &self,
        series: &SeriesName,
        chain: u64,
    ) -> Result<BTreeMap<RunId, ListedRun>, BackupError> {
        let runs = self.runs(series).await?;
        if runs.len() <= LISTED_RUNS_MAX {
            let mut listing = BTreeMap::<RunId, ListedRun>::new();
            for object in self.bucket.list_objects(&series.runs()).await? {
                if let Some((directory, name)) = object.name.split_once('/')
                    && let Some(run) = RunId::parse(directory)
                {
                    listing.entry(run).or_default().add(name, object.bytes);
                }
            }
            return Ok(listing);
        }
        let listings =
            stream::iter(runs.into_iter().filter(|run| run.chain == chain)).map(|run| async move {
                let mut listed = ListedRun::default();
                for object in self.bucket.list_objects(&series.run(run)).await? {
                    listed.add(&object.name, object.bytes);
                }
                Ok::<_, BackupError>((run, listed))
            });
        listings.buffer_unordered(LISTINGS_MAX).try_collect().await
    }

    /// Fails for a damaged object of a span. If all are listed, one may be truncated, or the server lists wrong sizes.
    /// In a large span, the last run tells which, and damage is returned without naming the object.
    async fn confirm(&self, series: &SeriesName, span: &Span<'_>) -> Result<Option<Damage>, BackupError> {
        let listed = self.measure(series, span, Sizes::Listed).await?;
        if listed == span.bytes {
            return Ok(None);
        }
        if span.bytes <= SEARCHED_BYTES_MAX {
            self.measure(series, span, Sizes::Downloaded).await?;
            return Ok(None);
        }
        let run = span.head.run;
        let sample = Span { first_position: run.position, ..*span };
        let actual = self.verify_run(series, span.head).await?.stored_bytes;
        if self.measure(series, &sample, Sizes::Listed).await? != actual {
            return Ok(None);
        }
        let cause = format!(
            "the chunks from position {} up to {} have {listed} bytes instead of {}",
            span.first_position,
            series.run(run),
            span.bytes
        );
        Ok(Some(Damage { run, cause }))
    }

    /// Returns the size of the chunks that the indexes of a span refer to.
    async fn measure(&self, series: &SeriesName, span: &Span<'_>, source: Sizes) -> Result<u64, BackupError> {
        let mut total = 0_u64;
        let mut next = Some(span.head.clone());
        while let Some(link) = next
            && link.run.position >= span.first_position
        {
            let index = self.index(series, &link).await?;
            let objects = self.bucket.list_objects(&series.run(link.run)).await?;
            let sizes = BTreeMap::from_iter(objects.into_iter().map(|object| (object.name, object.bytes)));
            for (number, entry) in index.chunks.into_iter().enumerate() {
                let bytes = match sizes.get(&number.to_string()) {
                    Some(&bytes) if bytes > 0 && source == Sizes::Listed => bytes,
                    _ => self.chunk(series, ChunkId { run: link.run, number }, entry).await?.1,
                };
                total = total.saturating_add(bytes);
            }
            next = index.previous;
        }
        Ok(total)
    }

    /// Returns those of the `backups` of a series whose manifest is not listed, or is listed as empty.
    pub async fn unlisted_manifests(
        &self,
        series: &SeriesName,
        mut backups: Vec<BackupName>,
    ) -> Result<Vec<BackupName>, BackupError> {
        let objects = self.bucket.list_objects(&series.manifests()).await?;
        let filled = objects.iter().filter(|object| object.bytes > 0);
        let listed = BTreeSet::from_iter(filled.filter_map(|object| BackupName::parse(series, &object.name)));
        backups.retain(|backup| !listed.contains(backup));
        Ok(backups)
    }
}
