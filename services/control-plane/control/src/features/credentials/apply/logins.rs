//! Commands for logins to web consoles.

use crate::credentials::{Credential, Login, LoginStage, NewLogin, authenticate, find_login};
use crate::state::{Rejection, State};

/// Maximum number of logins of one credential, enough for all browsers of a user. Another one replaces one of them.
const USER_LOGINS_MAX: usize = 16;

/// The same for all credentials that are limited to one project, whose administrators can create more credentials.
const PROJECT_LOGINS_MAX: usize = 256;

/// How long a code can be used. Enough to carry a link from a terminal to a browser on another machine.
const CODE_LIFETIME_MS: u64 = 10 * 60 * 1000;

pub(super) fn remove_expired(state: &mut State) {
    let now_ms = state.now_ms;
    state.logins.retain(|_, login| !login.has_expired(now_ms));
}

fn find_caller(state: &State, certificate: &str) -> Result<(String, Credential), Rejection> {
    let found = authenticate(state, certificate, state.now_ms)
        .and_then(|(name, _)| state.credentials.get(&name).map(|credential| (name, credential.clone())));
    found.ok_or_else(|| Rejection::NotFound("the caller's credential".to_owned()))
}

fn check_project_limit(state: &State, project: &str) -> Result<(), Rejection> {
    let unexpired = state.logins.values().filter(|login| !login.has_expired(state.now_ms));
    let users = unexpired.filter_map(|login| state.credentials.get(&login.user));
    if users.filter(|user| user.project.as_deref() == Some(project)).count() >= PROJECT_LOGINS_MAX {
        return Err(Rejection::QuotaExceeded(format!(
            "project {project} has reached its limit of {PROJECT_LOGINS_MAX} logins; see `ashlar credential list`, \
             and delete unused ones"
        )));
    }
    Ok(())
}

pub(super) fn add(state: &mut State, new: &NewLogin) -> Result<(), Rejection> {
    let now_ms = state.now_ms;
    let (user, credential) = find_caller(state, &new.certificate)?;
    if state.logins.values().any(|login| login.name == new.name) {
        return Err(Rejection::AlreadyExists(format!("credential {}", new.name)));
    }
    let own = Vec::from_iter(
        state.logins.iter().filter(|(_, login)| login.user == user && !login.has_expired(now_ms)),
    );
    if own.len() >= USER_LOGINS_MAX {
        // Unused codes sort first, so that creating many links ends at most one login that is in use.
        let replaced = own.iter().min_by_key(|(_, login)| (login.started_at_ms(), login.expires_at_ms));
        if let Some(hash) = replaced.map(|(hash, _)| (*hash).clone()) {
            state.logins.remove(&hash);
        }
    } else if let Some(project) = &credential.project {
        check_project_limit(state, project)?;
    }
    remove_expired(state);
    let login = Login {
        name: new.name.clone(),
        user,
        origin: new.origin.clone(),
        expires_at_ms: now_ms.saturating_add(new.ttl_s.saturating_mul(1000)).min(credential.expires_at_ms),
        stage: LoginStage::Unused { code_expires_at_ms: now_ms.saturating_add(CODE_LIFETIME_MS) },
    };
    state.logins.insert(new.code_hash.clone(), login);
    Ok(())
}

