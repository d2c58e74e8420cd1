//! Master keys and what they wrap (`docs/design/encryption.md`). The state never has a plain key.

use ashlar_cipher::{KeyId, Wrapped};
use serde::{Deserialize, Serialize};

use crate::revision::{MasterKeyGeneration, StateRevision};

/// The cluster's settings, from the activation of its first master key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EncryptionSettings {
    /// The master key that wraps all new secrets, and to which the others are rewrapped.
    pub current: KeyId,
    /// Incremented whenever another key becomes current.
    pub generation: MasterKeyGeneration,
    /// The revision of the last change to wrapped keys. Nodes report it once their devices have that change.
    pub rewrap_revision: StateRevision,
    /// Whether new volumes are encrypted unless their request says otherwise.
    pub is_default: bool,
}

/// The key of an encrypted volume. Each clone and hidden volume has a copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VolumeEncryption {
    pub data_key: Wrapped,
    /// The [`EncryptionSettings::generation`] in which it was wrapped.
    pub generation: MasterKeyGeneration,
    /// Whether it has reached the devices of the replicas. No data is written before (ENCRYPTION E8).
    pub is_stored: bool,
}

/// What a master key wraps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct KeyUsage {
    /// Number of volumes, including hidden ones and those awaiting adoption.
    pub volumes: u32,
    /// Number of backup targets and receivers of notifications.
    pub targets: u32,
}
