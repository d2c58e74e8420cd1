//! The use of master keys by volumes, backup targets and receivers.

use std::collections::BTreeMap;

use ashlar_cipher::KeyId;

use super::KeyUsage;
use crate::notifications::Receiver;
use crate::state::State;

/// Returns the current master key, and every other one that wraps a secret.
pub fn master_keys_in_use(state: &State) -> BTreeMap<KeyId, KeyUsage> {
    let Some(settings) = state.encryption else { return BTreeMap::new() };
    let mut usage = BTreeMap::from([(settings.current, KeyUsage::default())]);
    for encryption in state.known_volumes().filter_map(|(_, volume)| volume.encryption.as_ref()) {
        usage.entry(encryption.data_key.master_key).or_default().volumes += 1;
    }
    let targets = state.backups.targets.values().filter_map(|target| target.wrapped_secrets.as_ref());
    for wrapped in targets.chain(state.receivers.values().filter_map(Receiver::wrapped_secret)) {
        usage.entry(wrapped.master_key).or_default().targets += 1;
    }
    usage
}
