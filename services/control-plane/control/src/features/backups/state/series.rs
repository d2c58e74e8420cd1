//! Backup targets, and the backups that this control plane has made (`docs/design/backup.md`).
//!
//! None of this is part of a volume's record. Backups outlive their volume, and nodes need not persist them.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use ashlar_cipher::Wrapped;
use serde::{Deserialize, Serialize};

use super::series_index::SeriesIndex;
use crate::backups::{JobFailure, RecordedDescription, RunLink, VERIFY_INTERVAL_DEFAULT_S, Verification};
use crate::credentials::Secret;
use crate::ids::{SeriesId, VolumeId};
use crate::projects::QualifiedName;
use crate::revision::GarbageRevision;
use crate::snapshots::SnapshotRef;
use crate::state::Table;
use crate::volumes::BlockSize;

/// Starts the names of the snapshots that backups and standbys take. Clients cannot choose such a name.
pub const BACKUP_PREFIX: &str = "backup:";

/// The tables for backups of volumes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Backups {
    /// The targets by name.
    pub targets: Table<String, BackupTarget>,
    /// One series for each volume and target.
    pub series: Table<SeriesKey, Series>,
    /// The complete backups, by series and number.
    pub complete: Table<(SeriesId, u64), VolumeBackup>,
    index: SeriesIndex,
}

/// A directory or S3 bucket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupTarget {
    /// An absolute path, or `s3://BUCKET[/PREFIX]`.
    pub url: String,
    /// The URL of an S3 server other than Amazon's.
    pub endpoint: Option<String>,
    /// The S3 region.
    pub region: Option<String>,
    /// `None` follows what the S3 server asks for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub addressing: Option<BucketAddressing>,
    /// Bytes per second for all nodes together.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bandwidth_limit: Option<NonZeroU64>,
    /// PEM certificates that are trusted in addition to the system's.
    pub ca_certificates: Option<String>,
    /// Whether the cluster may only restore from it.
    pub is_read_only: bool,
    /// The projects that may use it. Empty for all.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub projects: BTreeSet<String>,
    /// The projects that may read the foreign backups that are stored under their names (BACKUP B21).
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub foreign_readers: BTreeSet<String>,
    /// The seconds between two verifications of each object, or 0 for none. `None` selects the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify_interval_s: Option<u32>,
    /// The fingerprint of the encryption key, if there is one.
    pub key_id: Option<String>,
    /// `None` if they are wrapped, and after a restore of the control plane, whose backups omit secrets.
    pub secrets: Option<TargetSecrets>,
    /// The JSON of the secrets, once the cluster has a master key (ENCRYPTION E14).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wrapped_secrets: Option<Wrapped>,
}

impl BackupTarget {
    /// Returns whether the target is a directory rather than an S3 bucket.
    pub fn is_directory(&self) -> bool {
        self.url.starts_with('/')
    }

    /// Returns whether a project may store backups in the target, and read its own from it (BACKUP B21).
    pub fn is_open_to(&self, project: &str) -> bool {
        self.projects.is_empty() || self.projects.contains(project)
    }
}

/// Where a request names its S3 bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BucketAddressing {
    Path,
    VirtualHosted,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TargetSecrets {
    /// The S3 access key ID and secret access key.
    pub credentials: Option<(Secret, Secret)>,
    /// Set if the credentials are temporary.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session_token: Option<Secret>,
    /// The encryption key.
    pub key: Option<Secret>,
}

impl TargetSecrets {
    /// Returns whether there is nothing to protect.
    pub fn is_empty(&self) -> bool {
        self.credentials.is_none() && self.key.is_none()
    }
}

/// Selects a series.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SeriesKey {
    /// The volume, which may no longer exist.
    pub volume: VolumeId,
    /// The name of the target.
    pub target: String,
}

