//! Commands for management API credentials.

use std::collections::BTreeSet;

use super::logins;
use crate::credentials::{Creator, Credential, Revocation};
use crate::ids::VolumeId;
use crate::projects::{self, SharedTable};
use crate::recovery;
use crate::state::{Rejection, State};

/// Maximum number of credentials.
const CREDENTIALS_MAX: u64 = SharedTable::Credentials.rows_max();

/// Maximum number of volumes of a host's credential. Each can take one entry of the host registry.
const HOST_VOLUMES_MAX: usize = 1024;

/// How long an expired credential stays listed, so that operators can see why it is rejected.
const EXPIRED_RETENTION_MS: u64 = 30 * 24 * 3600 * 1000;

pub(super) fn add(state: &mut State, name: &str, credential: &Credential) -> Result<(), Rejection> {
    if let Some(scope) = &credential.host {
        check_volume_count(&scope.volumes)?;
    }
    let mut credential = credential.clone();
    if credential.project.is_none() {
        credential.project = credential.role.default_project().map(str::to_owned);
    }
    check_creator(state, credential.creator.as_ref().map(|creator| &creator.name))?;
    let now_ms = state.now_ms;
    let outdated = state
        .credentials
        .iter()
        .filter(|(_, existing)| existing.expires_at_ms.saturating_add(EXPIRED_RETENTION_MS) <= now_ms);
    for name in Vec::from_iter(outdated.map(|(name, _)| name.clone())) {
        unlink(state, &name);
    }
    if state.credentials.get(name).is_some_and(|existing| existing.expires_at_ms > now_ms) {
        return Err(Rejection::AlreadyExists(format!("credential {name}")));
    }
    if state.credentials.len() as u64 >= CREDENTIALS_MAX {
        let text = format!("limit of {CREDENTIALS_MAX} credentials reached; delete unused ones");
        return Err(Rejection::Invalid(text));
    }
    if let Some(project) = &credential.project {
        projects::check_room(state, SharedTable::Credentials, project)?;
        projects::require(state, project)?;
    }
    // Neither the logins of an expired credential, nor what it has created, must pass to its successor.
    logins::remove_expired(state);
    unlink(state, name);
    state.credentials.insert(name.to_owned(), credential);
    Ok(())
}

/// Rejects what a credential was creating when it was deleted, because that would have escaped its revocation.
pub(crate) fn check_creator(state: &State, creator: Option<&String>) -> Result<(), Rejection> {
    let is_valid = |name| state.credentials.get(name).is_some_and(|found| found.expires_at_ms > state.now_ms);
    match creator {
        Some(name) if !is_valid(name) => Err(Rejection::NotFound("the caller's credential".to_owned())),
        _ => Ok(()),
    }
}

/// Removes one credential. What it has created passes to its creator, so that no gap in a chain hides the rest from a
/// revocation.
fn unlink(state: &mut State, name: &str) {
    let Some(removed) = state.credentials.remove(&name.to_owned()) else { return };
    let is_outlived = !removed.ends_with_creator();
    let heir = removed.creator.map(|creator| creator.name);
    let children = state.credentials.iter().filter_map(|(child, credential)| {
        let own = credential.creator.as_ref().filter(|own| own.name == name)?;
        let creator = heir.clone().map(|name| Creator { name, is_outlived: is_outlived || own.is_outlived });
        Some((child.clone(), Credential { creator, ..credential.clone() }))
    });
    for (child, credential) in Vec::from_iter(children) {
        state.credentials.insert(child, credential);
    }
    let tokens = state.tokens.iter().filter(|(_, token)| token.creator.as_deref() == Some(name));
    for hash in Vec::from_iter(tokens.map(|(hash, _)| hash.clone())) {
        if let Some(token) = state.tokens.get_mut(&hash) {
            token.creator = if is_outlived { None } else { heir.clone() };
        }
    }
}

pub(super) fn renew(
    state: &mut State,
    name: &str,
    certificate: &str,
    expires_at_ms: u64,
    has_chosen_ttl: bool,
) -> Result<(), Rejection> {
    let found = state.credentials.get(name).filter(|credential| credential.certificate == certificate);
    let old = found.cloned().ok_or_else(|| Rejection::NotFound(format!("credential {name}")))?;
    let ttl_s = expires_at_ms.saturating_sub(state.now_ms).div_ceil(1000);
    let renewed = Credential { expires_at_ms, ttl_s, has_chosen_ttl: Some(has_chosen_ttl), ..old };
    state.credentials.insert(name.to_owned(), renewed);
    Ok(())
}

