//! Reads and writes the objects of a target. Everything that is read is verified against the digest that refers to it.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::Serialize;
use serde::de::DeserializeOwned;
use uuid::Uuid;

use crate::bucket::Bucket;
use crate::chunk::Chunk;
use crate::error::BackupError;
use crate::key::{Digest, Key};
use crate::metadata::{ChunkEntry, Header, Index, Link, Manifest, StoredManifest};
use crate::names::{BackupName, ChunkId, MARKER, NAMES, NameRecord, RunId, SeriesName, VOLUMES};

/// Number of name records that are read at a time.
const NAME_CHECKS_MAX: usize = 16;

/// Maximum number of runs in a chain: four times those of the largest volume. A restore keeps a record of each.
const CHAIN_RUNS_MAX: u64 = 1 << 21;

pub(crate) fn encode(value: &impl Serialize) -> Result<Vec<u8>, BackupError> {
    let mut line = serde_json::to_vec(value).map_err(|error| BackupError::Invalid(error.to_string()))?;
    line.push(b'\n');
    Ok(line)
}

pub(crate) fn decode<T: DeserializeOwned>(name: &str, bytes: &[u8]) -> Result<T, BackupError> {
    serde_json::from_slice(bytes).map_err(|_| BackupError::Altered(name.to_owned()))
}

/// The backups in one target. All methods fail with the errors of the bucket.
#[derive(Debug)]
pub struct Repository<B> {
    pub(crate) bucket: B,
    pub(crate) key: Option<Key>,
    /// What remains of [`Self::with_metadata_limit`], in bytes.
    metadata_allowance: AtomicUsize,
}

/// The result of [`Repository::put_chunk`].
#[derive(Debug)]
pub struct StoredChunk {
    /// What the index of the run must list.
    pub entry: ChunkEntry,
    /// Its ranges, for [`Repository::put_changes`].
    pub ranges: Vec<Range<u64>>,
    /// The size of the volume data in the chunk, without zeroes.
    pub data_bytes: u64,
    /// The size of the object, after compression and encryption.
    pub stored_bytes: u64,
}

impl<B: Bucket> Repository<B> {
    /// Uses a bucket without checking it.
    pub fn new(bucket: B, key: Option<Key>) -> Self {
        Self { bucket, key, metadata_allowance: AtomicUsize::new(usize::MAX) }
    }

    /// Limits the total size of the manifests, settings and lists of backups that are returned from now on. This is for
    /// a caller that keeps them, since the target decides how many there are.
    #[must_use]
    pub fn with_metadata_limit(self, bytes: usize) -> Self {
        Self { metadata_allowance: AtomicUsize::new(bytes), ..self }
    }

    /// Counts metadata against the limit.
    pub(crate) fn charge(&self, bytes: usize) -> Result<(), BackupError> {
        let take = |left: usize| left.checked_sub(bytes);
        let taken = self.metadata_allowance.try_update(Ordering::Relaxed, Ordering::Relaxed, take);
        let cause = "the backups have too much metadata to hold in memory; select fewer volumes";
        taken.map(drop).map_err(|_| BackupError::Invalid(cause.to_owned()))
    }

    /// See [`Bucket::limit_bandwidth`].
    pub fn limit_bandwidth(&self, bytes_per_second: Option<NonZeroU64>) {
        self.bucket.limit_bandwidth(bytes_per_second);
    }

