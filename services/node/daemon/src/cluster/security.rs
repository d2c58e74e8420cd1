//! Converts the cluster's host keys and bindings to the security policies of the NVMe-oF target (CONTROL C24, C71).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ashlar_agent::Export;
use ashlar_auth::{DhchapKey, DhchapKeys, HostKeys, KeyError, Requirement, SecurityPolicy, TlsKey};
use ashlar_control::hosts::{self, ANY_HOST, Admission, Host, KeySet, KeyType, KeyVersion, Mechanism};
use ashlar_control::recovery::Revision;
use ashlar_control::state::State;
use ashlar_control::volumes::Volume;
use ashlar_data_path::volume_opener::VolumeOpener;
use ashlar_nvme::ids::Nqn;
use ashlar_target::Target;
use ashlar_target::inventory::{HostAccess, Permission};
use tokio::sync::Mutex;

use crate::config::ClusterSettings;

fn parse_keys(host: &Host) -> Result<HostKeys, KeyError> {
    fn parse<K: std::str::FromStr>(set: &KeySet, key_type: KeyType) -> Result<Option<K>, K::Err> {
        set.get(&key_type).map(|secret| secret.0.parse()).transpose()
    }
    let mut keys = HostKeys::default();
    for set in host.keys.valid() {
        let controller = parse(set, KeyType::Controller)?;
        if let Some(host) = parse(set, KeyType::Host)? {
            keys.dhchap.push(DhchapKeys { host, controller });
        }
        keys.tls.extend(parse(set, KeyType::Tls)?);
    }
    Ok(keys)
}

/// Returns a host's entry in a policy, or `None` if it has no usable keys.
fn policy_entry(nqn: &str, host: &Host) -> Option<(Nqn, Arc<HostKeys>)> {
    host.keys.current()?;
    // The API has validated the keys.
    let keys = parse_keys(host).inspect_err(|error| tracing::error!(%error, "failed to parse a host's keys"));
    Some((Nqn::parse(nqn).ok()?, Arc::new(keys.ok()?)))
}

pub(super) fn host_access(hosts: &BTreeSet<String>, permission: impl Fn(&str) -> Permission) -> HostAccess {
    let entry = |host: &String| Some((Nqn::parse(host).ok()?, permission(host)));
    if hosts.contains(ANY_HOST) {
        HostAccess::Any(permission(ANY_HOST))
    } else {
        HostAccess::Listed(hosts.iter().filter_map(entry).collect())
    }
}

pub(super) fn requirement(admission: &Admission, mechanism: Mechanism) -> Requirement {
    if admission.required.contains(&mechanism) { Requirement::Required } else { Requirement::Optional }
}

/// Returns the allow list and the policy of a volume, which must be applied together.
pub(super) fn volume_access(export: &Export) -> (HostAccess, Arc<SecurityPolicy>) {
    let admission = &export.admission;
    let mut allowed = admission.hosts.clone();
    let mut hosts = BTreeMap::new();
    for (nqn, host) in &admission.keys {
        match policy_entry(nqn, host) {
            Some((nqn, keys)) => {
                hosts.insert(nqn, keys);
            }
            None => {
                allowed.remove(nqn);
            }
        }
    }
    let authentication = requirement(admission, Mechanism::Authentication);
    let tls = requirement(admission, Mechanism::Tls);
    let permission = |host: &str| {
        if export.is_read_only || export.read_only_hosts.contains(host) {
            Permission::ReadOnly
        } else {
            Permission::ReadWrite
        }
    };
    let addresses = parse_nqns(&admission.addresses);
    let holders = parse_nqns(&admission.holders);
    let policy = SecurityPolicy { authentication, tls, hosts, addresses, holders };
    (host_access(&allowed, permission), Arc::new(policy))
}

/// A host whose NQN is invalid cannot connect at all.
fn parse_nqns<T: Clone>(hosts: &BTreeMap<String, T>) -> BTreeMap<Nqn, T> {
    hosts.iter().filter_map(|(nqn, value)| Some((Nqn::parse(nqn).ok()?, value.clone()))).collect()
}

/// Gives the discovery controller the keys and addresses of all hosts. Call [`Self::update`] before adding discovery
/// log entries, so that none is visible before the keys that protect it apply.
pub(super) struct DiscoveryKeys {
    target: Target<VolumeOpener>,
    /// Off by default, because nvme-cli passes no DH-HMAC-CHAP secret for the well-known discovery NQN.
    authenticates: bool,
    applied: Mutex<Option<Applied>>,
}

/// The state from which the current policy was derived.
struct Applied {
    revision: Revision,
    state: State,
}

/// Returns whether the discovery policies of two states can differ.
fn affects_discovery(before: &State, after: &State) -> bool {
    let is_rebound = |id| {
        before.known_volume(id).map(Volume::bound_addresses).unwrap_or_default()
            != after.known_volume(id).map(Volume::bound_addresses).unwrap_or_default()
    };
    before.registered_hosts != after.registered_hosts
        || pending_versions(before) != pending_versions(after)
        || after.changed_volumes(before).into_iter().any(is_rebound)
}