fn check_volume_count(volumes: &BTreeSet<VolumeId>) -> Result<(), Rejection> {
    if volumes.len() > HOST_VOLUMES_MAX {
        return Err(Rejection::Invalid(format!("a credential can name at most {HOST_VOLUMES_MAX} volumes")));
    }
    Ok(())
}

/// Changes the volumes of a host's credential, and drops those that no longer exist.
pub(super) fn update(
    state: &mut State,
    name: &str,
    add: &BTreeSet<VolumeId>,
    remove: &BTreeSet<VolumeId>,
) -> Result<(), Rejection> {
    let credential = state.credentials.get(name).cloned();
    let mut credential = credential.ok_or_else(|| Rejection::NotFound(format!("credential {name}")))?;
    let Some(scope) = &mut credential.host else {
        return Err(Rejection::Invalid(format!("credential {name} is not for a host, and has no volumes")));
    };
    for volume in remove.iter().filter_map(|id| state.known_volume(*id)) {
        if let Some(attachment) = volume.attachment_of(&scope.nqn) {
            return Err(Rejection::InUse(format!(
                "volume {0} is attached to that host; first detach it there, or run `ashlar volume revoke {0} {1}`",
                volume.name, attachment.name
            )));
        }
    }
    scope.volumes.extend(add);
    // A restored control plane learns of some volumes only when all nodes have reported.
    let knows_all = recovery::unreported_nodes(state).is_empty();
    scope.volumes.retain(|id| !remove.contains(id) && (!knows_all || state.known_volume(*id).is_some()));
    check_volume_count(&scope.volumes)?;
    state.credentials.insert(name.to_owned(), credential);
    Ok(())
}

