//! The keys that a subsystem accepts, and what it requires of hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ashlar_nvme::holder::{BootRole, Holder};
use ashlar_nvme::{HostId, Nqn};

use crate::keys::{DhchapKey, TlsKey};

/// The DH-HMAC-CHAP secrets of one host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DhchapKeys {
    /// Authenticates the host (`nvme connect --dhchap-secret`).
    pub host: DhchapKey,
    /// Authenticates the controller, if the host asks for that (`--dhchap-ctrl-secret`).
    pub controller: Option<DhchapKey>,
}

/// The keys of one host. Each list holds the current key first; during a rotation, the previous key follows it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HostKeys {
    /// If not empty, the host must authenticate on every queue.
    pub dhchap: Vec<DhchapKeys>,
    /// If not empty, the host must use TLS on every queue.
    pub tls: Vec<TlsKey>,
}

/// Whether hosts may connect without a security mechanism.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum Requirement {
    /// Only hosts that have a key for the mechanism must use it.
    #[default]
    Optional,
    /// Every host must use the mechanism.
    Required,
}

/// The security settings of one subsystem. The default has no keys and requires nothing.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SecurityPolicy {
    /// In-band authentication with DH-HMAC-CHAP.
    pub authentication: Requirement,
    /// TLS 1.3, with a configured key or by secure concatenation.
    pub tls: Requirement,
    /// Keys by host NQN. A key does not grant access; the host must also be allowed to connect.
    pub hosts: BTreeMap<Nqn, Arc<HostKeys>>,
    /// The only addresses from which these hosts may connect, in canonical form. Other hosts may use any.
    pub addresses: BTreeMap<Nqn, BTreeSet<IpAddr>>,
    /// The hosts of which only one boot may connect, with that boot once it is known.
    pub holders: BTreeMap<Nqn, Option<Holder>>,
}

/// A key from which a TLS PSK is derived.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TlsCredential {
    /// A key that the operator gave to both sides.
    Configured(TlsKey),
    /// The result of a DH-HMAC-CHAP transaction with secure channel concatenation (NVME N23).
    Generated {
        /// The generated PSK.
        key: TlsKey,
        /// The key with which the host authenticated in that transaction.
        host_key: DhchapKey,
    },
}

/// What a host has proved on one connection. The default is nothing.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Credentials {
    /// The host key of the last successful DH-HMAC-CHAP transaction.
    pub dhchap: Option<DhchapKey>,
    /// The key of the TLS handshake.
    pub tls: Option<TlsCredential>,
}

impl Credentials {
    /// Returns what a TLS handshake with `key` proves.
    pub fn from_tls(key: TlsCredential) -> Self {
        let dhchap = match &key {
            TlsCredential::Configured(_) => None,
            TlsCredential::Generated { host_key, .. } => Some(host_key.clone()),
        };
        Self { dhchap, tls: Some(key) }
    }

    /// Returns whether the host has proved nothing, so that its NQN may belong to someone else.
    pub fn is_anonymous(&self) -> bool {
        *self == Self::default()
    }
}

/// The reason why a connection does not satisfy a policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    /// The connection comes from an address to which the host is not bound.
    #[error("the host may not connect from this address")]
    WrongAddress,
    /// The connection must use TLS.
    #[error("TLS is required")]
    TlsRequired,
    /// The connection was established with a TLS key that is no longer valid.
    #[error("the TLS key was removed")]
    TlsKeyRemoved,
    /// The host must authenticate, but cannot.
    #[error("authentication is required, but the host has no DH-HMAC-CHAP key")]
    NoKey,
    /// The host has not authenticated with any of its present keys.
    #[error("the host has not authenticated with a valid key")]
    NotAuthenticated,
}

impl SecurityPolicy {
    /// Returns the DH-HMAC-CHAP keys of `host`, the current one first.
    pub fn dhchap_keys(&self, host: &Nqn) -> &[DhchapKeys] {
        self.hosts.get(host).map_or(&[], |keys| &keys.dhchap)
    }

    /// Returns the TLS keys of `host`, the current one first.
    pub fn tls_keys(&self, host: &Nqn) -> &[TlsKey] {
        self.hosts.get(host).map_or(&[], |keys| &keys.tls)
    }

    /// Returns whether the boot with this identifier has lost the attachment `host` to another.
    pub fn is_fenced(&self, host: &Nqn, id: HostId) -> bool {
        matches!(self.holders.get(host), Some(Some(holder)) if holder.role_of(id) == BootRole::Fenced)
    }

    /// Returns whether `host` is not limited to one boot, or this is the identifier of that boot.
    pub fn admits_boot(&self, host: &Nqn, id: HostId) -> bool {
        self.holders.get(host).is_none_or(|holder| holder.as_ref().is_some_and(|holder| holder.boot.id == id))
    }

    /// Returns false if `host` is an attachment that a running copy has had pinned to another address.
    pub fn admits_source(&self, host: &Nqn, peer: IpAddr) -> bool {
        self.holders.get(host).and_then(Option::as_ref).is_none_or(|holder| holder.admits(peer))
    }

    /// Returns whether `host` must use TLS.
    pub fn requires_tls(&self, host: &Nqn) -> bool {
        self.tls == Requirement::Required || !self.tls_keys(host).is_empty()
    }

    /// Returns whether `host` can use TLS with a generated PSK. A host that has a TLS key must use that key.
    pub fn allows_concatenation(&self, host: &Nqn) -> bool {
        !self.dhchap_keys(host).is_empty() && self.tls_keys(host).is_empty()
    }

