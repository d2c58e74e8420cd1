//! The settings of a volume in a target: in each manifest, and in a record that follows later changes (BACKUP B20).
//!
//! They are opaque here. An encrypted target encrypts them, because the NQN of a host can be enough to gain access.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde::{Deserialize, Serialize};

use crate::bucket::Bucket;
use crate::error::BackupError;
use crate::key::Digest;
use crate::names::SeriesName;
use crate::repository::{Repository, decode, encode};

/// Maximum size of stored settings. The most grants and policies that a volume can have take less.
const SETTINGS_BYTES_MAX: usize = 2 << 20;

/// One version of the settings of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredSettings {
    /// Increases with each change.
    pub revision: u64,
    /// Covers the series and the revision too.
    digest: Digest,
    /// JSON, or in an encrypted target the Base64 of its ciphertext.
    contents: String,
}

impl StoredSettings {
    pub(crate) fn is_valid(&self) -> bool {
        self.contents.len() + self.digest.0.len() <= SETTINGS_BYTES_MAX
    }
}

impl<B: Bucket> Repository<B> {
    /// Prepares settings for a manifest or a record. Equal arguments give equal results (BACKUP B2).
    pub fn seal_settings(
        &self,
        series: &SeriesName,
        revision: u64,
        json: String,
    ) -> Result<StoredSettings, BackupError> {
        let name = series.settings_record(revision);
        let digest = Digest::of(self.key.as_ref(), &name, json.as_bytes());
        let Some(key) = &self.key else { return Ok(StoredSettings { revision, digest, contents: json }) };
        let mut bytes = json.into_bytes();
        key.encrypt(&digest, &mut bytes)
            .ok_or_else(|| BackupError::Invalid(format!("failed to encrypt {name}")))?;
        Ok(StoredSettings { revision, digest, contents: BASE64_STANDARD.encode(bytes) })
    }

    /// Returns the verified JSON of settings. Without a key, it can be forged.
    pub fn open_settings(
        &self,
        series: &SeriesName,
        stored: &StoredSettings,
    ) -> Result<Vec<u8>, BackupError> {
        let name = series.settings_record(stored.revision);
        let altered = || BackupError::Altered(name.clone());
        if !stored.is_valid() {
            return Err(altered());
        }
        let json = match &self.key {
            Some(key) => {
                let mut bytes = BASE64_STANDARD.decode(&stored.contents).map_err(|_| altered())?;
                key.decrypt(&stored.digest, &mut bytes).ok_or_else(altered)?;
                bytes
            }
            None => stored.contents.clone().into_bytes(),
        };
        if Digest::of(self.key.as_ref(), &name, &json) == stored.digest { Ok(json) } else { Err(altered()) }
    }

    /// Returns the settings record of a series that has this revision.
    pub async fn settings(&self, series: &SeriesName, revision: u64) -> Result<StoredSettings, BackupError> {
        let name = series.settings_record(revision);
        let bytes = self.bucket.get(&name).await?;
        self.charge(bytes.len())?;
        let stored: StoredSettings = decode(&name, &bytes)?;
        if stored.revision == revision { Ok(stored) } else { Err(BackupError::Altered(name)) }
    }

    /// Returns the settings record with the highest revision, if there is any.
    pub async fn newest_settings(&self, series: &SeriesName) -> Result<Option<StoredSettings>, BackupError> {
        match self.settings_revisions(series).await?.pop_last() {
            Some(revision) => self.settings(series, revision).await.map(Some),
            None => Ok(None),
        }
    }

    pub(crate) async fn settings_revisions(&self, series: &SeriesName) -> Result<BTreeSet<u64>, BackupError> {
        let entries = self.bucket.list(&series.settings_records()).await?;
        Ok(entries.iter().filter_map(|entry| entry.parse().ok()).collect())
    }

    /// Stores a settings record unless it exists.
    pub async fn put_settings(
        &self,
        series: &SeriesName,
        stored: &StoredSettings,
    ) -> Result<(), BackupError> {
        if self.settings_revisions(series).await?.contains(&stored.revision) {
            return Ok(());
        }
        self.bucket.put(&series.settings_record(stored.revision), encode(stored)?).await
    }

    /// Deletes the settings records with a revision below `end`.
    pub async fn delete_settings(&self, series: &SeriesName, end: u64) -> Result<(), BackupError> {
        for revision in self.settings_revisions(series).await?.range(..end) {
            self.bucket.delete(&series.settings_record(*revision)).await?;
        }
        Ok(())
    }
}
