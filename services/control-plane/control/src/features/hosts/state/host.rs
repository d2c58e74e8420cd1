//! Registered hosts, their keys, and what volumes require of them (CONTROL C24).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::credentials::Secret;
use crate::projects::DEFAULT_PROJECT;

/// An entry of the host registry. The two kinds of names cannot collide, because only NQNs contain a colon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Registration {
    /// When a CSI node plugin last renewed its registration. The name is its CSI node ID, qualified with its project.
    CsiNode(u64),
    /// A host with keys. The name is its NQN, which is unique in the cluster because the target knows no projects.
    Keyed(Host),
}

/// The purpose of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyType {
    /// The DH-HMAC-CHAP secret that authenticates the host.
    Host,
    /// The DH-HMAC-CHAP secret that authenticates controllers to the host.
    Controller,
    /// The configured TLS pre-shared key.
    Tls,
}

/// Keys in the text formats of nvme-cli. The API validates them; they are opaque here.
pub type KeySet = BTreeMap<KeyType, Secret>;

/// The keys of a host. Without any, the host cannot connect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Keys {
    /// One set of keys is valid.
    Active(KeySet),
    /// Two sets are valid until the rotation is finished.
    Rotating {
        /// The new keys.
        current: KeySet,
        /// The keys that are being replaced.
        previous: KeySet,
    },
    /// An operator revoked the keys.
    Revoked,
    /// The control plane was restored from a backup, or recovered from a state that predates the keys.
    Lost,
}

impl Keys {
    /// Returns the valid key sets, newest first.
    pub fn valid(&self) -> impl Iterator<Item = &KeySet> {
        let sets = match self {
            Self::Active(current) => [Some(current), None],
            Self::Rotating { current, previous } => [Some(current), Some(previous)],
            Self::Revoked | Self::Lost => [None, None],
        };
        sets.into_iter().flatten()
    }

    /// Returns the keys that the host should use.
    pub fn current(&self) -> Option<&KeySet> {
        self.valid().next()
    }
}

/// The part of a [`Host`] that is not secret. Volumes keep a copy, which nodes persist.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyVersion {
    /// Cluster time of the last change to the keys. Increases with every change.
    pub changed_ms: u64,
    /// The host exists for one attachment, and is deleted when its last grant is.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_ephemeral: bool,
    /// The host has a TLS key, or had one when its keys were revoked or lost. New keys must then include one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub uses_tls: bool,
}

/// A host that must prove its identity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Host {
    /// Identifies `keys` without revealing them.
    pub version: KeyVersion,
    pub keys: Keys,
    /// The owner.
    pub project: String,
}

impl Host {
    /// Returns whether the volumes of `project` may list the host. The permanent hosts of the default project are
    /// shared, for machines such as hypervisors that serve several projects.
    pub fn serves(&self, project: &str) -> bool {
        self.project == project || (self.project == DEFAULT_PROJECT && !self.version.is_ephemeral)
    }
}

/// A change to a [`Host`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum HostChange {
    /// Registers a host with these keys.
    Create(KeySet),
    /// Replaces the keys of the given types. Keys that were valid stay valid until [`Self::FinishRotation`].
    Rotate(KeySet),
    /// Invalidates the previous keys, if there are any.
    FinishRotation,
    /// Invalidates all keys.
    Revoke,
    /// Removes a host that no volume lists, or the registration of a CSI node plugin.
    Delete,
}

/// A security mechanism that a volume can require of all its hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mechanism {
    /// DH-HMAC-CHAP.
    Authentication,
    /// TLS 1.3.
    Tls,
}

impl Mechanism {
    /// Returns whether a host with `keys` can use the mechanism. Secure concatenation derives a TLS key from
    /// DH-HMAC-CHAP, so a host secret is enough for both.
    pub fn is_possible_with(self, keys: &KeySet) -> bool {
        keys.contains_key(&KeyType::Host) || (self == Self::Tls && keys.contains_key(&KeyType::Tls))
    }
}
