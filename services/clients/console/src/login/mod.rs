//! Logins with one-time links, and the sessions that they start (decision 85).
//!
//! In local mode, the console issues the links itself, and every session acts as whoever started the console. In
//! network mode, a link is a delegation that a user has signed. The console cannot tell whether that is genuine, so it
//! asks the API who the caller is: at the login, and again for every request.

mod denial;
mod links;
mod pages;
mod secret;
mod session_cookie;
mod sessions;

use std::sync::Arc;
use std::time::SystemTime;

use ashlar_client::login_link::link;
use ashlar_proto::delegation::{Delegation, LIFETIME_MAX};
use ashlar_proto::v1::GetCallerResponse;
use axum::extract::Query;
use axum::http::HeaderMap;
use axum::http::header::SET_COOKIE;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use axum::{Extension, Form, Router};
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::sync::Semaphore;

use self::denial::Denial;
use self::links::{LocalLinks, SignedLinks};
pub(crate) use self::pages::Refusal;
use self::pages::Remedy;
use self::session_cookie::SessionCookie;
use self::sessions::{Session, Sessions};
use crate::cluster::{self, CallerError, Cluster, Identity, LOCAL_USER, Mode};

/// Maximum number of links that the API verifies at the same time. Anyone who reaches the console can submit one.
/// The others wait in order, one per connection, so that forged links delay a genuine one but cannot displace it.
const VERIFICATIONS_MAX: usize = 16;

pub(crate) struct Config {
    pub(crate) cluster: Cluster,
    pub(crate) mode: Mode,
    /// The origins under which browsers reach the console. The first is used in links and instructions.
    pub(crate) origins: Vec<String>,
}

/// What a request with a valid session may use.
pub(crate) struct Login {
    pub(crate) caller: Arc<GetCallerResponse>,
    pub(crate) client: cluster::Client,
    pub(crate) csrf_token: String,
}

/// The links and sessions of a console.
#[derive(Clone)]
pub(crate) struct Logins(Arc<Shared>);

struct Shared {
    cluster: Cluster,
    mode: Mode,
    origin: String,
    cookie: SessionCookie,
    local_links: Mutex<LocalLinks>,
    signed_links: Mutex<SignedLinks>,
    sessions: Mutex<Sessions>,
    verifications: Semaphore,
}

impl From<CallerError> for Denial {
    fn from(error: CallerError) -> Self {
        match error {
            CallerError::Rejected(reason) => Self::Rejected(reason),
            CallerError::Unavailable(reason) => Self::Unavailable(reason),
        }
    }
}

impl Logins {
    /// Links that were signed before `now` are refused.
    pub(crate) fn new(config: Config, now: SystemTime) -> Self {
        Self(Arc::new(Shared {
            cluster: config.cluster,
            mode: config.mode,
            origin: config.origins.first().cloned().unwrap_or_default(),
            cookie: SessionCookie::new(&config.origins),
            local_links: Mutex::default(),
            signed_links: Mutex::new(SignedLinks::new(config.origins, now)),
            sessions: Mutex::default(),
            verifications: Semaphore::new(VERIFICATIONS_MAX),
        }))
    }

    /// Returns the URL of a new link. Only a console in local mode accepts it.
    pub(crate) fn local_link(&self, now: SystemTime) -> String {
        let token = secret::generate();
        self.0.local_links.lock().issue(&token, now);
        link(&self.0.origin, &token)
    }

    /// Finds the session of a request, and ends it if the API no longer accepts its user.
    pub(crate) async fn authenticate(&self, headers: &HeaderMap, now: SystemTime) -> Result<Login, Refusal> {
        let cookie = self.0.cookie.read(headers).ok_or_else(|| self.refuse(Denial::NoSession))?;
        let session = self.0.sessions.lock().get(&cookie, now).cloned();
        let session = session.ok_or_else(|| self.refuse(Denial::SessionEnded))?;
        let client = self.0.cluster.client(session.identity);
        match client.caller().await {
            Ok(caller) => Ok(Login { caller, client, csrf_token: session.csrf_token }),
            Err(error) => {
                if let CallerError::Rejected(reason) = &error {
                    self.0.sessions.lock().remove(&cookie);
                    tracing::info!(user = session.user, reason, "session ended");
                }
                Err(self.refuse(error.into()))
            }
        }
    }

    fn refuse(&self, denial: Denial) -> Refusal {
        let remedy = match self.0.mode {
            Mode::Local => Remedy::Terminal,
            Mode::Network => Remedy::Sign(self.0.origin.clone()),
        };
        Refusal { denial, remedy }
    }