pub(super) fn remove(state: &mut State, name: &str, successor: Option<&str>) -> Result<(), Rejection> {
    let is_login = state.logins.values().any(|login| login.name == name);
    if !is_login && !state.credentials.contains_key(name) {
        return Err(Rejection::NotFound(format!("credential {name}")));
    }
    let Revocation { ended, tokens, .. } = Revocation::of(state, name, successor);
    state.tokens.retain(|hash, _| !tokens.contains(hash));
    for name in &ended {
        unlink(state, name);
    }
    state.logins.retain(|_, login| {
        login.name != name
            && !ended.contains(&login.user)
            && login.console().is_none_or(|console| !ended.contains(console))
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::cluster::ClusterCommand;
    use crate::credentials::CredentialRole::{Admin, Console, CsiNode, Host, Viewer};
    use crate::credentials::{CredentialCommand, CredentialRole, DEFAULT_TTL_S, state};
    use crate::fixture::apply_ok;
    use crate::{Command, Entry, apply};

    const YEAR_MS: u64 = DEFAULT_TTL_S * 1000;

    fn credential(role: CredentialRole, creator: Option<(&str, bool)>) -> Credential {
        Credential {
            certificate: "key".to_owned(),
            role,
            expires_at_ms: YEAR_MS,
            ttl_s: DEFAULT_TTL_S,
            host: None,
            project: None,
            creator: creator.map(|(name, is_outlived)| Creator { name: name.to_owned(), is_outlived }),
            has_chosen_ttl: Some(false),
        }
    }

    fn family() -> State {
        let mut state = State::new(Uuid::nil());
        for (name, role, creator) in [
            ("alice", Admin, None),
            ("child", Admin, Some(("alice", false))),
            ("grandchild", Viewer, Some(("child", false))),
            ("successor", Admin, Some(("alice", true))),
            ("of-successor", Viewer, Some(("successor", false))),
            ("host", Host, Some(("child", false))),
            ("web", Console, Some(("alice", false))),
            ("worker", CsiNode, Some(("alice", false))),
        ] {
            add(&mut state, name, &credential(role, creator)).expect(name);
        }
        for name in ["child", "successor"] {
            let creator = Some(name.to_owned());
            let token = ClusterCommand::AddToken { hash: name.to_owned(), expires_at_ms: YEAR_MS, creator };
            apply_ok(&mut state, Command::Cluster(token));
        }
        state
    }

    #[test]
    fn deletion_ends_the_tokens_and_the_people_that_a_credential_has_created() {
        let mut state = family();
        renew(&mut state, "alice", "key", 2 * YEAR_MS, false).expect("renew credential");
        assert_eq!(
            Vec::from_iter(Revocation::of(&state, "alice", None).kept),
            ["host", "successor", "web", "worker"]
        );
        remove(&mut state, "alice", None).expect("remove credential");
        assert_eq!(
            Vec::from_iter(state.credentials.keys()),
            ["host", "of-successor", "successor", "web", "worker"]
        );
        assert_eq!(Vec::from_iter(state.tokens.keys()), ["successor"]);
        assert!(add(&mut state, "late", &credential(Admin, Some(("alice", false)))).is_err());
    }

    #[test]
    fn successor_takes_the_place_of_the_credential_that_it_deletes() {
        let mut state = family();
        remove(&mut state, "child", Some("grandchild")).expect("remove credential");
        assert_eq!(Vec::from_iter(Revocation::of(&state, "alice", None).ended), ["alice", "grandchild"]);
    }

    #[test]
    fn expired_credential_hides_nothing_from_the_revocation_of_its_creator() {
        for (name, now_ms) in [("child", 1), ("other", 1 + EXPIRED_RETENTION_MS)] {
            let mut state = family();
            renew(&mut state, "child", "key", 1, true).expect("renew credential");
            state.now_ms = now_ms;
            add(&mut state, name, &credential(Admin, None)).expect("add credential");
            let Revocation { ended, kept, tokens } = Revocation::of(&state, "alice", None);
            assert_eq!(Vec::from_iter(ended), ["alice", "grandchild"]);
            assert!(kept.contains("host") && tokens.contains("child"), "{name}");
        }
    }

    #[test]
    fn namesake_of_an_expired_credential_inherits_nothing() {
        let mut state = family();
        renew(&mut state, "child", "key", 2 * YEAR_MS, false).expect("renew credential");
        state.now_ms = YEAR_MS;
        let namesake = Credential { certificate: "other".to_owned(), ..credential(Admin, None) };
        add(&mut state, "alice", &namesake).expect("reuse name");
        assert_eq!(Vec::from_iter(Revocation::of(&state, "alice", None).ended), ["alice"]);
        assert!(renew(&mut state, "alice", "key", 2 * YEAR_MS, false).is_err());
    }

    #[test]
    fn only_a_host_with_the_default_lifetime_renews_itself() {
        for (role, has_chosen_ttl, ttl_s, renews) in [
            (Host, Some(false), 60, true),
            (Host, Some(true), DEFAULT_TTL_S, false),
            (Host, None, DEFAULT_TTL_S, true),
            (Host, None, 60, false),
            (Admin, Some(false), DEFAULT_TTL_S, false),
        ] {
            let credential = Credential { has_chosen_ttl, ttl_s, ..credential(role, None) };
            assert!(!credential.is_due_for_renewal(YEAR_MS / 3));
            assert_eq!(credential.is_due_for_renewal(YEAR_MS / 3 * 2), renews, "{credential:?}");
        }
    }

    #[test]
    fn credential_is_valid_until_expired_or_removed() {
        let mut state = State::new(Uuid::nil());
        let add = |name: &str, expires_at_ms| {
            Command::Credential(CredentialCommand::Add {
                name: name.to_owned(),
                credential: Credential {
                    certificate: format!("hash of {name}"),
                    role: CredentialRole::Viewer,
                    expires_at_ms,
                    ttl_s: 0,
                    host: None,
                    project: None,
                    creator: None,
                    has_chosen_ttl: None,
                },
            })
        };
        let mut submit = |now_ms, command| apply(&mut state, &Entry { now_ms, request: None, command }).err();
        assert_eq!(submit(5, add("a", 10)), None);
        assert_eq!(submit(5, add("b", 20)), None);
        assert_eq!(submit(9, add("a", 30)), Some(Rejection::AlreadyExists("credential a".to_owned())));
        let remove = Command::Credential(CredentialCommand::Remove { name: "b".to_owned(), successor: None });
        assert_eq!(submit(9, remove.clone()), None);
        assert_eq!(submit(9, remove), Some(Rejection::NotFound("credential b".to_owned())));
        let role =
            |state: &State, now_ms| state::authenticate(state, "hash of a", now_ms).map(|(_, role)| role);
        assert_eq!(role(&state, 9), Some(CredentialRole::Viewer));
        assert_eq!(role(&state, 10), None);
        assert_eq!(state::authenticate(&state, "hash of b", 9), None);
        let renewed = Entry { now_ms: 10, request: None, command: add("a", 30) };
        assert!(apply(&mut state, &renewed).is_ok(), "the name of an expired credential can be reused");
        assert_eq!(role(&state, 10), Some(CredentialRole::Viewer));
    }
}
