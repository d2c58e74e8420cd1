//! Logins with one-time links, and the sessions that they start (decision 85).
//!
//! A loopback console issues the links itself, and every session acts as the user who started it. A shared console
//! keeps no sessions. It exchanges the code of a link for the secret of a login, which becomes the cookie, and asks the
//! API whose login that is.

mod denial;
mod links;
mod pages;
mod secret;
mod session_cookie;
mod sessions;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use ashlar_proto::login::{self, generate_secret, is_well_formed, link};
use ashlar_proto::v1::GetCallerResponse;
use axum::extract::Query;
use axum::http::header::SET_COOKIE;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use axum::{Extension, Form, Router};
use parking_lot::Mutex;
use serde::Deserialize;

use self::denial::Denial;
use self::links::LocalLinks;
pub(crate) use self::pages::Refusal;
use self::pages::Remedy;
use self::session_cookie::SessionCookie;
use self::sessions::LocalSessions;
use crate::cluster::{self, CallerError, Cluster, Identity, Mode, expiry_of};

/// How long a logout waits to learn whose login it ends. Only its response can remove the cookie.
const LOGOUT_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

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
    origins: Vec<String>,
    cookie: SessionCookie,
    local_links: Mutex<LocalLinks>,
    local_sessions: Mutex<LocalSessions>,
}

impl From<CallerError> for Denial {
    fn from(error: CallerError) -> Self {
        match error {
            CallerError::Rejected(reason) => Self::Rejected(reason),
            CallerError::Unavailable(reason) => Self::Unavailable(reason),
            CallerError::NotRevoked { name } => Self::NotRevoked { name },
        }
    }
}

/// The cookie of a new session.
struct NewSession {
    cookie: String,
    /// `None` if the session cannot outlast the console's process.
    lifetime: Option<Duration>,
}

impl Logins {
    pub(crate) fn new(config: Config) -> Self {
        Self(Arc::new(Shared {
            cluster: config.cluster,
            mode: config.mode,
            cookie: SessionCookie::new(&config.origins),
            origins: config.origins,
            local_links: Mutex::default(),
            local_sessions: Mutex::default(),
        }))
    }

    fn origin(&self) -> &str {
        self.0.origins.first().map_or("", String::as_str)
    }

    /// Returns the URL of a new link. Only a console in local mode accepts it.
    pub(crate) fn local_link(&self, now: SystemTime) -> String {
        let code = generate_secret();
        self.0.local_links.lock().issue(&code, now);
        link(self.origin(), &code)
    }

    /// Finds the session of a request, and checks that the API still accepts its user.
    pub(crate) async fn authenticate(&self, headers: &HeaderMap, now: SystemTime) -> Result<Login, Refusal> {
        let cookie = self.0.cookie.read(headers).ok_or_else(|| self.refuse(Denial::NoSession))?;
        let presented = match self.0.mode {
            Mode::Local => {
                let started_at = self.0.local_sessions.lock().started_at(&cookie, now);
                started_at.map(|started_at| login::Login::Local { started_at })
            }
            Mode::Network => login::Login::from_secret(&cookie),
        };
        let presented = presented.ok_or_else(|| self.refuse(Denial::SessionEnded))?;
        let client = self.0.cluster.client(Identity::User(presented));
        let caller = client.caller().await.map_err(|error| self.refuse(error.into()))?;
        // The API cannot tell apart two consoles that were started with the same credential.
        let bound = caller.login.as_ref().and_then(|credential| credential.login.as_ref());
        if self.0.mode == Mode::Network
            && !bound.is_some_and(|bound| self.0.origins.contains(&bound.origin_url))
        {
            return Err(
                self.refuse(Denial::Rejected("it belongs to a console with another address".to_owned()))
            );
        }
        Ok(Login { caller, client, csrf_token: secret::csrf_token(&cookie) })
    }

    fn refuse(&self, denial: Denial) -> Refusal {
        let remedy = match self.0.mode {
            Mode::Local => Remedy::Terminal,
            Mode::Network => Remedy::Create(self.origin().to_owned()),
        };
        Refusal { denial, remedy }
    }

    /// Returns the CSRF token of a request's cookie, whether or not its session is valid.
    pub(crate) fn csrf_token(&self, headers: &HeaderMap) -> Option<String> {
        self.0.cookie.read(headers).map(|cookie| secret::csrf_token(&cookie))
    }

