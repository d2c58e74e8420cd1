//! Host access control: grants and their two-phase revocation.

use std::collections::BTreeSet;

use ashlar_nvme::redact_host_nqn;

use super::{attachments, bindings, keys};
use crate::hosts::queries::admission;
use crate::hosts::{GrantHost, Grants, HostAttachment, HostBinding};
use crate::ids::VolumeId;
use crate::projects::QualifiedName;
use crate::state::{AccessChange, EventKind, Rejection, State, VolumeRef};
use crate::volumes::{self, Volume};

/// Maximum number of hosts per volume. Nodes keep the NQNs in memory and check them on every connect.
const HOSTS_MAX: usize = 1024;

/// Changes a volume's grants, checks the result, and updates what follows from it.
fn change(state: &mut State, id: VolumeId, change: impl FnOnce(&mut Grants)) -> Result<(), Rejection> {
    let volume = volumes::find_visible(state, id)?;
    let mut grants = volume.grants.clone();
    change(&mut grants);
    if grants.hosts().any(|nqn| !volume.grants.lists(nqn)) {
        volume.check_complete()?;
        volumes::check_not_reverting(volume)?;
        attachments::check_new_grants(volume, &grants)?;
    }
    check_grants(volume, &grants)?;
    let has_other_hosts = !grants.hosts().eq(volume.grants.hosts());
    if has_other_hosts && grants.allows_any_host() {
        // A reader could connect under another NQN, so the volume must not claim to restrict it.
        for (_, grant) in grants.active_mut() {
            grant.is_read_only = false;
        }
    }
    let events = [
        access_event(id, volume, AccessChange::Ended, &volume.grants, &grants),
        access_event(id, volume, AccessChange::Granted, &grants, &volume.grants),
    ];
    let before = std::mem::replace(&mut volumes::find_mut(state, id)?.grants, grants);
    if has_other_hosts {
        for event in events.into_iter().flatten() {
            state.record_event(event);
        }
        update_key_versions(state, id);
        release(state, before.keyed_hosts().map(|(nqn, _)| nqn));
    }
    Ok(())
}

/// Returns the event for the hosts that are in `with` but not in `without`, if there are any.
fn access_event(
    id: VolumeId,
    volume: &Volume,
    change: AccessChange,
    with: &Grants,
    without: &Grants,
) -> Option<EventKind> {
    let mut hosts = with.hosts().filter(|nqn| !without.lists(nqn));
    let nqn = hosts.next()?;
    // Viewers can read events, and a whole NQN is a credential.
    let host = HostAttachment::parse(nqn).map_or_else(|| redact_host_nqn(nqn), |host| host.name.to_owned());
    Some(EventKind::Access { volume: VolumeRef::new(id, volume), change, host, others: hosts.count() as u32 })
}

/// Checks that a volume can have these grants.
pub(crate) fn check_grants(volume: &Volume, grants: &Grants) -> Result<(), Rejection> {
    let count = grants.hosts().count().max(grants.revoking_hosts().count());
    if count > HOSTS_MAX {
        return Err(Rejection::Invalid(format!("{count} hosts exceed the limit of {HOSTS_MAX} per volume")));
    }
    // A volume that allows any host checks no keys, and cannot fence a host.
    if grants.allows_any_host() && grants.hosts().any(|nqn| HostAttachment::parse(nqn).is_some()) {
        return Err(Rejection::InUse(format!(
            "volume {} cannot both allow any host and be attached",
            volume.name
        )));
    }
    // Keys apply only to the hosts that a volume lists (CONTROL C24).
    if grants.allows_any_host() && !volume.spec.required_security.is_empty() {
        return Err(Rejection::Invalid(format!(
            "volume {} cannot both allow any host and require authentication or TLS; list its hosts by NQN",
            volume.name
        )));
    }
    Ok(())
}

/// Replaces the list of hosts. Those that lose access start their revocation.
pub(crate) fn set_hosts(state: &mut State, id: VolumeId, hosts: &BTreeSet<String>) -> Result<(), Rejection> {
    change(state, id, |grants| grants.replace_hosts(hosts))
}

