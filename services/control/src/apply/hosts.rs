//! Host access control: grants and two-phase revocation.

use std::collections::BTreeSet;

use super::{Rejection, volumes};
use crate::ids::VolumeId;
use crate::state::{State, VolumeChange};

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
    let volume = volumes::find(state, id)?;
    let (mut hosts, mut revoking) = (volume.hosts.clone(), volume.revoking_hosts.clone());
    change(&mut hosts, &mut revoking);
    check_count(hosts.len().max(revoking.len()))?;
    if volume.revoking_hosts != revoking {
        volume.revoking_hosts = revoking;
    }
    if volume.hosts != hosts {
        volume.hosts = hosts;
        state.record_volume_event(id, VolumeChange::HostsChanged);
    }
    Ok(())
}

pub(super) fn set(state: &mut State, id: VolumeId, hosts: &BTreeSet<String>) -> Result<(), Rejection> {
    change(state, id, |allowed, revoking| {
        allowed.clone_from(hosts);
        revoking.retain(|host| !hosts.contains(host));
    })
}

pub(super) fn grant(state: &mut State, id: VolumeId, host: &str, exclusive: bool) -> Result<(), Rejection> {
    let volume = volumes::find(state, id)?;
    let other = volume.hosts.iter().chain(&volume.revoking_hosts).find(|other| *other != host);
    if let (true, Some(other)) = (exclusive, other) {
        return Err(Rejection::InUse(format!("host {other} still has access to volume {}", volume.name)));
    }
    change(state, id, |hosts, revoking| {
        revoking.remove(host);
        hosts.insert(host.to_owned());
    })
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
