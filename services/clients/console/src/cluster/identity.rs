//! In whose name the console calls the API.

use std::time::SystemTime;

use ashlar_proto::delegation::Delegation;

#[derive(Debug, Clone)]
pub(crate) enum Identity {
    /// The identity of the console's own socket or credential.
    Local,
    Delegated(Delegation),
}

/// Equal for all logins with the same credential.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum CredentialKey {
    Local,
    /// In DER format.
    Certificate(Vec<u8>),
}

impl Identity {
    pub(super) fn delegation(&self) -> Option<&Delegation> {
        match self {
            Self::Local => None,
            Self::Delegated(delegation) => Some(delegation),
        }
    }

    /// Certificates are public, so this proves nothing until the API has verified the delegation.
    pub(super) fn credential(&self) -> CredentialKey {
        match self {
            Self::Local => CredentialKey::Local,
            Self::Delegated(delegation) => CredentialKey::Certificate(delegation.terms().certificate.clone()),
        }
    }

    /// Returns `None` for the local identity, which does not expire.
    pub(super) fn expires_at(&self) -> Option<SystemTime> {
        self.delegation().map(|delegation| delegation.terms().expires_at)
    }
}
