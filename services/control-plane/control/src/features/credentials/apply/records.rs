//! Commands for management API credentials.

use std::collections::BTreeSet;

use super::logins;
use crate::credentials::Credential;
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
    let now_ms = state.now_ms;
    state
        .credentials
        .retain(|_, existing| existing.expires_at_ms.saturating_add(EXPIRED_RETENTION_MS) > now_ms);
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
    // The logins of an expired credential must not pass to its successor.
    logins::remove_expired(state);
    state.credentials.insert(name.to_owned(), credential);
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

pub(super) fn remove(state: &mut State, name: &str) -> Result<(), Rejection> {
    let is_login = state.logins.values().any(|login| login.name == name);
    if !is_login && state.credentials.remove(&name.to_owned()).is_none() {
        return Err(Rejection::NotFound(format!("credential {name}")));
    }
    state.logins.retain(|_, login| login.name != name && login.user != name && login.console() != Some(name));
    Ok(())
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::credentials::{CredentialCommand, CredentialRole, state};
    use crate::{Command, Entry, apply};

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
                },
            })
        };
        let mut submit = |now_ms, command| apply(&mut state, &Entry { now_ms, request: None, command }).err();
        assert_eq!(submit(5, add("a", 10)), None);
        assert_eq!(submit(5, add("b", 20)), None);
        assert_eq!(submit(9, add("a", 30)), Some(Rejection::AlreadyExists("credential a".to_owned())));
        let remove = Command::Credential(CredentialCommand::Remove { name: "b".to_owned() });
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
