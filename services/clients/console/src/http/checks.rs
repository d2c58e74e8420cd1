//! The middleware. Every request passes [`check_request`]; those for pages then pass [`check_session`].

use std::sync::Arc;
use std::time::SystemTime;

use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::header::{self, HeaderName};
use axum::http::{HeaderValue, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use maud::html;
use ring::digest::{SHA256, digest};

use super::limits::LIMITS;
use super::origin::{self, PublicUrl};
use crate::cluster::query;
use crate::context::{Context, Quorum, User};
use crate::login::Logins;
use crate::names::Names;
use crate::view::{self, Page, Section};

/// Limit for a form. It leaves space for pasted certificates.
pub(super) const BODY_BYTES_MAX: usize = 64 << 10;

const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
     connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// `Strict-Transport-Security` is absent because it would apply to every port of the host.
const SECURITY_HEADERS: [(HeaderName, &str); 5] = [
    (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    // Keeps login tokens out of `Referer`. With `no-referrer`, forms would be sent with `Origin: null`.
    (header::REFERRER_POLICY, "strict-origin"),
    (HeaderName::from_static("cross-origin-opener-policy"), "same-origin"),
    (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
];

/// How browsers reach the console.
pub(super) struct Site {
    /// Of the listener: `http` or `https`.
    pub(super) scheme: &'static str,
    pub(super) urls: Vec<PublicUrl>,
}

fn is_read_only(method: &Method) -> bool {
    method == Method::GET || method == Method::HEAD
}

/// Refuses requests that another site has caused, limits the time of the others, and adds the security headers.
pub(super) async fn check_request(State(site): State<Arc<Site>>, request: Request, next: Next) -> Response {
    let method = request.method().clone();
    // Only the path is logged. The query can contain a login token.
    let path = request.uri().path().to_owned();
    let mut response = if !origin::is_known_host(&site.urls, request.headers()) {
        let text =
            "The console is not configured for this host name. Start it with --url set to this address.\n";
        (StatusCode::MISDIRECTED_REQUEST, text).into_response()
    } else if !is_read_only(&method) && !origin::is_same_origin(&site.urls, site.scheme, request.headers()) {
        let text = "The request was refused because it came from another site. If the console is behind a proxy, \
                    start it with --url set to the proxy's address.\n";
        (StatusCode::FORBIDDEN, text).into_response()
    } else {
        let text = "The request timed out. Check whether the change was applied before you try again.\n";
        let outcome = tokio::time::timeout(LIMITS.request_timeout, next.run(request)).await;
        outcome.unwrap_or_else(|_| (StatusCode::GATEWAY_TIMEOUT, text).into_response())
    };
    tracing::debug!(%method, path, status = response.status().as_u16(), "served request");
    let headers = response.headers_mut();
    for (name, value) in SECURITY_HEADERS {
        headers.insert(name, HeaderValue::from_static(value));
    }
    headers.entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
    response
}

/// Requires a session, and its CSRF token with every change. Gives the handler its [`Context`].
pub(super) async fn check_session(State(logins): State<Logins>, request: Request, next: Next) -> Response {
    let (mut parts, mut body) = request.into_parts();
    parts.extensions.insert(logins.clone());
    if parts.uri.path() == "/login" {
        return next.run(Request::from_parts(parts, body)).await;
    }
    // A logout must remove the cookie even if the cluster cannot check it.
    if parts.uri.path() == "/logout"
        && let Some(token) = logins.csrf_token(&parts.headers)
    {
        return match to_bytes(body, BODY_BYTES_MAX).await {
            Ok(form) if has_csrf_token(&form, &token) => {
                next.run(Request::from_parts(parts, Body::empty())).await
            }
            Ok(_) => (StatusCode::FORBIDDEN, "The form does not belong to this session. Reload the page.\n")
                .into_response(),
            Err(_) => too_large(),
        };
    }
    let now = SystemTime::now();
    let login = match logins.authenticate(&parts.headers, now).await {
        Ok(login) => login,
        Err(refusal) => return logins.turn_away(&parts.headers, refusal),
    };
    // The page's own queries start only after these.
    let (health, volumes, trash) = tokio::join!(
        login.client.read_briefly(query::Health),
        login.client.read_briefly(query::Volumes),
        login.client.read_briefly(query::Trash),
    );
    let names = Names::new(
        volumes.value().map(Vec::as_slice).unwrap_or_default(),
        trash.value().map(|trash| trash.volumes.as_slice()).unwrap_or_default(),
    );
    let cx = Context {
        user: User::from(&*login.caller),
        now,
        uri: parts.uri.clone(),
        csrf_token: login.csrf_token,
        cluster: login.client,
        quorum: Quorum::of(&health),
        names: Arc::new(names),
    };
    if parts.uri.path().starts_with("/actions/") && !cx.can_change() {
        let text = "Your credential cannot change the cluster. Log in with an administrator's credential.";
        return forbidden(&cx, "Not allowed", text).await;
    }
    if !is_read_only(&parts.method) {
        let Ok(form) = to_bytes(body, BODY_BYTES_MAX).await else { return too_large() };
        if !has_csrf_token(&form, &cx.csrf_token) {
            let text = "The form does not belong to this session, so nothing was changed. Open it again.";
            return forbidden(&cx, "Form expired", text).await;
        }
        body = Body::from(form);
    }
    parts.extensions.insert(cx);
    next.run(Request::from_parts(parts, body)).await
}

fn too_large() -> Response {
    (StatusCode::PAYLOAD_TOO_LARGE, "The form is too large or incomplete.\n").into_response()
}

fn has_csrf_token(form: &[u8], expected: &str) -> bool {
    // Hashes are compared, so that the time taken says nothing about the token.
    let hash = |token: &str| digest(&SHA256, token.as_bytes());
    let field = url::form_urlencoded::parse(form).find(|(name, _)| name == "csrf_token");
    field.is_some_and(|(_, token)| hash(&token).as_ref() == hash(expected).as_ref())
}

async fn forbidden(cx: &Context, title: &str, text: &str) -> Response {
    let body = view::empty_state(title, text, html! { a.button href="/" { "Go to the overview" } });
    Page::new(Section::Overview, title, body).fixed().http_status(StatusCode::FORBIDDEN).render(cx).await
}
