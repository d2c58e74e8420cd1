//! The commands that change the credentials of the management API.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::Credential;
use crate::FeatureLevel;
use crate::ids::VolumeId;

/// A change to the credentials of the management API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum CredentialCommand {
    /// Adds a credential for remote access to the management API.
    Add {
        /// The credential name.
        name: String,
        /// The certificate fingerprint, role and expiry.
        credential: Credential,
    },
    /// Changes the volumes that a host's credential may attach (CONTROL C60).
    Update { name: String, add: BTreeSet<VolumeId>, remove: BTreeSet<VolumeId> },
    /// Gives a credential a new expiry. It keeps its key, and what it has created.
    Renew {
        name: String,
        /// Fingerprint of its certificate. The name could have passed to another credential.
        certificate: String,
        expires_at_ms: u64,
        has_chosen_ttl: bool,
    },
    /// Revokes a login, or a credential together with its logins and its [`Revocation`](super::Revocation).
    Remove {
        /// The credential name.
        name: String,
        /// The caller, if it would end too. It takes the place of the revoked credential instead.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        successor: Option<String>,
    },
    /// Adds a login to a web console, whose code has yet to be used.
    AddLogin(NewLogin),
    /// Replaces the code of a login with a secret, and binds the login to a console.
    RedeemLogin {
        code_hash: String,
        secret_hash: String,
        /// Fingerprint of the certificate of the console's credential.
        certificate: String,
    },
}

impl CredentialCommand {
    /// See [`Command::feature_level`](crate::Command::feature_level).
    pub(crate) fn feature_level(&self) -> FeatureLevel {
        match self {
            Self::Add { credential, .. }
                if credential.creator.is_some() || credential.has_chosen_ttl.is_some() =>
            {
                FeatureLevel::V0_7
            }
            Self::Renew { .. } | Self::Remove { successor: Some(_), .. } => FeatureLevel::V0_7,
            _ => FeatureLevel::OLDEST,
        }
    }
}

/// The arguments of [`CredentialCommand::AddLogin`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewLogin {
    pub name: String,
    /// Fingerprint of the certificate of the user's credential. Its name could have passed to another.
    pub certificate: String,
    pub origin: String,
    pub ttl_s: u64,
    pub code_hash: String,
}