    /// Returns whether the target has a marker, and fails if that does not match the key or this version.
    async fn check_marker(&self) -> Result<bool, BackupError> {
        match self.bucket.get(MARKER).await {
            Ok(bytes) => {
                decode::<Header>(MARKER, &bytes)?.check(self.key.as_ref())?;
                Ok(true)
            }
            Err(BackupError::Missing(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Sets up a target, or checks the key of one that is set up. Either way, this shows that it can be written.
    pub async fn initialize(&self) -> Result<(), BackupError> {
        if !self.check_marker().await? {
            for series in self.series().await? {
                let Some(newest) = self.backups(&series).await?.pop() else { continue };
                if let Err(error) = self.manifest(&newest).await
                    && !error.is_damage()
                {
                    return Err(error);
                }
            }
        }
        self.bucket.put(MARKER, encode(&Header::new(self.key.as_ref()))?).await
    }

    /// Checks that the target is set up with this key. An empty mount point thus never passes for an empty target.
    pub async fn check(&self) -> Result<(), BackupError> {
        if self.check_marker().await? || !self.series().await?.is_empty() {
            return Ok(());
        }
        Err(BackupError::Invalid(format!(
            "the location has neither {MARKER} nor backups; check it, and that a directory is mounted on all nodes"
        )))
    }

    /// Runs `read`, and reports damage only if a second read finds it too, and the target is in place after both. A
    /// directory that is unmounted meanwhile, or a bit that flips in transit, is thus no damage (BACKUP B18).
    pub(crate) async fn confirmed<T, F: Future<Output = Result<T, BackupError>>>(
        &self,
        read: impl Fn() -> F,
    ) -> Result<T, BackupError> {
        let mut is_repeated = false;
        loop {
            let damage = match read().await {
                Err(error) if error.is_damage() => error,
                result => return result,
            };
            match self.check().await {
                // This is the marker, which no backup needs.
                Err(error) if error.is_damage() => return Err(BackupError::Invalid(error.to_string())),
                result => result?,
            }
            if is_repeated {
                return Err(damage);
            }
            is_repeated = true;
        }
    }

    /// Lists the series in order. Their new names are not verified.
    pub async fn series(&self) -> Result<Vec<SeriesName>, BackupError> {
        Ok(self.named_series().await?.into_iter().map(|(series, _)| series).collect())
    }

    /// Lists the series in order, each with the record of its new name.
    async fn named_series(&self) -> Result<Vec<(SeriesName, Option<NameRecord>)>, BackupError> {
        let entries = self.bucket.list(VOLUMES).await?;
        let mut newest = BTreeMap::new();
        newest.extend(self.name_records().await?.into_iter().map(|record| (record.series, record)));
        let all = BTreeSet::from_iter(entries.iter().filter_map(|entry| SeriesName::parse(entry)));
        let mut named = Vec::new();
        for series in all {
            let record = newest.remove(&series.id);
            let renamed_to = record.as_ref().map(|record| record.volume.clone());
            named.push((SeriesName { renamed_to, ..series }, record));
        }
        Ok(named)
    }

    pub(crate) async fn name_records(&self) -> Result<BTreeSet<NameRecord>, BackupError> {
        Ok(self.bucket.list(NAMES).await?.iter().filter_map(|entry| NameRecord::parse(entry)).collect())
    }

    /// Publishes the new name of a series, if it has one. `revision` must increase with each rename.
    pub async fn put_name(&self, series: &SeriesName, revision: u64) -> Result<(), BackupError> {
        let Some(volume) = series.renamed_to.clone() else { return Ok(()) };
        let name = NameRecord { series: series.id, revision, volume }.path();
        self.bucket.put(&name, encode(&Digest::of(self.key.as_ref(), &name, &[]))?).await
    }

    async fn verify_name(&self, record: &NameRecord) -> Result<(), BackupError> {
        let name = record.path();
        let digest: Digest = decode(&name, &self.bucket.get(&name).await?)?;
        if digest == Digest::of(self.key.as_ref(), &name, &[]) {
            Ok(())
        } else {
            Err(BackupError::Altered(name))
        }
    }

    /// Returns the IDs of the series whose new name fails its verification.
    pub async fn misnamed_series(&self) -> Result<BTreeSet<Uuid>, BackupError> {
        let records = self.named_series().await?.into_iter().filter_map(|(_, record)| record);
        let checks = stream::iter(records).map(|record| async move {
            match self.verify_name(&record).await {
                Err(error) if error.is_damage() => Ok(Some(record.series)),
                result => result.map(|()| None),
            }
        });
        let checked: Vec<Option<Uuid>> = checks.buffered(NAME_CHECKS_MAX).try_collect().await?;
        Ok(checked.into_iter().flatten().collect())
    }

    /// Lists the backups of a series, oldest first.
    pub async fn backups(&self, series: &SeriesName) -> Result<Vec<BackupName>, BackupError> {
        let entries = self.bucket.list(&series.manifests()).await?;
        let entry_bytes = size_of::<BackupName>() + series.volume.len() + series.display_name().len();
        self.charge(entries.iter().map(|entry| entry_bytes + entry.len()).sum())?;
        let mut backups = Vec::from_iter(entries.iter().filter_map(|entry| BackupName::parse(series, entry)));
        backups.sort();
        Ok(backups)
    }

    /// Returns whether the target responds, and no longer lists a backup. Manifests are deleted first, so this tells a
    /// deletion from damage.
    pub async fn is_known_deleted(&self, backup: &BackupName) -> bool {
        self.backups(&backup.series)
            .await
            .is_ok_and(|all| all.iter().all(|other| other.number != backup.number))
    }

    /// Returns the newest backup with a UID, a `VOLUME@NAME` or a volume name in each series. `view` returns a series
    /// under the name by which the caller knows it, or `None` to leave it out.
    ///
    /// A name includes the project, and thus decides who may read the backup. So the result never has an unverified
    /// one: a UID selects a series whose name record is damaged under its first name.
    pub async fn find(
        &self,
        selector: &str,
        view: impl Fn(SeriesName) -> Option<SeriesName>,
    ) -> Result<Vec<BackupName>, BackupError> {
        let mut found = Vec::new();
        for (stored, record) in self.named_series().await? {
            let Some(series) = view(stored.clone()).filter(|series| series.may_match(selector)) else {
                continue;
            };
            let mut backups = self.backups(&series).await?.into_iter();
            let Some(backup) = backups.rfind(|backup| backup.is_candidate(selector)) else { continue };
            let verified = match &record {
                Some(record) => self.verify_name(record).await,
                None => Ok(()),
            };
            match verified {
                Ok(()) => found.push(backup),
                Err(error) if error.is_damage() && selector == backup.uid() => {
                    let first = view(SeriesName { renamed_to: None, ..stored });
                    found.extend(first.map(|series| BackupName { series, ..backup }));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }

    /// Publishes a backup, all of whose runs must be stored. Equal manifests are stored as equal bytes.
    pub async fn put_manifest(&self, backup: &BackupName, manifest: Manifest) -> Result<(), BackupError> {
        let name = backup.manifest();
        let key = self.key.as_ref();
        let line = encode(&StoredManifest { header: Header::new(key), manifest })?;
        let digest = encode(&Digest::of(key, &name, &line))?;
        self.bucket.put(&name, [line, digest].concat()).await
    }

    /// Returns the description of a backup.
    pub async fn manifest(&self, backup: &BackupName) -> Result<Manifest, BackupError> {
        self.confirmed(|| self.read_manifest(backup)).await
    }

    async fn read_manifest(&self, backup: &BackupName) -> Result<Manifest, BackupError> {
        let name = backup.manifest();
        let key = self.key.as_ref();
        let bytes = self.bucket.get(&name).await?;
        self.charge(bytes.len())?;
        let line_bytes = bytes.iter().position(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        let (line, digest) = bytes.split_at(line_bytes);
        let header: Header = decode(&name, line)?;
        let is_intact =
            decode::<Digest>(&name, digest).is_ok_and(|stored| stored == Digest::of(key, &name, line));
        // A version with other digests would have another marker, so a flipped bit does not pass for a new format.
        if !is_intact && !header.has_supported_version() && self.check_marker().await? {
            return Err(BackupError::Altered(name));
        }
        header.check(key)?;
        if !is_intact {
            return Err(BackupError::Altered(name));
        }
        let StoredManifest { manifest, .. } = decode(&name, line)?;
        if manifest.is_valid() { Ok(manifest) } else { Err(BackupError::Altered(name)) }
    }

    /// Completes a run, all of whose chunks must be stored.
    pub async fn put_index(
        &self,
        series: &SeriesName,
        run: RunId,
        index: &Index,
    ) -> Result<Link, BackupError> {
        let name = series.index(run);
        let bytes = encode(index)?;
        let digest = Digest::of(self.key.as_ref(), &name, &bytes);
        self.bucket.put(&name, bytes).await?;
        Ok(Link { run, digest })
    }

    /// Returns the index of a run. Following the previous runs always ends at position 0.
    pub async fn index(&self, series: &SeriesName, link: &Link) -> Result<Index, BackupError> {
        self.confirmed(|| self.read_index(series, link)).await
    }

    async fn read_index(&self, series: &SeriesName, link: &Link) -> Result<Index, BackupError> {
        let name = series.index(link.run);
        if link.run.position >= CHAIN_RUNS_MAX {
            return Err(BackupError::Invalid(format!(
                "cannot read {name}: its chain has more than {CHAIN_RUNS_MAX} runs; use another backup"
            )));
        }
        let bytes = self.bucket.get(&name).await?;
        let index: Index = decode(&name, &bytes)?;
        let previous_position = index.previous.as_ref().map(|previous| previous.run.position);
        let is_valid = Digest::of(self.key.as_ref(), &name, &bytes) == link.digest
            && previous_position == link.run.position.checked_sub(1)
            && index.is_valid();
        if is_valid { Ok(index) } else { Err(BackupError::Altered(name)) }
    }

    /// Stores the chunk that `build` returns for a part of the volume.
    pub async fn put_chunk(
        &self,
        series: &SeriesName,
        id: ChunkId,
        Range { start, end }: Range<u64>,
        build: impl FnOnce() -> Chunk + Send + 'static,
    ) -> Result<StoredChunk, BackupError> {
        let name = series.chunk(id);
        let key = self.key.clone();
        let path = name.clone();
        let encode_chunk = move || {
            let failed =
                |cause: String| BackupError::Invalid(format!("failed to encode chunk {path}: {cause}"));
            let chunk = build();
            let mut bytes = chunk.compress().map_err(|error| failed(error.to_string()))?;
            let digest = Digest::of(key.as_ref(), &path, &bytes);
            if let Some(key) = key {
                key.encrypt(&digest, &mut bytes).ok_or_else(|| failed("encryption failed".to_owned()))?;
            }
            let entry = ChunkEntry { start, end, bytes: chunk.encoded_bytes() as u32, digest };
            let ranges = chunk.0.iter().map(|(range, _)| range.clone()).collect();
            let stored = StoredChunk {
                entry,
                ranges,
                data_bytes: chunk.data_bytes(),
                stored_bytes: bytes.len() as u64,
            };
            Ok((stored, bytes))
        };
        let (stored, bytes) = self.bucket.compute(encode_chunk).await?;
        self.bucket.put(&name, bytes).await?;
        Ok(stored)
    }

    /// Returns a chunk and the size of its object.
    pub(crate) async fn chunk(
        &self,
        series: &SeriesName,
        id: ChunkId,
        entry: ChunkEntry,
    ) -> Result<(Chunk, u64), BackupError> {
        self.confirmed(|| self.read_chunk(series, id, entry.clone())).await
    }

    async fn read_chunk(
        &self,
        series: &SeriesName,
        id: ChunkId,
        entry: ChunkEntry,
    ) -> Result<(Chunk, u64), BackupError> {
        let name = series.chunk(id);
        let key = self.key.clone();
        let mut bytes = self.bucket.get(&name).await?;
        let stored_bytes = bytes.len() as u64;
        let decode_chunk = move || {
            if let Some(key) = &key
                && key.decrypt(&entry.digest, &mut bytes).is_none()
            {
                return Err(BackupError::Altered(name));
            }
            if Digest::of(key.as_ref(), &name, &bytes) != entry.digest {
                return Err(BackupError::Altered(name));
            }
            Chunk::decompress(&bytes, &entry).ok_or(BackupError::Altered(name))
        };
        Ok((self.bucket.compute(decode_chunk).await?, stored_bytes))
    }
}