/// Of several commands with the same code, the first in the log succeeds.
pub(super) fn redeem(
    state: &mut State,
    code_hash: &str,
    secret_hash: &str,
    certificate: &str,
) -> Result<(), Rejection> {
    let (console, credential) = find_caller(state, certificate)?;
    let unused = find_login(state, code_hash, state.now_ms).filter(|login| login.console().is_none());
    let mut login = unused.cloned().ok_or_else(|| Rejection::NotFound("login code".to_owned()))?;
    login.expires_at_ms = login.expires_at_ms.min(credential.expires_at_ms);
    login.stage = LoginStage::Active { console, started_at_ms: state.now_ms };
    state.logins.remove(&code_hash.to_owned());
    state.logins.insert(secret_hash.to_owned(), login);
    Ok(())
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::credentials::CredentialRole;
    use crate::credentials::apply::records;

    const DAY_MS: u64 = 24 * 3600 * 1000;

    fn credential(name: &str, days: u64) -> Credential {
        Credential {
            certificate: name.to_owned(),
            role: CredentialRole::Viewer,
            expires_at_ms: days * DAY_MS,
            ttl_s: 0,
            host: None,
            project: None,
            creator: None,
            has_chosen_ttl: None,
        }
    }

    fn cluster() -> State {
        let mut state = State::new(Uuid::nil());
        for (name, days) in [("alice", 100), ("bob", 5), ("web", 100), ("brief", 2)] {
            state.credentials.insert(name.to_owned(), credential(name, days));
        }
        state
    }

    /// Adds a login for 30 days, whose code is its name.
    fn create(state: &mut State, name: &str, user: &str) -> Result<(), Rejection> {
        let new = NewLogin {
            name: name.to_owned(),
            certificate: user.to_owned(),
            origin: "https://console".to_owned(),
            ttl_s: 30 * DAY_MS / 1000,
            code_hash: name.to_owned(),
        };
        add(state, &new)
    }

    fn log_in(state: &mut State, name: &str, user: &str, console: &str) {
        create(state, name, user).expect("create login");
        redeem(state, name, &format!("secret {name}"), console).expect("redeem code");
    }

    fn names(state: &State) -> Vec<&str> {
        state.logins.values().map(|login| login.name.as_str()).collect()
    }

    #[test]
    fn code_works_once_and_expires() {
        let mut state = cluster();
        log_in(&mut state, "a", "alice", "web");
        assert!(redeem(&mut state, "a", "again", "web").is_err());
        assert!(redeem(&mut state, "secret a", "again", "brief").is_err(), "a secret is not a code");
        create(&mut state, "b", "alice").expect("create login");
        state.now_ms += CODE_LIFETIME_MS;
        assert!(redeem(&mut state, "b", "late", "web").is_err());
        create(&mut state, "c", "bob").expect("create login");
        assert_eq!(names(&state), ["c", "a"]);
    }

    #[test]
    fn login_outlives_neither_its_user_nor_its_console() {
        let mut state = cluster();
        log_in(&mut state, "a", "alice", "web");
        log_in(&mut state, "b", "bob", "web");
        log_in(&mut state, "c", "alice", "brief");
        let days = Vec::from_iter(state.logins.values().map(|login| login.expires_at_ms / DAY_MS));
        assert_eq!(days, [30, 5, 2]);
        assert!(find_login(&state, "secret a", 30 * DAY_MS - 1).is_some());
        assert!(find_login(&state, "secret a", 30 * DAY_MS).is_none());
        for (deleted, left) in [("a", ["b", "c"]), ("bob", ["a", "c"]), ("brief", ["a", "b"])] {
            let mut state = state.clone();
            records::remove(&mut state, deleted, None).expect("remove credential");
            assert_eq!(names(&state), left);
        }
        state.now_ms = 5 * DAY_MS;
        records::add(&mut state, "bob", &credential("successor", 100)).expect("reuse name");
        assert_eq!(names(&state), ["a"]);
    }

    #[test]
    fn logins_of_a_user_replace_only_each_other_and_unused_ones_first() {
        let mut state = cluster();
        log_in(&mut state, "other", "bob", "web");
        for index in 0..USER_LOGINS_MAX {
            state.now_ms += 1;
            log_in(&mut state, &index.to_string(), "alice", "web");
        }
        for name in ["first link", "second link"] {
            create(&mut state, name, "alice").expect("create login");
        }
        let names = names(&state);
        assert_eq!(names.len(), USER_LOGINS_MAX + 1);
        let kept = ["other", "0", "1", "first link", "second link"].map(|name| names.contains(&name));
        assert_eq!(kept, [true, false, true, false, true]);
    }

    #[test]
    fn project_at_its_limit_does_not_keep_others_from_logging_in() {
        let mut state = cluster();
        for index in 0..=PROJECT_LOGINS_MAX {
            let name = format!("user {index}");
            let limited = Credential { project: Some("red".to_owned()), ..credential(&name, 1) };
            state.credentials.insert(name.clone(), limited);
            assert_eq!(create(&mut state, &index.to_string(), &name).is_ok(), index < PROJECT_LOGINS_MAX);
        }
        log_in(&mut state, "a", "alice", "web");
    }
}
