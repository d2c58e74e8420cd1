//! Converts the cluster's host keys to the security policies of the NVMe-oF target (CONTROL C24).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ashlar_auth::{DhchapKeys, HostKeys, KeyError, Requirement, SecurityPolicy};
use ashlar_control::state::{
    ANY_HOST, Admission, Host, KeySet, KeyType, Mechanism, Registration, Revision, State, Table,
};
use ashlar_nvme::ids::Nqn;
use ashlar_target::Target;
use ashlar_target::inventory::{HostAccess, Permission};
use tokio::sync::Mutex;

use crate::config::ClusterSettings;
use crate::storage::Storage;

fn parse_keys(host: &Host) -> Result<HostKeys, KeyError> {
    fn parse<K: std::str::FromStr>(set: &KeySet, key_type: KeyType) -> Result<Option<K>, K::Err> {
        set.get(&key_type).map(|secret| secret.0.parse()).transpose()
    }
    let mut keys = HostKeys::default();
    for set in host.keys.valid() {
        let controller = parse(set, KeyType::Controller)?;
        keys.dhchap.extend(parse(set, KeyType::Host)?.map(|host| DhchapKeys { host, controller }));
        keys.tls.extend(parse(set, KeyType::Tls)?);
    }
    Ok(keys)
}

/// Returns a host's entry in a policy, or `None` if it has no usable keys.
fn policy_entry((nqn, host): (&String, &Host)) -> Option<(Nqn, Arc<HostKeys>)> {
    host.keys.current()?;
    // The API has validated the keys.
    let keys = parse_keys(host).inspect_err(|error| tracing::error!(%error, "failed to parse a host's keys"));
    Some((Nqn::parse(nqn).ok()?, Arc::new(keys.ok()?)))
}

pub(super) fn host_access(hosts: &BTreeSet<String>, read_only: &BTreeSet<String>) -> HostAccess {
    let entry = |host: &String| {
        let permission = if read_only.contains(host) { Permission::ReadOnly } else { Permission::ReadWrite };
        Some((Nqn::parse(host).ok()?, permission))
    };
    match hosts.contains(ANY_HOST) {
        true => HostAccess::Any,
        false => HostAccess::Listed(hosts.iter().filter_map(entry).collect()),
    }
}

pub(super) fn requirement(admission: &Admission, mechanism: Mechanism) -> Requirement {
    if admission.required.contains(&mechanism) { Requirement::Required } else { Requirement::Optional }
}

/// Returns the allow list and the policy of a volume, which must be applied together.
pub(super) fn volume_access(
    admission: &Admission,
    read_only: &BTreeSet<String>,
) -> (HostAccess, Arc<SecurityPolicy>) {
    let (mut allowed, mut hosts) = (admission.hosts.clone(), BTreeMap::new());
    for (nqn, host) in &admission.keys {
        match policy_entry((nqn, host)) {
            Some((nqn, keys)) => drop(hosts.insert(nqn, keys)),
            None => drop(allowed.remove(nqn)),
        }
    }
    let authentication = requirement(admission, Mechanism::Authentication);
    let tls = requirement(admission, Mechanism::Tls);
    (host_access(&allowed, read_only), Arc::new(SecurityPolicy { authentication, tls, hosts }))
}

/// Gives the discovery controller the keys of all hosts. Call [`Self::update`] before adding discovery log
/// entries, so that none is visible before the keys that protect it apply.
pub(super) struct DiscoveryKeys {
    target: Target<Storage>,
    /// Off by default, because nvme-cli passes no DH-HMAC-CHAP secret for the well-known discovery NQN.
    authenticates: bool,
    applied: Mutex<Applied>,
}

#[derive(Default)]
struct Applied {
    cluster: uuid::Uuid,
    revision: Revision,
    registry: Table<String, Registration>,
}

impl DiscoveryKeys {
    pub(super) fn new(target: Target<Storage>, settings: &ClusterSettings) -> Self {
        Self { target, authenticates: settings.authenticate_discovery, applied: Mutex::default() }
    }

    /// Applies the keys of `state`, unless those of a later revision have been.
    pub(super) async fn update(&self, revision: Revision, state: &State) {
        let mut applied = self.applied.lock().await;
        if applied.cluster == state.cluster && applied.revision >= revision {
            return;
        }
        if applied.registry != state.registered_hosts {
            let mut hosts: BTreeMap<_, _> = state.hosts().filter_map(policy_entry).collect();
            if !self.authenticates {
                hosts.values_mut().for_each(|keys| Arc::make_mut(keys).dhchap.clear());
            }
            // This fails only if the target is shutting down.
            let _ = self
                .target
                .set_security(&Nqn::discovery(), SecurityPolicy { hosts, ..Default::default() })
                .await;
        }
        *applied = Applied { cluster: state.cluster, revision, registry: state.registered_hosts.clone() };
    }
}
