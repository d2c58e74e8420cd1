//! Host access control: grants, two-phase revocation and required security mechanisms.

use std::collections::{BTreeMap, BTreeSet};

use super::{Rejection, attachments, records};
use crate::ids::VolumeId;
use crate::state::{ANY_HOST, Mechanism, State, VolumeChange};

/// Maximum number of hosts per volume. Nodes keep the NQNs in memory and check them on every connect.
const HOSTS_MAX: usize = 1024;

/// Enforces the per-volume host limit.
pub(super) fn check_count(count: usize) -> Result<(), Rejection> {
    if count <= HOSTS_MAX {
        return Ok(());
    }
    Err(Rejection::Invalid(format!("{count} hosts exceed the limit of {HOSTS_MAX} per volume")))
}

/// Updates a volume's sets of allowed and revoking hosts.
fn change(
    state: &mut State,
    id: VolumeId,
    change: impl FnOnce(&mut BTreeSet<String>, &mut BTreeSet<String>),
) -> Result<(), Rejection> {
    records::visible(state, id)?;
    let volume = records::find(state, id)?;
    let mut hosts = volume.hosts.clone();
    let mut revoking = volume.revoking_hosts.clone();
    change(&mut hosts, &mut revoking);
    if !hosts.is_subset(&volume.hosts) {
        volume.check_complete()?;
        records::check_not_reverting(volume)?;
        attachments::check_new_grants(volume, &hosts)?;
    }
    check_count(hosts.len().max(revoking.len()))?;
    check_requirements(&volume.name, &hosts, &volume.required_security)?;
    if volume.revoking_hosts != revoking {
        volume.revoking_hosts = revoking;
    }
    if volume.hosts != hosts {
        volume.read_only_hosts.retain(|host| hosts.contains(host) && !hosts.contains(ANY_HOST));
        volume.host_bindings.retain(|host, _| hosts.contains(host));
        volume.hosts = hosts;
        state.record_volume_event(id, VolumeChange::HostsChanged);
        update_volume(state, id);
    }
    Ok(())
}

/// Keys apply only to the hosts that a volume lists (CONTROL C24).
fn check_requirements(
    volume: &str,
    hosts: &BTreeSet<String>,
    required: &BTreeSet<Mechanism>,
) -> Result<(), Rejection> {
    if required.is_empty() || !hosts.contains(ANY_HOST) {
        return Ok(());
    }
    Err(Rejection::Invalid(format!(
        "volume {volume} cannot both allow any host and require authentication or TLS; list its hosts by NQN"
    )))
}

pub(super) fn require(
    state: &mut State,
    id: VolumeId,
    changes: &BTreeMap<Mechanism, bool>,
) -> Result<(), Rejection> {
    let volume = records::find(state, id)?;
    let mut required = volume.required_security.clone();
    required.retain(|mechanism| !changes.contains_key(mechanism));
    for (&mechanism, &is_required) in changes {
        if is_required {
            required.insert(mechanism);
        }
    }
    check_requirements(&volume.name, &volume.hosts, &required)?;
    volume.required_security = required;
    Ok(())
}

pub(super) fn set(state: &mut State, id: VolumeId, hosts: &BTreeSet<String>) -> Result<(), Rejection> {
    change(state, id, |allowed, revoking| {
        allowed.clone_from(hosts);
        revoking.retain(|host| !hosts.contains(host));
    })
}

pub(super) fn grant(state: &mut State, id: VolumeId, host: &str, exclusive: bool) -> Result<(), Rejection> {
    let volume = records::find(state, id)?;
    if volume.read_only_hosts.contains(host) {
        return Err(different_access(host, &volume.name));
    }
    let other = volume.hosts.iter().chain(&volume.revoking_hosts).find(|other| *other != host);
    if exclusive && let Some(other) = other {
        return Err(Rejection::InUse(format!("host {other} still has access to volume {}", volume.name)));
    }
    change(state, id, |hosts, revoking| {
        revoking.remove(host);
        hosts.insert(host.to_owned());
    })
}

/// Only a revocation fences a host's writes, so its access cannot change without one.
fn different_access(host: &str, volume: &str) -> Rejection {
    Rejection::InUse(format!("host {host} already has different access to volume {volume}; revoke it first"))
}

