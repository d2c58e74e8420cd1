//! The JSON objects of a target (`docs/reference/backup-format.md`). Readers ignore fields that they do not know.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::chunk::{BLOCK_BYTES, CHUNK_BYTES_MAX};
use crate::error::BackupError;
use crate::key::{DIGEST_BYTES, Digest, Key, check_key};
use crate::names::RunId;
use crate::settings::StoredSettings;

/// The format version. Increment it for any change that older releases would misread.
const VERSION: u32 = 1;

/// Maximum length of the texts of a manifest, other than labels. Some of them enter the cluster state.
const TEXT_BYTES_MAX: usize = 256;

/// Maximum size of all labels: several times what a volume can have.
const LABEL_BYTES_MAX: usize = 32 << 10;

/// Maximum number of labels. Each takes far more memory than a short key and value.
const LABELS_MAX: usize = 256;

/// Maximum number of chunks in a run: eight times what Ashlar writes. A restore holds the indexes of 256 runs.
const RUN_CHUNKS_MAX: usize = 1024;

/// The end of the year 9999, and of Protobuf's timestamps.
const TIME_MS_MAX: u64 = 253_402_300_799_000;

/// What a reader must check first. It is the marker of a target, and part of each manifest.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Header {
    version: u32,
    key_id: Option<String>,
}

impl Header {
    pub(crate) fn new(key: Option<&Key>) -> Self {
        Self { version: VERSION, key_id: key.map(|key| key.id().to_owned()) }
    }

    pub(crate) fn has_supported_version(&self) -> bool {
        self.version == VERSION
    }

    pub(crate) fn check(&self, key: Option<&Key>) -> Result<(), BackupError> {
        if !self.has_supported_version() {
            return Err(BackupError::Invalid(format!(
                "unsupported backup format version {} (expected {VERSION}); use a newer release of Ashlar",
                self.version
            )));
        }
        check_key(self.key_id.as_deref(), key)
    }
}

/// Refers to a run, and through it to all earlier ones of its chain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    #[serde(flatten)]
    pub run: RunId,
    /// The digest of its index.
    pub digest: Digest,
}

/// Lists the chunks of a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Index {
    /// The run before this one, unless this is the first of its chain.
    pub previous: Option<Link>,
    /// The chunks in order. Each starts where the one before it ends.
    pub chunks: Vec<ChunkEntry>,
}

impl Index {
    /// Returns the part of the volume that the run covers.
    pub(crate) fn range(&self) -> Range<u64> {
        let start = self.chunks.first().map_or(0, |first| first.start);
        let end = self.chunks.last().map_or(0, |last| last.end);
        start..end
    }

    /// Returns whether there are chunks, and they are within their limits. Without a key, an index can be forged.
    pub(crate) fn is_valid(&self) -> bool {
        let is_valid = |entry: &ChunkEntry| {
            entry.start < entry.end
                && (entry.start | entry.end).is_multiple_of(BLOCK_BYTES as u64)
                && entry.bytes as usize <= CHUNK_BYTES_MAX
                && entry.digest.0.len() <= DIGEST_BYTES
        };
        (1..=RUN_CHUNKS_MAX).contains(&self.chunks.len())
            && self.previous.as_ref().is_none_or(|previous| previous.digest.0.len() <= DIGEST_BYTES)
            && self.chunks.iter().all(is_valid)
            && self.chunks.is_sorted_by(|before, after| before.end == after.start)
    }
}

/// Refers to a chunk, and tells a restore when it needs it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkEntry {
    /// The byte offset from which the chunk has all ranges of its backup.
    pub start: u64,
    /// The offset up to which it has them.
    pub end: u64,
    /// Its size before compression.
    pub bytes: u32,
    pub digest: Digest,
}

/// Describes a backup. It is written last, so a backup exists only if all its data does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The last run to replay.
    pub head: Link,
    /// The cluster that made the backup.
    pub cluster: Uuid,
    /// The volume's ID in that cluster.
    pub volume: Uuid,
    /// The snapshot's ID, which the members of a group share.
    pub snapshot: Uuid,
    /// Number of volumes in the group.
    pub group_size: u32,
    /// Time of the snapshot, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// Size of the volume in bytes.
    pub size_bytes: u64,
    /// The part of that which rounding has added to the requested size. Backups of version 0.5 do not record it.
    #[serde(default)]
    pub padding_bytes: u64,
    /// Logical block size in bytes.
    pub block_size: u32,
    /// Whether the volume was encrypted at rest. The backup does not depend on its key.
    #[serde(default)]
    pub encrypted: bool,
    /// Number of replicas.
    pub replica_count: u32,
    /// The volume's labels.
    pub labels: BTreeMap<String, String>,
    /// The type of the file system that the CSI plugin has created, if any.
    pub filesystem: Option<String>,
    /// The name of the policy that made the backup.
    pub schedule: Option<String>,
    /// Seconds until the next backup is due, if a policy covers the series.
    pub interval_s: Option<u32>,
    /// Whether the backup starts a chain.
    pub full: bool,
    /// Size of the chunks that this backup has added.
    pub stored_bytes: u64,
    /// Size of all chunks that a restore reads.
    pub chain_bytes: u64,
    /// The volume's other settings when the backup began. Backups that version 0.4 added to a series have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<StoredSettings>,
}

impl Manifest {
    /// Returns whether the fields are within their limits. Without a key, a manifest can be forged.
    pub(crate) fn is_valid(&self) -> bool {
        let mut texts = self.filesystem.iter().chain(&self.schedule).chain([&self.head.digest.0]);
        let label_bytes: usize = self.labels.iter().map(|(key, value)| key.len() + value.len()).sum();
        self.created_ms <= TIME_MS_MAX
            && (self.padding_bytes == 0 || self.padding_bytes < self.size_bytes)
            && texts.all(|text| text.len() <= TEXT_BYTES_MAX)
            && self.labels.len() <= LABELS_MAX
            && label_bytes <= LABEL_BYTES_MAX
            && self.settings.as_ref().is_none_or(StoredSettings::is_valid)
    }
}

/// The first line of a manifest object.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StoredManifest {
    #[serde(flatten)]
    pub(crate) header: Header,
    #[serde(flatten)]
    pub(crate) manifest: Manifest,
}
