//! The use of master keys by volumes and backup targets.

use std::collections::BTreeMap;

use ashlar_cipher::KeyId;

use crate::state::{KeyUsage, Rejection, State, Volume};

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
