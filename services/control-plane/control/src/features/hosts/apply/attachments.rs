//! Attaches volumes to hosts, and keeps exclusive attachments exclusive (CONTROL C60).
//!
//! An attachment ends like any other grant, with a revocation.

use ashlar_io::Bug;

use super::{grants, keys};
use crate::hosts::state::attachment::is_attachment;
use crate::hosts::{GrantHost, Grants, HostAttachment, NewAttachment, Sharing};
use crate::projects::QualifiedName;
use crate::state::{Rejection, State};
use crate::volumes::{self, Volume};

/// Time in which a host's credential regains one attachment. A host in a loop would otherwise displace all events.
const ALLOWANCE_INTERVAL_MS: u64 = 60_000;

/// Number of attachments that a credential can make at once, in addition to one for each of its volumes.
const SPARE_ALLOWANCE: u64 = 64;

pub(super) fn attach(state: &mut State, new: &NewAttachment) -> Result<(), Rejection> {
    let volume = volumes::find_visible(state, new.volume)?;
    let sharing = Sharing::of(&new.nqn);
    if let Some(existing) = volume.attachment_of(&new.host_nqn) {
        let nqn = existing.to_string();
        if Sharing::of(&nqn) == sharing && volume.grants.is_read_only(&nqn) == new.read_only {
            return Ok(());
        }
        return Err(Rejection::InUse(format!(
            "volume {} is attached to this host with other options; detach it first",
            volume.name
        )));
    }
    if !state.has_bug(Bug::AttachDespiteOtherHost) {
        check_other_hosts(volume, &new.host_nqn, sharing)?;
    }
    let project = volume.project().to_owned();
    if let Some(credential) = &new.credential {
        charge_credential(state, credential, new)?;
    }
    if !new.keys.is_empty() {
        keys::create(state, QualifiedName::new(&project, &new.nqn), &new.keys, true)?;
    }
    grants::grant(state, &GrantHost { is_read_only: new.read_only, ..GrantHost::new(new.volume, &new.nqn) })
}

/// A grant counts even while its host is not connected, because the host may be restarting. The messages have no NQNs,
/// which can be enough to gain access.
fn check_other_hosts(volume: &Volume, host_nqn: &str, sharing: Sharing) -> Result<(), Rejection> {
    let name = &volume.name;
    if volume.grants.revoking_hosts().next().is_some() {
        return Err(Rejection::InUse(format!(
            "a host is still being detached from volume {name}; try again"
        )));
    }
    let mut others = volume.grants.hosts().filter(|other| *other != host_nqn);
    let conflict =
        others.find(|other| sharing == Sharing::Exclusive || Sharing::of(other) == Sharing::Exclusive);
    let Some(other) = conflict else { return Ok(()) };
    Err(Rejection::InUse(match HostAttachment::parse(other) {
        Some(HostAttachment { name: host, .. }) => format!(
            "volume {name} is attached to host {host}; detach it there, or attach it with `--shared` on both hosts. \
             If that host is dead, an administrator can run `ashlar volume revoke {name} {host}`"
        ),
        None if is_attachment(other) => {
            format!("volume {name} is attached to a Kubernetes node; stop the pods that use it")
        }
        None => format!(
            "another host has been granted access to volume {name}, and may be using it; an administrator can find \
             it with `ashlar host list` and run `ashlar volume revoke`. To share the volume, pass `--shared`"
        ),
    }))
}

/// Checks the credential again, because it may have changed since the API did, and takes from its allowance.
fn charge_credential(state: &mut State, name: &str, new: &NewAttachment) -> Result<(), Rejection> {
    let now_ms = state.now_ms;
    let ignores_volumes = state.has_bug(Bug::AttachOutsideCredential);
    let scope = state.credentials.get_mut(&name.to_owned()).and_then(|credential| credential.host.as_mut());
    let scope = scope
        .filter(|scope| scope.nqn == new.host_nqn && (ignores_volumes || scope.volumes.contains(&new.volume)))
        .ok_or_else(|| Rejection::NotFound(format!("volume {} of credential {name}", new.volume)))?;
    let allowance_ms = (SPARE_ALLOWANCE + scope.volumes.len() as u64) * ALLOWANCE_INTERVAL_MS;
    let mut used_ms = scope.allowance_full_ms.saturating_sub(now_ms);
    if used_ms > allowance_ms {
        // An administrator has moved the time back or has shortened the list.
        used_ms = 0;
    }
    used_ms += ALLOWANCE_INTERVAL_MS;
    if used_ms > allowance_ms {
        return Err(Rejection::TooFrequent(format!(
            "credential {name} has made too many attachments; try again in a minute"
        )));
    }
    scope.allowance_full_ms = now_ms.saturating_add(used_ms);
    Ok(())
}

