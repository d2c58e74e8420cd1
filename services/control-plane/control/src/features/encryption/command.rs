//! The commands for encryption at rest (`docs/design/encryption.md`). Proposers generate and wrap all keys.

use ashlar_cipher::{KeyId, Wrapped};
use serde::{Deserialize, Serialize};

use crate::ids::VolumeId;

/// A change to master keys or to what they wrap. One with a secret that the current key has not wrapped is stale.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum EncryptionCommand {
    /// Makes a master key current. The proposer has checked that all nodes have it.
    Activate { key: KeyId },
    /// Records that a volume's key has reached the devices of its replicas.
    MarkStored { volume: VolumeId },
    /// Replaces wrapped secrets wherever they still occur.
    Rewrap {
        /// The old and the new form of at most [`crate::command::ITEMS_MAX`] secrets.
        secrets: Vec<(Wrapped, Wrapped)>,
    },
    /// Replaces the secrets of a backup target that predates the first master key, if they are still plain.
    WrapTarget {
        /// The name of the target.
        name: String,
        secrets: Wrapped,
    },
    /// The same for the secret of a receiver of notifications.
    WrapReceiver { name: String, secret: Wrapped },
}

impl EncryptionCommand {
    pub(crate) fn is_idempotent(&self) -> bool {
        !matches!(self, Self::Activate { .. })
    }
}
