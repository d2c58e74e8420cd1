//! Master keys and what they wrap (`docs/design/encryption.md`). The state never has a plain key.

use std::collections::BTreeMap;

use ashlar_cipher::{KeyId, Wrapped};
use serde::{Deserialize, Serialize};

use super::{Rejection, State, Volume};

/// The cluster's settings, from the activation of its first master key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EncryptionSettings {
    /// The master key that wraps all new secrets, and to which the others are rewrapped.
    pub current: KeyId,
    /// Incremented whenever another key becomes current.
    pub generation: u64,
    /// The revision of the last change to wrapped keys. Nodes report it once their devices have that change.
    pub rewrap_revision: u64,
    /// Whether new volumes are encrypted unless their request says otherwise.
    pub is_default: bool,
}

/// The key of an encrypted volume. Each clone and hidden volume has a copy (ENCRYPTION E6).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VolumeEncryption {
    pub data_key: Wrapped,
    /// The [`EncryptionSettings::generation`] in which it was wrapped.
    pub generation: u64,
    /// Whether it has reached the devices of the replicas. No data is written before (ENCRYPTION E8).
    pub is_stored: bool,
}

/// What a master key wraps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct KeyUsage {
    /// Number of volumes, including hidden ones and those awaiting adoption.
    pub volumes: u32,
    /// Number of backup targets.
    pub targets: u32,
}

impl State {
    /// Checks that a backup of `volume` would be no less protected in `target` than on the devices (ENCRYPTION E14).
    ///
    /// # Errors
    /// Fails if only the volume is encrypted.
    pub fn check_backup_encryption(&self, volume: &Volume, target: &str) -> Result<(), Rejection> {
        let is_plain = self.backups.targets.get(target).is_some_and(|target| target.key_id.is_none());
        if is_plain && volume.encryption.is_some() {
            return Err(Rejection::Invalid(format!(
                "volume {} is encrypted, but backup target {target} is not; add a target with --key-file",
                volume.name
            )));
        }
        Ok(())
    }

    /// Returns the current master key, and every other one that wraps a secret.
    pub fn master_keys_in_use(&self) -> BTreeMap<KeyId, KeyUsage> {
        let Some(settings) = self.encryption else { return BTreeMap::new() };
        let mut usage = BTreeMap::from([(settings.current, KeyUsage::default())]);
        for encryption in self.known_volumes().filter_map(|(_, volume)| volume.encryption.as_ref()) {
            usage.entry(encryption.data_key.master_key).or_default().volumes += 1;
        }
        for wrapped in self.backups.targets.values().filter_map(|target| target.wrapped_secrets.as_ref()) {
            usage.entry(wrapped.master_key).or_default().targets += 1;
        }
        usage
    }
}
