//! Registered hosts, their keys, and what volumes require of them (CONTROL C24, C25).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Secret, State, Volume};
use crate::ids::VolumeId;

/// An entry of the host registry. The two kinds of names cannot collide, because only NQNs contain a colon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Registration {
    /// When a CSI node plugin last renewed its registration. The name is its CSI node ID.
    CsiNode(u64),
    /// A host with keys. The name is its NQN.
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
    /// The keys.
    pub keys: Keys,
}

/// A change to a [`Host`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum HostChange {
    /// Registers a host with these keys.
    Create(KeySet),
    /// Grants access to a volume, and registers an ephemeral host unless the host exists. Idempotent.
    Attach {
        /// The volume.
        volume: VolumeId,
        /// Reject the grant if another host has access or is still being revoked.
        exclusive: bool,
        /// The host cannot write.
        read_only: bool,
        /// The keys of a new host.
        keys: KeySet,
    },
    /// Replaces the keys of the given types. Keys that were valid stay valid until [`Self::FinishRotation`].
    Rotate(KeySet),
    /// Invalidates the previous keys, if there are any.
    FinishRotation,
    /// Invalidates all keys.
    Revoke,
    /// Removes a host that no volume lists.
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
        keys.contains_key(&KeyType::Host) || self == Self::Tls && keys.contains_key(&KeyType::Tls)
    }
}

/// Who may connect to a volume, and with which keys.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Admission {
    /// The volume's allow list, without the hosts whose keys are revoked or lost.
    pub hosts: BTreeSet<String>,
    /// The entries of `hosts` that have keys.
    pub keys: BTreeMap<String, Host>,
    /// The mechanisms that every host must use.
    pub required: BTreeSet<Mechanism>,
}

impl State {
    /// Looks up a host with keys by NQN.
    pub fn host(&self, nqn: &str) -> Option<&Host> {
        match self.registered_hosts.get(nqn)? {
            Registration::Keyed(host) => Some(host),
            Registration::CsiNode(_) => None,
        }
    }

    /// Returns all hosts with keys, ordered by NQN.
    pub fn hosts(&self) -> impl Iterator<Item = (&String, &Host)> {
        self.registered_hosts.iter().filter_map(|(nqn, registration)| match registration {
            Registration::Keyed(host) => Some((nqn, host)),
            Registration::CsiNode(_) => None,
        })
    }

    /// Returns a volume that lists the host, including volumes awaiting adoption.
    pub(crate) fn volume_listing(&self, nqn: &str) -> Option<&Volume> {
        self.known_volumes().find(|volume| volume.hosts.contains(nqn))
    }

    /// Returns who may connect to `volume`, which may be from another revision. A host whose keys this state lacks is
    /// excluded, unless `applied` has the right version of them: a restore does not interrupt running exports.
    pub fn admission(&self, volume: &Volume, applied: Option<&Admission>) -> Admission {
        let (mut hosts, mut keys) = (volume.hosts.clone(), BTreeMap::new());
        for (nqn, version) in &volume.keyed_hosts {
            let stored = self.host(nqn).filter(|host| host.keys != Keys::Lost);
            let stored = stored.filter(|host| host.version.changed_ms >= version.changed_ms);
            let retained = || applied?.keys.get(nqn).filter(|host| host.version == *version);
            match stored.or_else(retained).filter(|host| host.keys.current().is_some()) {
                Some(host) => drop(keys.insert(nqn.clone(), host.clone())),
                None => drop(hosts.remove(nqn)),
            }
        }
        Admission { hosts, keys, required: volume.required_security.clone() }
    }

    /// Removes all host keys, for a backup. Adoption recreates the ephemeral hosts that are still attached.
    pub(crate) fn omit_host_keys(&mut self) {
        let hosts = Vec::from_iter(self.hosts().map(|(nqn, host)| (nqn.clone(), host.clone())));
        for (nqn, Host { version, keys }) in hosts {
            if version.is_ephemeral {
                self.registered_hosts.remove(&nqn);
            } else if keys != Keys::Revoked {
                self.registered_hosts.insert(nqn, Registration::Keyed(Host { version, keys: Keys::Lost }));
            }
        }
    }
}