/// The backups of one volume in one target.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Series {
    /// Replaced when the control plane is recovered, because that may have forgotten backups (BACKUP B5).
    pub id: SeriesId,
    /// The name of the volume when the series began, under which it is stored.
    pub volume_name: String,
    /// The latest name of the volume, if it has been renamed since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renamed_to: Option<String>,
    /// The number of the next backup.
    pub next_number: u64,
    /// The number of the next attempt. Only the one before it can commit runs (BACKUP B2).
    pub next_attempt: u64,
    /// The backups that are not complete, oldest first. Only the first is being uploaded.
    pub pending: Vec<PendingBackup>,
    /// The backup to which the next one is relative.
    pub parent: Option<Parent>,
    /// The number of the newest backup that has failed permanently, and that backup, until a later one completes.
    pub failed: Option<(u64, VolumeBackup, JobFailure)>,
    /// The numbers of the complete backups that need a missing or altered object.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub damaged: BTreeSet<u64>,
    /// What was found last, while any backup is damaged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damage_cause: Option<String>,
    /// `None` until a node has noticed the first complete backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verification: Option<Verification>,
    /// Incremented whenever objects become garbage, or the volume is renamed or gets a new description.
    pub garbage_revision: GarbageRevision,
    /// The revision of the last collection.
    pub collected_revision: GarbageRevision,
    /// The attempt that was abandoned last, until a collection has followed its last possible upload.
    pub abandoned_attempt: Option<u64>,
    /// The errors of the jobs that are being retried.
    pub failures: BTreeMap<SeriesJob, JobFailure>,
    /// 0 unless the series was adopted. An owner record with a higher term stops its jobs (BACKUP B5).
    #[serde(default, skip_serializing_if = "crate::state::is_default")]
    pub term: u64,
    /// The adopted backup that the volume is being recovered from, if the next one may extend it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_number: Option<u64>,
    /// What the target has, or is about to get, about the volume (BACKUP B20).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub description: Option<RecordedDescription>,
}

/// The kinds of work on a series.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SeriesJob {
    /// Uploading the first pending backup.
    Upload,
    /// Deleting garbage.
    Collect,
}

/// A full backup and the changes after it, up to some run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Chain {
    /// That run.
    pub head: RunLink,
    /// The size of all chunks.
    pub stored_bytes: u64,
    /// What a restore costs: the size of the data before compression, plus an allowance for each backup.
    pub cost_bytes: u64,
    /// The volume's data at the last measurement.
    pub live_bytes: u64,
}

/// How far a backup has been uploaded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Upload {
    /// The snapshot to which the backup is relative, unless it is full.
    pub base: Option<SnapshotRef>,
    /// The offset in the volume up to which it is stored.
    pub offset: u64,
    /// The size of its own chunks.
    pub stored_bytes: u64,
    /// The chain, up to its last committed run.
    pub chain: Chain,
}

/// A backup of one volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VolumeBackup {
    /// The name, unique in the series.
    pub name: String,
    /// The snapshot, which may no longer exist.
    pub snapshot: SnapshotRef,
    /// Time of the snapshot, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// Size of the snapshot in bytes.
    pub bytes: u64,
    /// See [`Volume::padding_bytes`](crate::volumes::Volume::padding_bytes).
    #[serde(default, skip_serializing_if = "crate::state::is_default")]
    pub padding_bytes: u64,
    /// Number of volumes in the request.
    pub group_size: u32,
    /// The policy that made the backup and will delete it.
    pub policy: Option<String>,
    /// `None` until the first run is committed.
    pub upload: Option<Upload>,
    /// When all that it needs was last found intact, in milliseconds since the Unix epoch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verified_ms: Option<u64>,
}

/// A backup that is not complete, with everything else that its manifest will have (BACKUP B2).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PendingBackup {
    /// Its position in the series.
    pub number: u64,
    pub backup: VolumeBackup,
    /// Whether any attempt has begun.
    pub is_claimed: bool,
    /// The volume's logical block size.
    pub block_size: BlockSize,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_encrypted: bool,
    /// Its number of replicas.
    pub replica_count: u32,
    pub labels: BTreeMap<String, String>,
    /// The type of its file system, if one is recorded.
    pub filesystem: Option<String>,
    /// The seconds between the backups of the series, if it has a policy.
    pub interval_s: Option<u32>,
    /// The volume's settings when the backup began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub description: Option<RecordedDescription>,
}

/// The newest complete backup, which stays in the target even if it is deleted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Parent {
    /// Its snapshot. If that is gone, the next backup is full.
    pub snapshot: SnapshotRef,
    pub chain: Chain,
}

impl VolumeBackup {
    /// Returns whether a snapshot is the backup's own, or the base of its upload.
    pub(crate) fn reads(&self, snapshot: SnapshotRef) -> bool {
        self.snapshot == snapshot || self.upload.as_ref().is_some_and(|upload| upload.base == Some(snapshot))
    }

    /// Returns the last run that the backup needs so far.
    pub fn head(&self) -> Option<&RunLink> {
        self.upload.as_ref().map(|upload| &upload.chain.head)
    }
}