    /// Returns whether a connection of `host` depends on a key that a rotation is replacing.
    pub fn uses_previous_key(&self, host: &Nqn, credentials: &Credentials) -> bool {
        let is_dhchap_previous = match (&credentials.dhchap, self.dhchap_keys(host).first()) {
            (Some(used), Some(current)) => *used != current.host,
            _ => false,
        };
        let is_tls_previous = match &credentials.tls {
            Some(TlsCredential::Configured(key)) => self.tls_keys(host).first() != Some(key),
            Some(TlsCredential::Generated { .. }) | None => false,
        };
        is_tls_previous || is_dhchap_previous
    }

    /// Checks whether `host` may connect from `peer`, which says nothing about its keys.
    ///
    /// # Errors
    /// Fails with [`Violation::WrongAddress`].
    pub fn check_address(&self, host: &Nqn, peer: IpAddr) -> Result<(), Violation> {
        match self.addresses.get(host) {
            Some(allowed) if !allowed.contains(&peer.to_canonical()) => Err(Violation::WrongAddress),
            Some(_) | None => Ok(()),
        }
    }

    /// Checks whether a connection of `host` from `peer` may run commands.
    ///
    /// # Errors
    /// Returns [`Violation::NotAuthenticated`] only if a DH-HMAC-CHAP transaction can satisfy the policy.
    pub fn check(&self, host: &Nqn, peer: IpAddr, credentials: &Credentials) -> Result<(), Violation> {
        self.check_address(host, peer)?;
        match &credentials.tls {
            Some(TlsCredential::Configured(key)) if !self.tls_keys(host).contains(key) => {
                return Err(Violation::TlsKeyRemoved);
            }
            Some(TlsCredential::Generated { .. }) if !self.allows_concatenation(host) => {
                return Err(Violation::TlsKeyRemoved);
            }
            None if self.requires_tls(host) => return Err(Violation::TlsRequired),
            Some(_) | None => {}
        }
        match self.dhchap_keys(host) {
            [] if self.authentication == Requirement::Required => Err(Violation::NoKey),
            [] => Ok(()),
            keys if keys.iter().any(|keys| Some(&keys.host) == credentials.dhchap.as_ref()) => Ok(()),
            _ => Err(Violation::NotAuthenticated),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn previous_key_of_either_mechanism_is_reported() {
        let host = Nqn::parse("nqn.2014-08.org.example:host").expect("parse NQN");
        let secrets = [(); 2].map(|()| DhchapKey::generate().expect("generate key"));
        let tls = [(); 2].map(|()| TlsKey::generate().expect("generate key"));
        let dhchap = secrets.clone().map(|host| DhchapKeys { host, controller: None });
        let mut policy = SecurityPolicy::default();
        policy.hosts.insert(host.clone(), Arc::new(HostKeys { dhchap: dhchap.into(), tls: tls.to_vec() }));
        for (secret, psk, expected) in [(0, 0, false), (1, 0, true), (0, 1, true)] {
            let credentials = Credentials {
                dhchap: Some(secrets[secret].clone()),
                tls: Some(TlsCredential::Configured(tls[psk].clone())),
            };
            assert_eq!(policy.uses_previous_key(&host, &credentials), expected, "{secret}, {psk}");
        }
        assert!(!policy.uses_previous_key(&host, &Credentials::default()));
    }

    #[test]
    fn bound_host_is_recognized_on_a_dual_stack_portal() {
        let host = Nqn::parse("nqn.2014-08.org.example:host").expect("parse NQN");
        let addresses = [(host.clone(), [IpAddr::from([10, 0, 0, 1])].into())].into();
        let policy = SecurityPolicy { addresses, ..SecurityPolicy::default() };
        let check = |peer: &str| policy.check(&host, peer.parse().expect("parse"), &Credentials::default());
        assert_eq!(check("::ffff:10.0.0.1"), Ok(()));
        assert_eq!(check("::ffff:10.0.0.2"), Err(Violation::WrongAddress));
    }

    #[test]
    fn policy_admits_only_connections_that_meet_every_requirement() {
        let host = Nqn::parse("nqn.2014-08.org.example:host").expect("parse NQN");
        let current = DhchapKey::generate().expect("generate key");
        let previous = DhchapKey::generate().expect("generate key");
        let other = DhchapKey::generate().expect("generate key");
        let check = |policy: &SecurityPolicy, key: Option<&DhchapKey>| {
            policy.check(&host, IpAddr::from([10, 0, 0, 1]), &Credentials { dhchap: key.cloned(), tls: None })
        };
        let mut policy = SecurityPolicy::default();
        assert_eq!(check(&policy, None), Ok(()));
        policy.authentication = Requirement::Required;
        assert_eq!(check(&policy, Some(&current)), Err(Violation::NoKey));

        policy.authentication = Requirement::Optional;
        let dhchap = [&current, &previous].map(|key| DhchapKeys { host: key.clone(), controller: None });
        policy.hosts.insert(host.clone(), Arc::new(HostKeys { dhchap: dhchap.into(), tls: Vec::new() }));
        assert_eq!(check(&policy, Some(&current)), Ok(()));
        assert_eq!(check(&policy, Some(&previous)), Ok(()));
        assert_eq!(check(&policy, Some(&other)), Err(Violation::NotAuthenticated));
        assert_eq!(check(&policy, None), Err(Violation::NotAuthenticated));

        policy.tls = Requirement::Required;
        assert_eq!(check(&policy, Some(&current)), Err(Violation::TlsRequired));
    }
}