    /// Answers a request that is not logged in. While a logout waits for the cluster, this response to a poll makes
    /// the browser load another page. That abandons the logout, so the cookie is removed here too.
    pub(crate) fn turn_away(&self, headers: &HeaderMap, refusal: Refusal) -> Response {
        match refusal.denial {
            Denial::NotRevoked { .. } => {
                let cookie = self.0.cookie.clear(headers);
                (StatusCode::UNAUTHORIZED, [(SET_COOKIE, cookie)], refusal).into_response()
            }
            _ => refusal.into_response(),
        }
    }

    /// Ends the session of a request, if it has one. Fails if the cluster has not revoked its login yet.
    async fn end_session(&self, headers: &HeaderMap, now: SystemTime) -> Result<(), Denial> {
        let Some(cookie) = self.0.cookie.read(headers) else { return Ok(()) };
        if self.0.mode == Mode::Local {
            self.0.local_sessions.lock().remove(&cookie);
            tracing::info!("logged out");
            return Ok(());
        }
        let login = tokio::time::timeout(LOGOUT_CHECK_TIMEOUT, self.authenticate(headers, now)).await;
        let login = login.map_err(|_| Denial::NotChecked("the cluster did not respond".to_owned()))?;
        let Login { caller, client, .. } = match login {
            Ok(login) => login,
            Err(Refusal { denial: Denial::Unavailable(reason), .. }) => {
                return Err(Denial::NotChecked(reason));
            }
            Err(Refusal { denial: denial @ Denial::NotRevoked { .. }, .. }) => return Err(denial),
            Err(_) => return Ok(()),
        };
        tracing::info!(user = caller.display_name, "logged out");
        let name = caller.login.as_ref().map(|login| login.display_name.clone()).unwrap_or_default();
        client.log_out(name.clone()).await.map_err(|status| {
            tracing::warn!(login = name, error = status.message(), "failed to revoke a login; retrying");
            Denial::NotRevoked { name }
        })
    }

    /// Checks a link without using it up, and without calling the API.
    fn check_link(&self, code: &str, now: SystemTime) -> Result<(), Denial> {
        match self.0.mode {
            Mode::Local => self.0.local_links.lock().check(code, now),
            Mode::Network if is_well_formed(code) => Ok(()),
            Mode::Network => Err(Denial::InvalidLink),
        }
    }

    /// Uses up a link.
    async fn start_session(&self, code: &str, now: SystemTime) -> Result<NewSession, Denial> {
        if self.0.mode == Mode::Local {
            self.0.local_links.lock().redeem(code, now)?;
            let cookie = generate_secret();
            self.0.local_sessions.lock().insert(&cookie, now);
            tracing::info!("logged in");
            return Ok(NewSession { cookie, lifetime: None });
        }
        self.check_link(code, now)?;
        let redeemed = self.0.cluster.redeem(code, &self.0.origins).await?;
        let lifetime = expiry_of(redeemed.credential.as_ref()).duration_since(now).ok();
        let credential = redeemed.credential.unwrap_or_default();
        let user = credential.login.unwrap_or_default().user;
        tracing::info!(user, login = credential.display_name, "logged in");
        Ok(NewSession { cookie: redeemed.secret, lifetime })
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
        Err(Denial::NoSession | Denial::UnknownLink) if logins.authenticate(&headers, now).await.is_ok() => {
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
    let now = SystemTime::now();
    match logins.start_session(&token, now).await {
        Ok(NewSession { cookie, lifetime }) => {
            // The browser is about to lose its previous cookie. A revocation that fails is retried.
            logins.end_session(&headers, now).await.ok();
            let cookie = logins.0.cookie.set(&headers, &cookie, lifetime);
            ([(SET_COOKIE, cookie)], Redirect::to("/")).into_response()
        }
        Err(denial) => logins.refuse(denial).into_response(),
    }
}

async fn log_out(Extension(logins): Extension<Logins>, headers: HeaderMap) -> Response {
    let denial = logins.end_session(&headers, SystemTime::now()).await.err().unwrap_or(Denial::LoggedOut);
    ([(SET_COOKIE, logins.0.cookie.clear(&headers))], logins.refuse(denial)).into_response()
}
