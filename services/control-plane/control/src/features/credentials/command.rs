//! The commands that change the credentials of the management API.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::Credential;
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
    /// Revokes a login, or a credential together with the logins that depend on it.
    Remove {
        /// The credential name.
        name: String,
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
