//! Raft members and join tokens.

use serde::{Deserialize, Serialize};

use crate::ids::DiskId;

/// A single-use join token, keyed by the hash of its secret (CONTROL C13).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JoinToken {
    /// Expiry time, in milliseconds since the Unix epoch.
    pub expires_at_ms: u64,
    /// The disk that redeemed the token. No other disk can use it.
    pub disk: Option<DiskId>,
}

/// A member of the control plane.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ControlMember {
    /// The disk ID at join time. A node with wiped storage must rejoin as a new member (CONTROL C7).
    pub disk: DiskId,
    /// The peer address, as HOST:PORT.
    pub address: String,
}