/// Checks that a volume's next `grants` add no host that conflicts with an attachment among them.
pub(super) fn check_new_grants(volume: &Volume, grants: &Grants) -> Result<(), Rejection> {
    let name = &volume.name;
    for nqn in grants.hosts().filter(|nqn| volume.grants.lists(nqn)) {
        let Some(attachment) = HostAttachment::parse(nqn) else { continue };
        let mut added = grants.hosts().filter(|nqn| !volume.grants.lists(nqn));
        if Sharing::of(nqn) == Sharing::Exclusive && added.any(|new| !attachment.belongs_to(new)) {
            let host = &attachment.name;
            return Err(Rejection::InUse(format!(
                "volume {name} is attached to host {host}; first detach it there, or run `ashlar volume revoke \
                 {name} {host}`"
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use ashlar_io::Bugs;

    use super::*;
    use crate::credentials::{Credential, CredentialCommand, CredentialRole, HostScope, Secret};
    use crate::fixture::{apply_ok, cluster, id};
    use crate::hosts::Sharing::{Exclusive, Shared};
    use crate::hosts::queries::admission;
    use crate::hosts::{ANY_HOST, HostCommand, KeyType};
    use crate::ids::VolumeId;
    use crate::state::EventKind;
    use crate::{Command, Entry, apply};

    fn volume(number: u128) -> VolumeId {
        VolumeId(id(number))
    }

    fn own_nqn(host: &str) -> String {
        format!("nqn.2014-08.org.example:{host}")
    }

    /// Returns a cluster with two volumes, and credentials `a` and `b` for the first.
    fn cluster_with_hosts() -> State {
        let mut state = cluster(2);
        state.bugs = std::env::var("ASHLAR_BUGS").unwrap_or_default().parse::<Bugs>().expect("names of bugs");
        for name in ["a", "b"] {
            let credential = Credential {
                project: None,
                certificate: name.to_owned(),
                role: CredentialRole::Host,
                expires_at_ms: u64::MAX,
                ttl_s: 0,
                host: Some(HostScope {
                    nqn: own_nqn(name),
                    volumes: [volume(1)].into(),
                    allowance_full_ms: 0,
                }),
                creator: None,
                has_chosen_ttl: None,
            };
            apply_ok(
                &mut state,
                Command::Credential(CredentialCommand::Add { name: name.to_owned(), credential }),
            );
        }
        state
    }

    fn submit(state: &mut State, command: Command) -> Result<(), Rejection> {
        apply(state, &Entry { now_ms: 0, request: None, command }).map(drop)
    }

    fn request(state: &State, host: &str, sharing: Sharing) -> NewAttachment {
        let random = id(state.events.len() as u128);
        NewAttachment {
            volume: volume(1),
            host_nqn: own_nqn(host),
            nqn: HostAttachment::new(host, &own_nqn(host), sharing, random).to_string(),
            read_only: false,
            keys: [(KeyType::Host, Secret("secret".to_owned()))].into(),
            credential: Some(host.to_owned()),
        }
    }

    fn attach_as(state: &mut State, host: &str, sharing: Sharing) -> Result<(), Rejection> {
        let attachment = request(state, host, sharing);
        submit(state, Command::Host(HostCommand::Attach { attachment }))
    }

    fn grant(state: &mut State, host: String) -> Result<(), Rejection> {
        submit(state, Command::Host(HostCommand::Grant(GrantHost::new(volume(1), host))))
    }

    /// Returns the command that completes the revocation.
    fn revoke(state: &mut State, host: &str) -> Command {
        let attachment = state.volumes[&volume(1)].attachment_of(&own_nqn(host)).expect("host is attached");
        let host = attachment.to_string();
        apply_ok(state, Command::Host(HostCommand::Revoke { volume: volume(1), host: host.clone() }));
        Command::Host(HostCommand::CompleteRevocation { volume: volume(1), host })
    }

    #[test]
    fn events_name_the_host_without_its_whole_nqn() {
        let mut state = cluster_with_hosts();
        let earlier = state.events.len();
        attach_as(&mut state, "a", Exclusive).expect("attach");
        let completion = revoke(&mut state, "a");
        apply_ok(&mut state, completion);
        let nqn = "nqn.2014-08.org.nvmexpress:uuid:8329ea62-dee9-8004-916a-b36cca7c3201";
        grant(&mut state, nqn.to_owned()).expect("grant");
        let events = state.events.values().skip(earlier).map(|event| &event.kind);
        let texts = events.filter(|kind| matches!(kind, EventKind::Access { .. })).map(ToString::to_string);
        let name = &state.volumes[&volume(1)].name;
        let expected = [
            format!("volume {name} now allows host a"),
            format!("volume {name} no longer allows host a"),
            format!("volume {name} now allows host nqn.2014-08.org.nvmexpress:uuid:8329ea62…"),
        ];
        assert_eq!(Vec::from_iter(texts), expected);
    }

    #[test]
    fn two_hosts_attach_only_if_both_share() {
        for first in [Exclusive, Shared] {
            for second in [Exclusive, Shared] {
                let mut state = cluster_with_hosts();
                attach_as(&mut state, "a", first).expect("attach to the first host");
                assert_eq!(attach_as(&mut state, "a", second).is_ok(), first == second, "repeat");
                let is_attached = attach_as(&mut state, "b", second).is_ok();
                assert_eq!(is_attached, first == Shared && second == Shared, "{first:?}, {second:?} (C60)");
                assert_eq!(
                    admission::all_hosts(&state).count(),
                    1 + usize::from(is_attached),
                    "keys are left behind"
                );
            }
        }
    }

    #[test]
    fn other_grants_and_exclusive_attachments_exclude_each_other() {
        let pod = format!("nqn.2026-01.io.ashlar:csi.node.{}", id(0));
        for (other, allows_shared) in [(own_nqn("b"), true), (pod, false), (ANY_HOST.to_owned(), false)] {
            let mut state = cluster_with_hosts();
            grant(&mut state, other.clone()).expect("grant access");
            assert!(attach_as(&mut state, "a", Exclusive).is_err(), "{other}");
            assert_eq!(attach_as(&mut state, "a", Shared).is_ok(), allows_shared, "{other}");

            let mut state = cluster_with_hosts();
            grant(&mut state, own_nqn("a")).expect("grant access");
            attach_as(&mut state, "a", Exclusive).expect("a host does not conflict with itself");
            assert!(grant(&mut state, other.clone()).is_err(), "{other}");
        }
    }

    #[test]
    fn volume_passes_to_another_host_only_after_the_fence() {
        let mut state = cluster_with_hosts();
        attach_as(&mut state, "a", Exclusive).expect("attach");
        let completion = revoke(&mut state, "a");
        assert_eq!(admission::all_hosts(&state).count(), 0, "the keys end with the attachment");
        for host in ["a", "b"] {
            assert!(attach_as(&mut state, host, Exclusive).is_err(), "writes may be in flight");
        }
        apply_ok(&mut state, completion);
        attach_as(&mut state, "b", Exclusive).expect("attach after the fence");
    }

    #[test]
    fn credential_attaches_only_its_volumes_to_its_host() {
        let mut state = cluster_with_hosts();
        let own = request(&state, "a", Exclusive);
        let second = NewAttachment { volume: volume(2), ..own.clone() };
        let foreign = NewAttachment { credential: Some("b".to_owned()), ..own };
        for attachment in [second.clone(), foreign] {
            assert!(submit(&mut state, Command::Host(HostCommand::Attach { attachment })).is_err(), "(C60)");
        }
        let update = |add: &[VolumeId], remove: &[VolumeId]| {
            Command::Credential(CredentialCommand::Update {
                name: "a".to_owned(),
                add: add.iter().copied().collect(),
                remove: remove.iter().copied().collect(),
            })
        };
        apply_ok(&mut state, update(&[volume(2)], &[volume(1)]));
        assert!(attach_as(&mut state, "a", Exclusive).is_err());
        apply_ok(&mut state, Command::Host(HostCommand::Attach { attachment: second }));
        assert!(submit(&mut state, update(&[], &[volume(2)])).is_err(), "the host would keep its access");
    }

    #[test]
    fn host_in_a_loop_is_slowed_down() {
        let mut state = cluster_with_hosts();
        for _ in 0..=SPARE_ALLOWANCE {
            attach_as(&mut state, "a", Shared).expect("attach within the allowance");
            let completion = revoke(&mut state, "a");
            apply_ok(&mut state, completion);
        }
        assert!(matches!(attach_as(&mut state, "a", Shared), Err(Rejection::TooFrequent(_))));
        attach_as(&mut state, "b", Shared).expect("each credential has its own allowance");
        state.now_ms += ALLOWANCE_INTERVAL_MS;
        attach_as(&mut state, "a", Shared).expect("attach later");
    }
}
