//! Creates, redeems and ends the logins to web consoles (decision 85). The state gets only hashes of their secrets.

use std::time::Duration;

use ashlar_control::Command;
use ashlar_control::credentials::{CredentialCommand, NewLogin, find_login};
use ashlar_control::state::State;
use ashlar_control_server::clock::now_ms;
use ashlar_control_server::pki::fingerprint;
use ashlar_proto::login::generate_secret;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::{CreateLoginRequest, EndLoginRequest, RedeemLoginRequest};
use ashlar_workflows as workflows;
use tonic::{Code, Request, Status};
use url::Url;

use crate::authorization::{client_certificate, login};
use crate::context::Api;

/// Default lifetime of a login: a working day.
const TTL_S: i64 = 12 * 3600;

/// Maximum lifetime, which bounds how long a forgotten browser has access.
const TTL_DAYS_MAX: i64 = 90;

/// How long a call waits for an election. A user in front of a browser should soon learn that there is no quorum.
const LEADER_PATIENCE: Duration = Duration::from_secs(3);

/// Random digits in the name of a login.
const NAME_DIGITS: usize = 12;

/// Returns the current state, or says what to do without a quorum.
async fn current_state(api: &Api) -> Result<State, Status> {
    match api.plane.unless_leaderless(LEADER_PATIENCE, api.plane.read(State::clone)).await {
        Some(Ok(state)) => Ok(state),
        Some(Err(status)) if status.code() != Code::Unavailable => Err(status),
        _ => Err(Reason::NoLeader.status(
            "the control plane has no quorum, so logins can neither start nor be revoked; existing ones keep \
             working, and so does `ashlar console` on a node",
        )),
    }
}

/// Returns the fingerprint of the caller's certificate.
fn caller<T>(request: &Request<T>) -> Result<String, Status> {
    client_certificate(request).map(fingerprint).ok_or_else(|| {
        Reason::InvalidField.status(
            "a login belongs to a credential, and a node's socket has none; run `ashlar credential create NAME FILE \
             --role admin` (or `viewer`) and pass `--api FILE`, or run `ashlar console`, which needs no credential",
        )
    })
}

fn is_origin(text: &str) -> bool {
    Url::parse(text).is_ok_and(|url| {
        ["https", "http"].contains(&url.scheme()) && url.origin().ascii_serialization() == text
    })
}

/// Returns the code of the new login.
pub(super) async fn create(api: &Api, request: &Request<CreateLoginRequest>) -> Result<String, Status> {
    let certificate = caller(request)?;
    let CreateLoginRequest { origin_url, ttl } = request.get_ref();
    if !is_origin(origin_url) {
        return Err(
            Reason::InvalidField.status("origin_url: expected one such as https://console.example:4480")
        );
    }
    let seconds = ttl.map_or(TTL_S, |ttl| ttl.seconds);
    if !(1..=TTL_DAYS_MAX * 24 * 3600).contains(&seconds) {
        return Err(Reason::InvalidField.status(format!("ttl: must be between 1 s and {TTL_DAYS_MAX} days")));
    }
    current_state(api).await?;
    let code = generate_secret();
    let new = NewLogin {
        name: format!("login.{}", &generate_secret()[..NAME_DIGITS]),
        certificate,
        origin: origin_url.clone(),
        ttl_s: seconds.unsigned_abs(),
        code_hash: fingerprint(code.as_bytes()),
    };
    workflows::submit(api, Command::Credential(CredentialCommand::AddLogin(new))).await?;
    Ok(code)
}

fn unknown_code() -> Status {
    Reason::BadCredential.status("this link has been used, has expired or was revoked")
}

/// Returns the secret of the login. The code stays unused if the console may not serve it.
pub(super) async fn redeem(api: &Api, request: &Request<RedeemLoginRequest>) -> Result<String, Status> {
    let certificate = caller(request)?;
    let RedeemLoginRequest { code, origin_urls } = request.get_ref();
    let code_hash = fingerprint(code.as_bytes());
    // Anyone who reaches a console can submit a code, so only a genuine one gets into the log.
    let state = current_state(api).await?;
    let unused = find_login(&state, &code_hash, now_ms()).filter(|found| found.console().is_none());
    let unused = unused.ok_or_else(unknown_code)?;
    if !origin_urls.contains(&unused.origin) {
        return Err(Reason::BadCredential.status("this link was created for a console with another address"));
    }
    let user = state.credentials.get(&unused.user).ok_or_else(unknown_code)?;
    login::restrict(user.clone(), api.scope.limit())?;
    let secret = generate_secret();
    let command = CredentialCommand::RedeemLogin {
        code_hash,
        secret_hash: fingerprint(secret.as_bytes()),
        certificate,
    };
    match workflows::submit(api, Command::Credential(command)).await {
        Ok(()) => Ok(secret),
        // Another browser was faster.
        Err(status) if status.code() == Code::NotFound => Err(unknown_code()),
        Err(status) => Err(status),
    }
}

pub(super) async fn end(api: &Api, request: &Request<EndLoginRequest>) -> Result<(), Status> {
    let Some(own) = login::shared_login(request) else {
        return Err(Reason::InvalidField.status("the call has no login; use `ashlar credential delete`"));
    };
    current_state(api).await?;
    workflows::submit(
        api,
        Command::Credential(CredentialCommand::Remove { name: own.name.clone(), successor: None }),
    )
    .await
}