impl Series {
    pub(crate) fn new(id: SeriesId, volume_name: String) -> Self {
        Self {
            id,
            volume_name,
            renamed_to: None,
            next_number: 1,
            next_attempt: 1,
            pending: Vec::new(),
            parent: None,
            failed: None,
            damaged: BTreeSet::new(),
            damage_cause: None,
            verification: None,
            garbage_revision: GarbageRevision::ZERO,
            collected_revision: GarbageRevision::ZERO,
            abandoned_attempt: None,
            failures: BTreeMap::new(),
            term: 0,
            restored_number: None,
            description: None,
        }
    }

    /// Returns the volume name by which clients select the series.
    pub fn display_name(&self) -> &str {
        self.renamed_to.as_ref().unwrap_or(&self.volume_name)
    }

    /// Returns the project that has, or last had, the volume (BACKUP B21).
    pub fn project(&self) -> &str {
        QualifiedName::parse(self.display_name()).project
    }
}

impl Backups {
    pub(crate) fn update_index(&mut self) {
        self.index.update(&self.series);
    }

    /// Looks up a series of this control plane in any target.
    pub fn find(&self, id: SeriesId) -> Option<(&SeriesKey, &Series)> {
        self.index.find(&self.series, id)
    }

    /// Looks up a series that this control plane writes to `target`. Other targets may hold copies of it.
    pub fn find_in(&self, target: &str, id: SeriesId) -> Option<(&SeriesKey, &Series)> {
        self.find(id).filter(|(key, _)| key.target == target)
    }

    /// Removes a series together with its complete backups.
    pub(crate) fn remove(&mut self, key: &SeriesKey) -> Option<Series> {
        let series = self.series.remove(key)?;
        for number in Vec::from_iter(self.of(series.id).map(|(number, _)| number)) {
            self.complete.remove(&(series.id, number));
        }
        Some(series)
    }

    /// Returns the complete backups of a series with their numbers, oldest first.
    pub fn of(&self, series: SeriesId) -> impl DoubleEndedIterator<Item = (u64, &VolumeBackup)> {
        self.complete.range((series, 0)..=(series, u64::MAX)).map(|((_, number), backup)| (*number, backup))
    }

    /// Like [`Self::of`], without those that are known to be damaged.
    pub fn intact_of<'a>(
        &'a self,
        series: &'a Series,
    ) -> impl DoubleEndedIterator<Item = (u64, &'a VolumeBackup)> {
        self.of(series.id).filter(|(number, _)| !series.damaged.contains(number))
    }

    /// Returns the time between two verifications of a series, unless they are off or it has nothing to verify.
    pub fn verify_interval_ms(&self, key: &SeriesKey, series: &Series) -> Option<u64> {
        let interval_s =
            self.targets.get(&key.target)?.verify_interval_s.unwrap_or(VERIFY_INTERVAL_DEFAULT_S);
        let has_runs = self.intact_of(series).any(|(_, backup)| backup.head().is_some());
        (interval_s > 0 && has_runs).then(|| u64::from(interval_s) * 1000)
    }

    /// Returns the complete backups of a series, and then the pending ones.
    pub fn all_of<'a>(&'a self, series: &'a Series) -> impl Iterator<Item = (u64, &'a VolumeBackup)> {
        self.of(series.id).chain(series.pending.iter().map(|pending| (pending.number, &pending.backup)))
    }

    /// Returns the series of a volume.
    pub fn series_of(&self, volume: VolumeId) -> impl Iterator<Item = (&SeriesKey, &Series)> {
        let first = SeriesKey { volume, target: String::new() };
        self.series.range(first..).take_while(move |(key, _)| key.volume == volume)
    }

    /// Gives the series of a volume its new name, and makes their next collection publish it.
    pub(crate) fn rename(&mut self, volume: VolumeId, name: &str) {
        let outdated = self.series_of(volume).filter(|(_, series)| series.display_name() != name);
        for key in Vec::from_iter(outdated.map(|(key, _)| key.clone())) {
            if let Some(series) = self.series.get_mut(&key) {
                series.renamed_to = Some(name.to_owned());
                series.garbage_revision.advance();
            }
        }
    }

    /// Removes the secrets, for a backup of the control plane.
    pub(crate) fn omit_secrets(&mut self) {
        let targets =
            Vec::from_iter(self.targets.iter().map(|(name, target)| (name.clone(), target.clone())));
        for (name, mut target) in targets {
            target.secrets.take_if(|secrets| !secrets.is_empty());
            target.wrapped_secrets = None;
            self.targets.insert(name, target);
        }
    }

    /// Forgets all series and their backups, which another cluster may be continuing (BACKUP B5).
    pub(crate) fn disown(&mut self) {
        self.complete.retain(|_, _| false);
        self.series.retain(|_, _| false);
    }
}