    fn has_session(&self, headers: &HeaderMap, now: SystemTime) -> bool {
        self.0.cookie.read(headers).is_some_and(|cookie| self.0.sessions.lock().get(&cookie, now).is_some())
    }

    fn end_session(&self, headers: &HeaderMap) -> Option<Session> {
        let cookie = self.0.cookie.read(headers)?;
        self.0.sessions.lock().remove(&cookie)
    }

    /// Checks a link without using it up, and without calling the API.
    fn check_link(&self, token: &str, now: SystemTime) -> Result<(), Denial> {
        match self.0.mode {
            Mode::Local => self.0.local_links.lock().check(token, now),
            Mode::Network => {
                let delegation = Delegation::parse(token.as_bytes())?;
                self.0.signed_links.lock().check(delegation.terms(), now)
            }
        }
    }

    fn redeem_local_link(&self, token: &str, now: SystemTime) -> Result<Session, Denial> {
        self.0.local_links.lock().redeem(token, now)?;
        Ok(Session {
            user: LOCAL_USER.to_owned(),
            identity: Identity::Local,
            csrf_token: secret::generate(),
            started_at: now,
            expires_at: now + LIFETIME_MAX,
        })
    }

    /// The link stays unused if the cluster cannot be reached.
    async fn redeem_signed_link(&self, token: &str, now: SystemTime) -> Result<Session, Denial> {
        let delegation = Delegation::parse(token.as_bytes())?;
        let terms = delegation.terms();
        self.0.signed_links.lock().check(terms, now)?;
        let _permit = self.0.verifications.acquire().await.map_err(|_| Denial::Busy)?;
        let identity = Identity::Delegated(delegation.clone());
        let caller = self.0.cluster.client(identity.clone()).caller().await?;
        self.0.signed_links.lock().redeem(terms, &caller.display_name, now)?;
        Ok(Session {
            user: caller.display_name.clone(),
            identity,
            csrf_token: secret::generate(),
            started_at: now,
            expires_at: terms.expires_at,
        })
    }

    /// Uses up a link, and returns the cookie value of the new session. It replaces the browser's previous session.
    async fn log_in(&self, token: &str, headers: &HeaderMap, now: SystemTime) -> Result<String, Denial> {
        let session = match self.0.mode {
            Mode::Local => self.redeem_local_link(token, now)?,
            Mode::Network => self.redeem_signed_link(token, now).await?,
        };
        self.end_session(headers);
        let user = session.user.clone();
        let cookie = secret::generate();
        self.0.sessions.lock().insert(&cookie, session)?;
        tracing::info!(user, "logged in");
        Ok(cookie)
    }
}

#[derive(Deserialize)]
struct LinkFields {
    token: Option<String>,
}

/// Every request needs [`Logins`] as an extension. `/login` must be reachable without a session.
pub(crate) fn routes() -> Router {
    Router::new().route("/login", get(show_link).post(use_link)).route("/logout", post(log_out))
}

async fn show_link(
    Extension(logins): Extension<Logins>,
    headers: HeaderMap,
    Query(fields): Query<LinkFields>,
) -> Response {
    let now = SystemTime::now();
    let token = fields.token.ok_or(Denial::NoSession);
    match token.and_then(|token| logins.check_link(&token, now).map(|()| token)) {
        Ok(token) => pages::confirmation(&token),
        // The user has opened the link again, from the terminal or from the history.
        Err(Denial::NoSession | Denial::UnknownLink | Denial::UsedLink)
            if logins.has_session(&headers, now) =>
        {
            Redirect::to("/").into_response()
        }
        Err(denial) => logins.refuse(denial).into_response(),
    }
}

async fn use_link(
    Extension(logins): Extension<Logins>,
    headers: HeaderMap,
    Form(fields): Form<LinkFields>,
) -> Response {
    let Some(token) = fields.token else { return logins.refuse(Denial::NoSession).into_response() };
    match logins.log_in(&token, &headers, SystemTime::now()).await {
        Ok(cookie) => {
            ([(SET_COOKIE, logins.0.cookie.set(&headers, &cookie))], Redirect::to("/")).into_response()
        }
        Err(denial) => logins.refuse(denial).into_response(),
    }
}

async fn log_out(Extension(logins): Extension<Logins>, headers: HeaderMap) -> Response {
    if let Some(session) = logins.end_session(&headers) {
        tracing::info!(user = session.user, "logged out");
    }
    ([(SET_COOKIE, logins.0.cookie.clear(&headers))], logins.refuse(Denial::LoggedOut)).into_response()
}
