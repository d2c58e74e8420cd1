//! The public part of the cluster PKI: the trusted CAs and the members' keys (CONTROL C26).

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::ids::DiskId;

/// The sequence number of a CA. The first is 1, and 0 stands for none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct CaGeneration(pub u32);

impl CaGeneration {
    /// No CA.
    pub const NONE: Self = Self(0);

    /// The generation of a cluster's first CA.
    pub const FIRST: Self = Self(1);

    /// Returns the following generation.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl std::fmt::Display for CaGeneration {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

/// A trusted certificate authority.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CertificateAuthority {
    /// The CA certificate in PEM format.
    pub certificate: String,
    /// Every member that may ever have received the key, including removed ones.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub holders: BTreeSet<DiskId>,
    /// An operator has asked for this CA to be replaced.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_obsolete: bool,
    /// Creation time in milliseconds since the Unix epoch.
    pub created_ms: u64,
}

/// What a member has stored durably.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Holdings {
    /// The CA that signed its certificate.
    pub certificate: CaGeneration,
    /// The newest trusted CA whose key it has.
    pub ca_key: CaGeneration,
}

/// The registered key of a member. The row outlives the membership, and then revokes the key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberKey {
    /// Hash of the public key.
    pub fingerprint: String,
    /// What the member last reported.
    pub holdings: Holdings,
}
