//! The commands that give a host access to a volume.

use serde::{Deserialize, Serialize};

use crate::ids::VolumeId;
use crate::state::KeySet;

/// An attachment to make, unless the host has one (CONTROL C60).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewAttachment {
    pub volume: VolumeId,
    /// The host's own NQN.
    pub host_nqn: String,
    /// The NQN of a [`crate::state::HostAttachment`] of that host, which includes the access mode.
    pub nqn: String,
    /// The host cannot write.
    pub read_only: bool,
    /// Empty if the host does not authenticate.
    pub keys: KeySet,
    /// The name of the host credential that must permit it, or `None` for an administrator.
    pub credential: Option<String>,
}

/// Gives a host access to a volume. Repeating it has no effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GrantHost {
    pub volume: VolumeId,
    /// The host's NQN.
    pub host: String,
    /// Rejects the grant if another host has access or is still being revoked.
    pub is_exclusive: bool,
    /// A host that has other access must be revoked first.
    pub is_read_only: bool,
    /// Unless these are empty or the host exists, it is registered with them for as long as a volume lists it.
    pub keys: KeySet,
    /// The host is an attachment of the CSI plugin, and cannot connect until it has been bound (CONTROL C71).
    pub is_unbound: bool,
}

impl GrantHost {
    /// Returns a grant that lets `host` write, beside any other hosts.
    pub fn new(volume: VolumeId, host: impl Into<String>) -> Self {
        Self {
            volume,
            host: host.into(),
            is_exclusive: false,
            is_read_only: false,
            keys: KeySet::new(),
            is_unbound: false,
        }
    }
}
