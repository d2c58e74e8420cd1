//! The hosts that a volume admits, and their keys.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ashlar_nvme::holder::Holder;
use ashlar_nvme::redact_host_nqn;

use crate::hosts::{Host, HostBinding, KeyVersion, Keys, Mechanism, Registration, Sharing};
use crate::state::{State, VolumeKey};
use crate::volumes::Volume;

/// Stands for the NQN of a host that a volume does not list, in a message that a tenant can read.
pub const UNLISTED_HOST: &str = "(unlisted)";

/// Who may connect to a volume, and with which keys.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Admission {
    /// The volume's allow list, without the hosts whose keys are revoked, or permanently lost.
    pub hosts: BTreeSet<String>,
    /// The entries of `hosts` that have keys.
    pub keys: BTreeMap<String, Host>,
    /// The entries of `hosts` that may connect only from these addresses, which may be none.
    pub addresses: BTreeMap<String, BTreeSet<IpAddr>>,
    /// The exclusive attachments, with their holders. One that has none admits no boot yet.
    pub holders: BTreeMap<String, Option<Holder>>,
    /// The mechanisms that every host must use.
    pub required: BTreeSet<Mechanism>,
}

impl Volume {
    /// Returns the hosts that may connect only from certain addresses, with those addresses (CONTROL C71).
    pub fn bound_addresses(&self) -> BTreeMap<String, BTreeSet<IpAddr>> {
        if self.grants.allows_any_host() {
            return BTreeMap::new();
        }
        self.grants
            .bindings()
            .filter_map(|(nqn, binding)| match binding {
                HostBinding::Unbound => Some((nqn.clone(), BTreeSet::new())),
                HostBinding::Addresses(addresses) => Some((nqn.clone(), addresses.clone())),
                HostBinding::AnyAddress => None,
            })
            .collect()
    }
}

/// Looks up a host with keys by NQN.
pub fn find_host<'a>(state: &'a State, nqn: &str) -> Option<&'a Host> {
    match state.registered_hosts.get(nqn)? {
        Registration::Keyed(host) => Some(host),
        Registration::CsiNode(_) => None,
    }
}

/// Returns how the conditions and errors of a volume name one of its hosts. One that it does not list may be of another
/// project (CONTROL C65).
pub(crate) fn shown_nqn(state: &State, volume: &Volume, nqn: &str) -> String {
    if volume.grants.lists(nqn) || state.projects.is_empty() {
        redact_host_nqn(nqn)
    } else {
        UNLISTED_HOST.to_owned()
    }
}

/// Returns all hosts with keys, ordered by NQN.
pub fn all_hosts(state: &State) -> impl Iterator<Item = (&String, &Host)> {
    state.registered_hosts.iter().filter_map(|(nqn, registration)| match registration {
        Registration::Keyed(host) => Some((nqn, host)),
        Registration::CsiNode(_) => None,
    })
}

/// Returns a volume that lists the host, including volumes awaiting adoption.
pub(crate) fn volume_listing<'a>(state: &'a State, nqn: &str) -> Option<&'a Volume> {
    let mut candidates = state.known_volumes_with([VolumeKey::Host(nqn)]).map(|(_, volume)| volume);
    candidates.find(|volume| volume.grants.lists(nqn))
}

/// Returns a project other than `project` in which a volume lists the host.
pub fn other_project_listing<'a>(state: &'a State, nqn: &str, project: &str) -> Option<&'a str> {
    let mut candidates = state.known_volumes_with([VolumeKey::Host(nqn)]).map(|(_, volume)| volume);
    candidates.find(|volume| volume.project() != project && volume.grants.lists(nqn)).map(Volume::project)
}

/// Returns who may connect to `volume`, which may be from another revision. A host whose keys this state lacks is
/// excluded, unless `applied` has the right version of them: a restore does not interrupt running exports.
pub fn admission(state: &State, volume: &Volume, applied: Option<&Admission>) -> Admission {
    let is_complete = !volume.contents.awaits_population();
    let mut hosts = if is_complete { volume.grants.hosts().cloned().collect() } else { BTreeSet::new() };
    let mut keys = BTreeMap::new();
    let mut addresses = volume.bound_addresses();
    for (nqn, version) in volume.grants.keyed_hosts() {
        match host_as_of(state, nqn, version, applied) {
            Some(host) if host.keys.current().is_some() => {
                keys.insert(nqn.clone(), host.clone());
            }
            // The node plugin will bring the keys back. Until then, the host is refused in a way that it retries.
            None if volume.grants.get(nqn).is_some_and(|grant| grant.binding.is_some()) => {
                addresses.insert(nqn.clone(), BTreeSet::new());
            }
            Some(_) | None => {
                hosts.remove(nqn);
            }
        }
    }
    let exclusive = volume.grants.active().filter(|(nqn, _)| Sharing::of(nqn) == Sharing::Exclusive);
    let holders = exclusive.map(|(nqn, grant)| (nqn.clone(), grant.holder.clone())).collect();
    Admission { hosts, keys, addresses, holders, required: volume.spec.required_security.clone() }
}

/// Looks up a host in the state if its keys are at least as new as `version`, or else that version in `applied`.
fn host_as_of<'a>(
    state: &'a State,
    nqn: &str,
    version: KeyVersion,
    applied: Option<&'a Admission>,
) -> Option<&'a Host> {
    if let Some(stored) = find_host(state, nqn)
        && stored.keys != Keys::Lost
        && stored.version.changed_ms >= version.changed_ms
    {
        return Some(stored);
    }
    applied?.keys.get(nqn).filter(|host| host.version == version)
}

/// Removes all host keys, for a backup. Adoption recreates the ephemeral hosts that are still attached.
pub(crate) fn omit_host_keys(state: &mut State) {
    let hosts = Vec::from_iter(all_hosts(state).map(|(nqn, host)| (nqn.clone(), host.clone())));
    for (nqn, host) in hosts {
        if host.version.is_ephemeral {
            state.registered_hosts.remove(&nqn);
        } else if host.keys != Keys::Revoked {
            state.registered_hosts.insert(nqn, Registration::Keyed(Host { keys: Keys::Lost, ..host }));
        }
    }
}
