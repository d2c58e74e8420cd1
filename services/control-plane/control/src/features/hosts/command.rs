//! The commands that change hosts, their keys and their access to volumes.

use std::net::IpAddr;

use ashlar_nvme::HostId;
use ashlar_nvme::holder::Boot;
use serde::{Deserialize, Serialize};

use super::{HostBinding, HostChange, KeySet};
use crate::ids::VolumeId;
use crate::snapshots::Proposer;

/// A change to hosts, their keys and their access to volumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum HostCommand {
    /// Grants a host access to a volume.
    Grant(GrantHost),
    /// Attaches a volume to a host.
    Attach { attachment: NewAttachment },
    /// Sets from where a CSI attachment may connect (CONTROL C71).
    Bind {
        volume: VolumeId,
        /// The attachment's NQN.
        host: String,
        binding: HostBinding,
        /// Keys for an attachment that has none or has lost them. Ignored otherwise, and if empty.
        keys: KeySet,
        /// Also gives the attachment to a worker.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        claim: Option<WorkerClaim>,
    },
    /// Makes a boot the only one that may use an exclusive attachment, and fences the previous one (CONTROL C89).
    SetHolder(SetHolder),
    /// Limits the holder of an exclusive attachment to one address, or lifts the limit (CONTROL C89).
    PinHolder(PinHolder),
    /// Adds or renews a host's registration, and removes those that have expired.
    Register {
        /// The host's CSI node ID, qualified with its project.
        name: String,
    },
    /// Creates or deletes a host with keys, or changes its keys (CONTROL C24).
    Change {
        /// The host's NQN, qualified with its project.
        nqn: String,
        change: HostChange,
    },
    /// Starts revoking a host's access to a volume.
    Revoke {
        volume: VolumeId,
        /// The host's NQN.
        host: String,
    },
    /// Completes a revocation once the host can no longer have I/O in flight.
    CompleteRevocation {
        volume: VolumeId,
        /// The host's NQN.
        host: String,
    },
}

impl HostCommand {
    /// See [`Command::is_idempotent`](crate::Command::is_idempotent).
    pub(crate) fn is_idempotent(&self) -> bool {
        match self {
            Self::Grant { .. }
            | Self::Attach { .. }
            | Self::Bind { .. }
            | Self::SetHolder { .. }
            | Self::PinHolder { .. }
            | Self::Register { .. }
            | Self::Revoke { .. }
            | Self::CompleteRevocation { .. } => true,
            Self::Change { .. } => false,
        }
    }
}

/// A worker's claim to a CSI attachment. Workers are identified by the hashes of their keys (CONTROL C71).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WorkerClaim {
    pub worker: String,
    /// The one that it replaces, if any. Of two racing workers, only one succeeds.
    pub previous: Option<String>,
}

/// An attachment to make, unless the host has one (CONTROL C60).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewAttachment {
    pub volume: VolumeId,
    /// The host's own NQN.
    pub host_nqn: String,
    /// The NQN of a [`crate::hosts::HostAttachment`] of that host, which includes the access mode.
    pub nqn: String,
    /// The host cannot write.
    pub read_only: bool,
    /// Empty if the host does not authenticate.
    pub keys: KeySet,
    /// The name of the host credential that must permit it, or `None` for an administrator.
    pub credential: Option<String>,
}

/// A primary's choice of the holder of an exclusive attachment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetHolder {
    pub proposer: Proposer,
    /// The attachment's NQN.
    pub host: String,
    pub boot: Boot,
    /// The holder that the primary has found absent, if there was any. Of two racing boots, only one replaces it.
    pub previous: Option<HostId>,
}

/// A primary's choice between running copies of the holder of an exclusive attachment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PinHolder {
    pub proposer: Proposer,
    /// The attachment's NQN.
    pub host: String,
    /// The boot that has been copied.
    pub boot: HostId,
    /// `None` once the copy is gone.
    pub address: Option<IpAddr>,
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
