//! Calls that a web console makes for a user (decision 85).
//!
//! A shared console connects with its own credential, and sends the secret of the user's login with each call. The node
//! looks up the login and both credentials every time, in its local state, so it needs no quorum.

use std::time::Duration;

use ashlar_control::credentials::{Credential, Login, find_login};
use ashlar_control::state::State;
use ashlar_control_server::clock::now_ms;
use ashlar_control_server::pki::fingerprint;
use ashlar_proto::login::{LOGIN_AGE_HEADER, LOGIN_HEADER};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::CreateVolumeRequest;
use axum::http::HeaderMap;
use tonic::{Request, Status};

use super::roles;

/// How long after a login a console may make the changes whose effect outlasts a revocation.
const RECENT_LOGIN: Duration = Duration::from_mins(15);

const DAY_MS: u64 = 24 * 3600 * 1000;

/// A request has this extension if a console makes it for a user.
#[derive(Debug, Clone)]
pub(crate) enum ConsoleLogin {
    /// It has been verified.
    Shared(Login),
    /// A loopback console has all rights of its user, so the age is only as true as the console reports it.
    Local { age: Duration },
}

impl ConsoleLogin {
    /// Returns the session that a loopback console reports. An age that cannot be parsed is not recent.
    pub(crate) fn local(headers: &HeaderMap) -> Option<Self> {
        let seconds = headers.get(LOGIN_AGE_HEADER)?.to_str().ok().and_then(|text| text.parse().ok());
        Some(Self::Local { age: seconds.map_or(Duration::MAX, Duration::from_secs) })
    }

    /// Fails if the method needs a recent login, and this is not one.
    pub(crate) fn check_method(&self, name: &str, now_ms: u64) -> Result<(), Status> {
        roles::action_needing_recent_login(name).map_or(Ok(()), |action| self.check_recent(action, now_ms))
    }

    fn check_recent(&self, action: &str, now_ms: u64) -> Result<(), Status> {
        let age = match self {
            Self::Shared(login) => {
                Duration::from_millis(now_ms.saturating_sub(login.started_at_ms().unwrap_or_default()))
            }
            Self::Local { age } => *age,
        };
        if age < RECENT_LOGIN {
            return Ok(());
        }
        let remedy = match self {
            Self::Shared(login) => {
                // The new login replaces this one in the browser, and should last as long.
                let days = login.expires_at_ms.saturating_sub(now_ms).div_ceil(DAY_MS);
                let ttl = if days > 1 { format!(" --ttl {days}d") } else { String::new() };
                format!("run `ashlar console login {}{ttl}`", login.origin)
            }
            Self::Local { .. } => {
                "press Enter in the terminal of `ashlar console`, or start another".to_owned()
            }
        };
        Err(Reason::LoginTooOld.status(format!(
            "to {action}, you must have logged in within the last {} minutes; for a new link, {remedy}",
            RECENT_LOGIN.as_secs() / 60
        )))
    }
}

/// Returns the hash of the login's secret, if the request has one.
pub(super) fn secret_hash(headers: &HeaderMap) -> Option<String> {
    headers.get(LOGIN_HEADER).map(|secret| fingerprint(secret.as_bytes()))
}

/// Returns the login that the credential named `console` presents, and the credential of its user.
pub(super) fn authenticate(
    state: &State,
    secret_hash: &str,
    console: &str,
    now_ms: u64,
) -> Result<(Login, Credential), Status> {
    let login = find_login(state, secret_hash, now_ms).filter(|login| login.console() == Some(console));
    let found = login.and_then(|login| Some((login.clone(), state.credentials.get(&login.user)?.clone())));
    found.ok_or_else(|| Reason::BadCredential.status("the login has expired or was revoked"))
}

/// The refusal of a login from a caller that is not a console.
pub(crate) fn not_a_console() -> Status {
    Reason::NotAllowed.status(
        "only a credential with the role console can act for users; create one with \
         `ashlar credential create NAME FILE --role console`, and start the console with `--api FILE`",
    )
}

