//! The hosts that have access to a volume, or are losing it.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_nvme::holder::Holder;
use serde::{Deserialize, Serialize};

use crate::hosts::{HostBinding, KeyVersion};

/// The wildcard that allows any host to connect. It takes the place of an NQN in [`Grants`].
pub const ANY_HOST: &str = "*";

/// A volume's grants, by host NQN.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Grants(BTreeMap<String, GrantState>);

/// A grant ends in two steps, because the host's writes can outlast its access.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum GrantState {
    Active(Grant),
    /// The host cannot connect, but may still have I/O in flight.
    Revoking,
}

/// The terms on which a host may connect.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Grant {
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_read_only: bool,
    /// The version of the keys that the host must use, unless it has none or any host may connect. A key change thus
    /// changes the volume, and a restored control plane learns who must not connect without a key (CONTROL C24).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys: Option<KeyVersion>,
    /// From where an attachment of the CSI plugin may connect. Other hosts may use any address (CONTROL C71).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub binding: Option<HostBinding>,
    /// The hash of the key of the worker that has claimed such an attachment (CONTROL C71).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub worker: Option<String>,
    /// The boot that may use an exclusive attachment, from its first connection on (CONTROL C89).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub holder: Option<Holder>,
}

impl GrantState {
    fn active(&self) -> Option<&Grant> {
        match self {
            Self::Active(grant) => Some(grant),
            Self::Revoking => None,
        }
    }

    fn active_mut(&mut self) -> Option<&mut Grant> {
        match self {
            Self::Active(grant) => Some(grant),
            Self::Revoking => None,
        }
    }
}

impl Grants {
    /// Returns the grant of a host that is listed and not revoked.
    pub fn get(&self, nqn: &str) -> Option<&Grant> {
        self.0.get(nqn)?.active()
    }

    /// Returns whether a host is listed and not revoked. Unlike [`Self::allows`], this ignores the wildcard.
    pub fn lists(&self, nqn: &str) -> bool {
        self.get(nqn).is_some()
    }

    pub fn allows_any_host(&self) -> bool {
        self.lists(ANY_HOST)
    }

    /// Returns whether a host may connect.
    pub fn allows(&self, nqn: &str) -> bool {
        self.allows_any_host() || self.lists(nqn)
    }

    pub fn is_read_only(&self, nqn: &str) -> bool {
        self.get(nqn).is_some_and(|grant| grant.is_read_only)
    }

    /// Returns whether a host must use its keys.
    pub fn has_keys(&self, nqn: &str) -> bool {
        self.get(nqn).is_some_and(|grant| grant.keys.is_some())
    }

    pub fn is_revoking(&self, nqn: &str) -> bool {
        self.0.get(nqn) == Some(&GrantState::Revoking)
    }

    /// Returns whether no host has access, and none can have I/O in flight.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether some host may connect.
    pub fn has_hosts(&self) -> bool {
        self.active().next().is_some()
    }

    /// Returns whether some host may write, or may still have writes in flight.
    pub fn has_writer(&self) -> bool {
        self.0.values().any(|state| state.active().is_none_or(|grant| !grant.is_read_only))
    }

    /// Returns the grants that are not revoked.
    pub fn active(&self) -> impl Iterator<Item = (&String, &Grant)> {
        self.0.iter().filter_map(|(nqn, state)| Some((nqn, state.active()?)))
    }

    /// Returns the NQNs of [`Self::active`], which may include [`ANY_HOST`].
    pub fn hosts(&self) -> impl Iterator<Item = &String> {
        self.active().map(|(nqn, _)| nqn)
    }

    pub fn read_only_hosts(&self) -> impl Iterator<Item = &String> {
        self.active().filter(|(_, grant)| grant.is_read_only).map(|(nqn, _)| nqn)
    }

    pub fn keyed_hosts(&self) -> impl Iterator<Item = (&String, KeyVersion)> {
        self.active().filter_map(|(nqn, grant)| Some((nqn, grant.keys?)))
    }

    pub fn bindings(&self) -> impl Iterator<Item = (&String, &HostBinding)> {
        self.active().filter_map(|(nqn, grant)| Some((nqn, grant.binding.as_ref()?)))
    }

    pub fn revoking_hosts(&self) -> impl Iterator<Item = &String> {
        self.0.iter().filter(|(_, state)| **state == GrantState::Revoking).map(|(nqn, _)| nqn)
    }

    /// Returns the hosts that have access, and then those that are being revoked.
    pub fn all_hosts(&self) -> impl Iterator<Item = &String> {
        self.hosts().chain(self.revoking_hosts())
    }

    pub(crate) fn get_mut(&mut self, nqn: &str) -> Option<&mut Grant> {
        self.0.get_mut(nqn)?.active_mut()
    }

    pub(crate) fn active_mut(&mut self) -> impl Iterator<Item = (&String, &mut Grant)> {
        self.0.iter_mut().filter_map(|(nqn, state)| Some((nqn, state.active_mut()?)))
    }

    /// Returns the grant of a host, and adds one with the default terms if the host has none or is being revoked.
    pub(crate) fn add(&mut self, nqn: &str) -> &mut Grant {
        if !self.lists(nqn) {
            self.0.insert(nqn.to_owned(), GrantState::Active(Grant::default()));
        }
        self.get_mut(nqn).expect("the host is listed")
    }

    pub(crate) fn start_revocation(&mut self, nqn: &str) {
        if let Some(state) = self.0.get_mut(nqn) {
            *state = GrantState::Revoking;
        }
    }

    pub(crate) fn complete_revocation(&mut self, nqn: &str) {
        if self.is_revoking(nqn) {
            self.0.remove(nqn);
        }
    }

    /// Lists exactly `hosts`. Those that stay keep their terms, and those that lose access start their revocation.
    pub(crate) fn replace_hosts(&mut self, hosts: &BTreeSet<String>) {
        let removed = Vec::from_iter(self.hosts().filter(|nqn| !hosts.contains(*nqn)).cloned());
        for nqn in removed {
            // The wildcard names no host to fence, and a host that it still admits has lost nothing.
            if nqn == ANY_HOST || hosts.contains(ANY_HOST) {
                self.0.remove(&nqn);
            } else {
                self.start_revocation(&nqn);
            }
        }
        for nqn in hosts {
            self.add(nqn);
        }
    }
}

/// Lists hosts with the default terms.
impl<T: Into<String>> FromIterator<T> for Grants {
    fn from_iter<I: IntoIterator<Item = T>>(hosts: I) -> Self {
        Self(hosts.into_iter().map(|nqn| (nqn.into(), GrantState::Active(Grant::default()))).collect())
    }
}
