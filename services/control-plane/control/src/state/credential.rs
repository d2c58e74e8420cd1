//! Secrets and management API credentials.

use std::fmt;

use serde::{Deserialize, Serialize};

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
}

impl fmt::Display for CredentialRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Admin => "admin",
            Self::Viewer => "viewer",
            Self::CsiController => "csi-controller",
            Self::CsiNode => "csi-node",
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
}
