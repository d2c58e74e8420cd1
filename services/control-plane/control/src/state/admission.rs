//! The hosts that a volume admits, and their keys.

use std::collections::{BTreeMap, BTreeSet};

use super::host::{Host, Keys, Mechanism, Registration};
use super::{State, Volume};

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
        self.known_volumes().map(|(_, volume)| volume).find(|volume| volume.hosts.contains(nqn))
    }

    /// Returns who may connect to `volume`, which may be from another revision. A host whose keys this state lacks is
    /// excluded, unless `applied` has the right version of them: a restore does not interrupt running exports.
    pub fn admission(&self, volume: &Volume, applied: Option<&Admission>) -> Admission {
        let mut hosts = volume.hosts.clone();
        let mut keys = BTreeMap::new();
        hosts.retain(|_| volume.history.population.is_none());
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