/// Applies a grant. A rejected one may leave partial effects, so the caller passes a copy of the state.
pub(super) fn grant(state: &mut State, request: &GrantHost) -> Result<(), Rejection> {
    let GrantHost { volume: id, host, is_exclusive, is_read_only, keys, is_unbound } = request;
    if *is_unbound {
        bindings::check_can_bind(host)?;
    }
    let volume = volumes::find_visible(state, *id)?;
    let grants = &volume.grants;
    let is_new = !grants.lists(host);
    let could_write = grants.allows(host) || grants.is_revoking(host);
    if grants.is_read_only(host) {
        if !is_read_only {
            return Err(different_access(host, &volume.name));
        }
    } else if *is_read_only && could_write {
        return Err(different_access(host, &volume.name));
    } else if *is_exclusive && let Some(other) = grants.all_hosts().find(|other| *other != host) {
        return Err(Rejection::InUse(format!("host {other} still has access to volume {}", volume.name)));
    }
    if !keys.is_empty() && admission::find_host(state, host).is_none() {
        let project = volume.project().to_owned();
        keys::create(state, QualifiedName::new(&project, host), keys, true)?;
    }
    change(state, *id, |grants| {
        let grant = grants.add(host);
        grant.is_read_only = *is_read_only;
        // A repeated grant must not undo a binding.
        if *is_unbound && is_new {
            grant.binding = Some(HostBinding::Unbound);
        }
    })
}

/// Only a revocation fences a host's writes, so its access cannot change without one.
fn different_access(host: &str, volume: &str) -> Rejection {
    Rejection::InUse(format!("host {host} already has different access to volume {volume}; revoke it first"))
}

pub(super) fn revoke(state: &mut State, id: VolumeId, host: &str) -> Result<(), Rejection> {
    change(state, id, |grants| grants.start_revocation(host))
}

pub(super) fn complete_revocation(state: &mut State, id: VolumeId, host: &str) -> Result<(), Rejection> {
    change(state, id, |grants| grants.complete_revocation(host))
}

/// Takes a volume that is being deleted from all its hosts. The caller must end its primary epoch, which fences them.
pub(crate) fn remove_hosts(state: &mut State, id: VolumeId) {
    state.paths.remove(&id);
    let Some(volume) = state.volumes.get_mut(&id) else { return };
    let grants = std::mem::take(&mut volume.grants);
    release(state, grants.keyed_hosts().map(|(nqn, _)| nqn));
}

/// Copies the key versions of a volume's hosts into its grants, after a change to either.
pub(crate) fn update_key_versions(state: &mut State, id: VolumeId) {
    let Some(volume) = state.volumes.get(&id) else { return };
    let checks_keys = !volume.grants.allows_any_host();
    let mut grants = volume.grants.clone();
    for (nqn, grant) in grants.active_mut() {
        grant.keys =
            if checks_keys { admission::find_host(state, nqn).map(|host| host.version) } else { None };
    }
    // A record that is borrowed mutably is stored again.
    if grants != volume.grants
        && let Some(volume) = state.volumes.get_mut(&id)
    {
        volume.grants = grants;
    }
}

/// Deletes those of the hosts that are ephemeral and that no volume lists.
fn release<'a>(state: &mut State, nqns: impl IntoIterator<Item = &'a String>) {
    for nqn in nqns {
        if admission::find_host(state, nqn).is_some_and(|host| host.version.is_ephemeral)
            && admission::volume_listing(state, nqn).is_none()
        {
            state.registered_hosts.remove(nqn);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{cluster, id};
    use crate::hosts::ANY_HOST;

    fn grant_writer(state: &mut State, volume: VolumeId, host: &str) -> Result<(), Rejection> {
        grant(state, &GrantHost::new(volume, host))
    }

    fn grant_read_only(
        state: &mut State,
        volume: VolumeId,
        host: &str,
        is_exclusive: bool,
    ) -> Result<(), Rejection> {
        grant(state, &GrantHost { is_exclusive, is_read_only: true, ..GrantHost::new(volume, host) })
    }

    #[test]
    fn access_changes_only_through_a_revocation() {
        let mut state = cluster(1);
        let volume = VolumeId(id(1));
        let read_only =
            |state: &State| Vec::from_iter(state.volumes[&volume].grants.read_only_hosts().cloned());
        grant_writer(&mut state, volume, "writer").expect("grant writer");
        assert!(grant_read_only(&mut state, volume, "reader", true).is_err(), "the writer has access");
        for _ in 0..2 {
            grant_read_only(&mut state, volume, "reader", false).expect("grant reader");
        }
        assert!(grant_writer(&mut state, volume, "reader").is_err());
        assert!(grant_read_only(&mut state, volume, "writer", false).is_err());
        revoke(&mut state, volume, "writer").expect("revoke writer");
        assert!(grant_read_only(&mut state, volume, "writer", false).is_err(), "writes may be in flight");
        complete_revocation(&mut state, volume, "writer").expect("complete revocation");
        grant_read_only(&mut state, volume, "writer", false).expect("grant former writer");
        assert_eq!(read_only(&state), ["reader", "writer"]);
        revoke(&mut state, volume, "reader").expect("revoke reader");
        assert_eq!(read_only(&state), ["writer"]);
        set_hosts(&mut state, volume, &["writer", ANY_HOST].map(str::to_owned).into())
            .expect("allow any host");
        assert!(read_only(&state).is_empty());
    }
}
