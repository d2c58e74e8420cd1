//! Raft members and join tokens.

use serde::{Deserialize, Serialize};

use crate::ids::DiskId;

/// A single-use join token, keyed by the hash of its secret (CONTROL C13).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JoinToken {
    /// Expiry time, in milliseconds since the Unix epoch.
    pub expires_at_ms: u64,
    /// The disk that redeemed the token. No other disk can use it.
    pub disk: Option<DiskId>,
    /// The name of the credential with which it ends, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub creator: Option<String>,
}

/// A member of the control plane.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ControlMember {
    /// The disk ID at join time. A node with wiped storage must rejoin as a new member (CONTROL C7).
    pub disk: DiskId,
    /// The preferred peer address, as HOST:PORT. Callers name the member by it, whichever address is in use.
    pub address: String,
    /// The addresses to use while that one fails, in order of preference (CONTROL C52).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fallback_addresses: Vec<String>,
}

impl ControlMember {
    /// Creates a member with a single address.
    pub fn new(disk: DiskId, address: String) -> Self {
        Self { disk, address, fallback_addresses: Vec::new() }
    }

    /// Returns all peer addresses in order of preference.
    pub fn addresses(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.address).chain(&self.fallback_addresses)
    }
}