/// Returns the user's credential, limited to the project that the console serves if there is one.
pub(crate) fn restrict(user: Credential, served: Option<&str>) -> Result<Credential, Status> {
    if let (Some(own), Some(served)) = (&user.project, served)
        && own != served
    {
        return Err(Reason::NotAllowed.status(format!("this console does not serve project {own}")));
    }
    let project = user.project.clone().or_else(|| served.map(str::to_owned));
    Ok(Credential { project, ..user })
}

/// The refusal of something that a user can only do directly. `action` is a verb phrase.
pub(crate) fn refusal(action: &str) -> Status {
    Reason::NotAllowed.status(format!("a console cannot {action}; use the `ashlar` command"))
}

/// Returns the login, if a shared console makes the call.
pub(crate) fn shared_login<T>(request: &Request<T>) -> Option<&Login> {
    match request.extensions().get::<ConsoleLogin>()? {
        ConsoleLogin::Shared(login) => Some(login),
        ConsoleLogin::Local { .. } => None,
    }
}

pub(crate) fn is_from_shared_console<T>(request: &Request<T>) -> bool {
    shared_login(request).is_some()
}

/// Fails if a console makes the call for a login that is not recent. `action` is a verb phrase.
pub(crate) fn require_recent<T>(request: &Request<T>, action: &str) -> Result<(), Status> {
    request.extensions().get::<ConsoleLogin>().map_or(Ok(()), |login| login.check_recent(action, now_ms()))
}

fn admits_hosts(volume: &CreateVolumeRequest) -> bool {
    volume.allow_any_host || !volume.host_nqns.is_empty()
}

/// Creating a volume with hosts gives them access, as a grant does.
pub(crate) fn check_new_volume<T>(request: &Request<T>, volume: &CreateVolumeRequest) -> Result<(), Status> {
    if admits_hosts(volume) { require_recent(request, roles::GIVE_ACCESS) } else { Ok(()) }
}

/// Keeps a shared console from opening existing data to hosts by way of a clone or a restore.
pub(crate) fn check_copy<T>(request: &Request<T>, copy: Option<&CreateVolumeRequest>) -> Result<(), Status> {
    let Some(copy) = copy else { return Ok(()) };
    if admits_hosts(copy) && is_from_shared_console(request) {
        return Err(refusal("give hosts access to a copy"));
    }
    check_new_volume(request, copy)
}

#[cfg(test)]
mod tests {
    use ashlar_control::credentials::{CredentialRole, LoginStage};

    use super::*;

    #[test]
    fn login_is_recent_for_fifteen_minutes_and_the_refusal_says_how_to_log_in() {
        let started_at_ms = 1_800_000_000_000;
        let login = ConsoleLogin::Shared(Login {
            name: "login.01".to_owned(),
            user: "alice".to_owned(),
            origin: "https://console".to_owned(),
            expires_at_ms: started_at_ms + 30 * DAY_MS,
            stage: LoginStage::Active { console: "web".to_owned(), started_at_ms },
        });
        let limit_ms = started_at_ms + 15 * 60 * 1000;
        assert!(login.check_method("VolumeService/GrantHost", limit_ms - 1).is_ok());
        assert!(login.check_method("VolumeService/RevokeHost", limit_ms).is_ok());
        let refusal = login.check_method("VolumeService/GrantHost", limit_ms).expect_err("the login is old");
        assert_eq!(Reason::from_status(&refusal), Some(Reason::LoginTooOld));
        assert!(refusal.message().ends_with("`ashlar console login https://console --ttl 30d`"), "{refusal}");
    }

    #[test]
    fn projects_of_the_user_and_of_the_console_both_apply() {
        let limit = |project: Option<&str>, served| {
            let user = Credential {
                certificate: String::new(),
                role: CredentialRole::Admin,
                expires_at_ms: 0,
                ttl_s: 0,
                host: None,
                project: project.map(str::to_owned),
                creator: None,
                has_chosen_ttl: None,
            };
            restrict(user, served).ok().map(|both| both.project)
        };
        let red = Some(Some("red".to_owned()));
        assert_eq!(limit(None, None), Some(None));
        assert_eq!(limit(Some("red"), None), red);
        assert_eq!(limit(None, Some("red")), red);
        assert_eq!(limit(Some("red"), Some("red")), red);
        assert_eq!(limit(Some("red"), Some("green")), None);
    }
}