pub(super) fn grant_read_only(
    state: &mut State,
    id: VolumeId,
    host: &str,
    exclusive: bool,
) -> Result<(), Rejection> {
    let volume = records::find(state, id)?;
    if volume.read_only_hosts.contains(host) {
        return Ok(());
    }
    if volume.allows(host) || volume.revoking_hosts.contains(host) {
        return Err(different_access(host, &volume.name));
    }
    grant(state, id, host, exclusive)?;
    records::find(state, id)?.read_only_hosts.insert(host.to_owned());
    Ok(())
}

pub(super) fn revoke(state: &mut State, id: VolumeId, host: &str) -> Result<(), Rejection> {
    change(state, id, |hosts, revoking| {
        if hosts.remove(host) {
            revoking.insert(host.to_owned());
        }
    })
}

pub(super) fn complete_revocation(state: &mut State, id: VolumeId, host: &str) -> Result<(), Rejection> {
    change(state, id, |_, revoking| {
        revoking.remove(host);
    })
}

/// Takes a volume that is being deleted from all its hosts. The caller must end its primary epoch, which fences them.
pub(super) fn remove_all(state: &mut State, id: VolumeId) {
    state.paths.remove(&id);
    let Some(volume) = state.volumes.get_mut(&id) else { return };
    volume.hosts.clear();
    volume.read_only_hosts.clear();
    volume.revoking_hosts.clear();
    volume.host_bindings.clear();
    let keyed_hosts = std::mem::take(&mut volume.keyed_hosts);
    release(state, keyed_hosts.keys());
}

/// Recomputes a volume's `keyed_hosts` after a change to its allow list or to a host.
pub(super) fn update_volume(state: &mut State, id: VolumeId) {
    let Some(volume) = state.volumes.get(&id) else { return };
    let mut keyed = BTreeMap::new();
    if !volume.hosts.contains(ANY_HOST) {
        keyed.extend(volume.hosts.iter().filter_map(|nqn| Some((nqn.clone(), state.host(nqn)?.version))));
    }
    if keyed != volume.keyed_hosts
        && let Some(volume) = state.volumes.get_mut(&id)
    {
        let before = std::mem::replace(&mut volume.keyed_hosts, keyed);
        let dropped = Vec::from_iter(before.keys().filter(|nqn| !volume.hosts.contains(*nqn)));
        release(state, dropped);
    }
}

/// Deletes those of the hosts that are ephemeral and that no volume lists.
pub(super) fn release<'a>(state: &mut State, nqns: impl IntoIterator<Item = &'a String>) {
    for nqn in nqns {
        if state.host(nqn).is_some_and(|host| host.version.is_ephemeral)
            && state.volume_listing(nqn).is_none()
        {
            state.registered_hosts.remove(nqn);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{cluster, id};

    #[test]
    fn access_changes_only_through_a_revocation() {
        let mut state = cluster(1);
        let volume = VolumeId(id(1));
        let read_only = |state: &State| Vec::from_iter(state.volumes[&volume].read_only_hosts.clone());
        grant(&mut state, volume, "writer", false).expect("grant writer");
        assert!(grant_read_only(&mut state, volume, "reader", true).is_err(), "the writer has access");
        for _ in 0..2 {
            grant_read_only(&mut state, volume, "reader", false).expect("grant reader");
        }
        assert!(grant(&mut state, volume, "reader", false).is_err());
        assert!(grant_read_only(&mut state, volume, "writer", false).is_err());
        revoke(&mut state, volume, "writer").expect("revoke writer");
        assert!(grant_read_only(&mut state, volume, "writer", false).is_err(), "writes may be in flight");
        complete_revocation(&mut state, volume, "writer").expect("complete revocation");
        grant_read_only(&mut state, volume, "writer", false).expect("grant former writer");
        assert_eq!(read_only(&state), ["reader", "writer"]);
        revoke(&mut state, volume, "reader").expect("revoke reader");
        assert_eq!(read_only(&state), ["writer"]);
        set(&mut state, volume, &["writer", ANY_HOST].map(str::to_owned).into()).expect("allow any host");
        assert!(read_only(&state).is_empty());
    }
}
