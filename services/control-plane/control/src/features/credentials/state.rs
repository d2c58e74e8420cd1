//! Secrets and management API credentials.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::VolumeId;
use crate::projects::KUBERNETES_PROJECT;
use crate::{State, recovery};

/// The lifetime of a credential for which none is chosen: a year.
pub const DEFAULT_TTL_S: u64 = 365 * 24 * 3600;

/// A string that is redacted in debug output.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// The permissions granted to a credential.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CredentialRole {
    /// Full access.
    Admin,
    /// Read-only access.
    Viewer,
    /// For the CSI controller: manages volumes and host access.
    CsiController,
    /// For the CSI node plugin: stages the volumes attached to a host.
    CsiNode,
    /// For `ashlar volume attach`: attaches the volumes in its [`HostScope`].
    Host,
    /// For `ashlar console`: calls the API only for the users who log in.
    Console,
}

impl CredentialRole {
    /// Returns the project to which a credential with this role is limited unless it names another (CONTROL C65).
    pub fn default_project(self) -> Option<&'static str> {
        match self {
            Self::CsiController | Self::CsiNode => Some(KUBERNETES_PROJECT),
            Self::Admin | Self::Viewer | Self::Host | Self::Console => None,
        }
    }
}

impl fmt::Display for CredentialRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Admin => "admin",
            Self::Viewer => "viewer",
            Self::CsiController => "csi-controller",
            Self::CsiNode => "csi-node",
            Self::Host => "host",
            Self::Console => "console",
        })
    }
}

/// A credential for the management API. The table key is its name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Credential {
    /// Fingerprint of the client certificate.
    pub certificate: String,
    /// The granted role.
    pub role: CredentialRole,
    /// Expiry time, in milliseconds since the Unix epoch.
    pub expires_at_ms: u64,
    /// The lifetime with which it was created or last renewed, in seconds.
    pub ttl_s: u64,
    /// Set if, and only if, the role is [`CredentialRole::Host`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<HostScope>,
    /// The project to which the credential is limited, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// `None` if it was created on a node or below feature level 16. A creator that is gone is replaced by its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub creator: Option<Creator>,
    /// Whether it was created with a lifetime of the caller's choice. Unknown below feature level 16.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub has_chosen_ttl: Option<bool>,
}

/// The credential that has created another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Creator {
    pub name: String,
    /// Whether it has asked for the other one to outlive it.
    pub is_outlived: bool,
}

impl Credential {
    /// Returns whether it is deleted together with its creator. Those of programs are not, so that the departure of an
    /// administrator stops no service.
    pub fn ends_with_creator(&self) -> bool {
        let is_for_people = matches!(self.role, CredentialRole::Admin | CredentialRole::Viewer);
        is_for_people && self.creator.as_ref().is_some_and(|creator| !creator.is_outlived)
    }

    /// Returns the lifetime in seconds that a renewal gives it, unless that names another.
    pub fn renewal_ttl_s(&self) -> u64 {
        if self.has_default_ttl() { DEFAULT_TTL_S } else { self.ttl_s }
    }

    /// Returns whether it is a host's, and the host should renew it now.
    pub fn is_due_for_renewal(&self, now_ms: u64) -> bool {
        let left_s = self.expires_at_ms.saturating_sub(now_ms) / 1000;
        self.role == CredentialRole::Host && self.has_default_ttl() && left_s < DEFAULT_TTL_S / 2
    }

    /// Returns whether no lifetime was chosen for it. Below feature level 16, a year counts as none.
    pub fn has_default_ttl(&self) -> bool {
        self.has_chosen_ttl.map_or(self.ttl_s == DEFAULT_TTL_S, |is_chosen| !is_chosen)
    }
}

/// What a host's credential is bound to (CONTROL C60).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HostScope {
    /// The host's own NQN.
    pub nqn: String,
    /// The volumes that it may attach. A name would pass to whichever volume gets it next.
    pub volumes: BTreeSet<VolumeId>,
    /// The cluster time at which the host has its full allowance of new attachments again.
    pub allowance_full_ms: u64,
}

/// Returns the name and role of the unexpired credential with the given certificate fingerprint.
pub fn authenticate(state: &State, certificate: &str, now_ms: u64) -> Option<(String, CredentialRole)> {
    let mut valid = state.credentials.iter().filter(|(_, item)| item.expires_at_ms > now_ms);
    let found =
        valid.find(|(_, item)| item.certificate == certificate && !recovery::is_suspended(state, item));
    found.map(|(name, item)| (name.clone(), item.role))
}