impl DiscoveryKeys {
    pub(super) fn new(target: Target<VolumeOpener>, settings: &ClusterSettings) -> Self {
        Self { target, authenticates: settings.authenticate_discovery, applied: Mutex::default() }
    }

    /// Applies the keys of `state`, unless those of a later revision have been.
    pub(super) async fn update(&self, revision: Revision, state: &State) {
        let mut applied = self.applied.lock().await;
        let before = applied.as_ref().filter(|applied| applied.state.cluster == state.cluster);
        if before.is_some_and(|before| before.revision >= revision) {
            return;
        }
        if before.is_none_or(|before| affects_discovery(&before.state, state)) {
            let policy = discovery_policy(state, &pending_versions(state), self.authenticates);
            let is_failed = policy.is_err();
            let policy = policy.unwrap_or_else(|error| {
                tracing::error!(%error, "failed to apply host keys to discovery; refusing all hosts");
                SecurityPolicy { authentication: Requirement::Required, ..Default::default() }
            });
            // This fails only if the target is shutting down.
            let _ = self.target.set_security(&Nqn::discovery(), policy).await;
            if is_failed {
                *applied = None;
                return;
            }
        }
        *applied = Some(Applied { revision, state: state.clone() });
    }
}

/// Returns the key versions that volumes awaiting adoption name, and that `state` lacks. Nodes may still export them.
fn pending_versions(state: &State) -> Vec<(String, KeyVersion)> {
    let named = state.adoptions.values().flat_map(|adoption| adoption.newest.volume.grants.keyed_hosts());
    let missing = named.filter(|(nqn, version)| {
        hosts::find_host(state, nqn).is_none_or(|host| host.version.changed_ms < version.changed_ms)
    });
    missing.map(|(nqn, version)| (nqn.clone(), version)).collect()
}

/// Returns the policy of the discovery controller. It has no allow list, so a host whose keys are revoked or lost gets
/// random, undisclosed keys for each mechanism that its own keys would enforce.
fn discovery_policy(
    state: &State,
    pending: &[(String, KeyVersion)],
    authenticates: bool,
) -> Result<SecurityPolicy, KeyError> {
    let mut hosts = BTreeMap::new();
    let mut unusable = Vec::new();
    for (nqn, host) in hosts::all_hosts(state) {
        match policy_entry(nqn, host) {
            Some((nqn, keys)) => {
                hosts.insert(nqn, keys);
            }
            None => unusable.push((nqn, host.version)),
        }
    }
    for (nqn, version) in unusable.into_iter().chain(pending.iter().map(|(nqn, version)| (nqn, *version))) {
        let Ok(nqn) = Nqn::parse(nqn) else { continue };
        let uses_tls = version.uses_tls || hosts.get(&nqn).is_some_and(|keys| !keys.tls.is_empty());
        let dhchap = vec![DhchapKeys { host: DhchapKey::generate()?, controller: None }];
        let tls = if uses_tls { vec![TlsKey::generate()?] } else { Vec::new() };
        hosts.insert(nqn, Arc::new(HostKeys { dhchap, tls }));
    }
    if !authenticates {
        for keys in hosts.values_mut() {
            Arc::make_mut(keys).dhchap.clear();
        }
    }
    let bound = state.known_volumes().flat_map(|(_, volume)| volume.bound_addresses()).collect();
    Ok(SecurityPolicy { hosts, addresses: parse_nqns(&bound), ..Default::default() })
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use ashlar_auth::Credentials;
    use ashlar_control::hosts::{Keys, Registration};

    use super::*;

    #[test]
    fn discovery_stays_protected_without_valid_keys() {
        const NQN: &str = "nqn.2014-08.org.example:host";
        let nqn = Nqn::parse(NQN).expect("parse NQN");
        for (uses_tls, authenticates, is_open) in
            [(true, false, false), (false, true, false), (true, true, false), (false, false, true)]
        {
            let admits = |state: &State, pending: &[(String, KeyVersion)]| {
                let policy = discovery_policy(state, pending, authenticates).expect("generate keys");
                policy.check(&nqn, IpAddr::from([10, 0, 0, 1]), &Credentials::default()).is_ok()
            };
            let version = KeyVersion { uses_tls, ..KeyVersion::default() };
            let mut state = State::new(uuid::Uuid::nil());
            assert!(admits(&state, &[]));
            assert_eq!(admits(&state, &[(NQN.to_owned(), version)]), is_open);
            for keys in [Keys::Lost, Keys::Revoked] {
                let host = Host { version, keys, project: "default".to_owned() };
                state.registered_hosts.insert(NQN.to_owned(), Registration::Keyed(host));
                assert_eq!(admits(&state, &[]), is_open, "{version:?}, {authenticates}");
            }
        }
    }
}
