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
    /// Revokes a credential.
    Remove {
        /// The credential name.
        name: String,
    },
}
