//! The commands that attach a volume to a host.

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

/// A grant to an attachment of the CSI plugin, which its node plugin has yet to bind (CONTROL C71).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UnboundGrant {
    pub volume: VolumeId,
    /// The attachment's NQN.
    pub host: String,
    /// Reject the grant if another host has access or is still being revoked.
    pub exclusive: bool,
    /// The host cannot write.
    pub read_only: bool,
    /// Empty if the node plugin decides whether the host authenticates.
    pub keys: KeySet,
}
