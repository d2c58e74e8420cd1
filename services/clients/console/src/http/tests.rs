//! The middleware, in front of the real routes and a fake API.

use std::net::SocketAddr;

use ashlar_proto::v1::CredentialRole;
use axum::body::{Body, to_bytes};
use axum::http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, COOKIE, HOST, SET_COOKIE};
use axum::http::request::Builder;
use axum::http::{Request, StatusCode};
use axum::response::Response;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tower::ServiceExt as _;

use super::checks::BODY_BYTES_MAX;
use super::limits::LIMITS;
use super::tls::Certificate;
use super::{Access, Config, Console, StartError, Tls};
use crate::assets;
use crate::fake_api::FakeApi;

const PROXY: &str = "https://console.example";

struct Fixture {
    console: Console,
    _directory: TempDir,
}

struct Session {
    cookie: String,
    csrf_token: String,
}

impl Fixture {
    async fn bind(role: CredentialRole, access: Access, urls: &[&str]) -> Result<Self, StartError> {
        let directory = tempfile::tempdir().expect("create directory");
        let api = FakeApi::new(role).serve(directory.path());
        let urls = urls.iter().map(|url| url.parse().expect("parse URL")).collect();
        Ok(Self { console: Console::bind(Config { api, access, urls }).await?, _directory: directory })
    }

    async fn start(role: CredentialRole) -> Self {
        Self::bind(role, Access::Local { port: Some(0) }, &[PROXY]).await.expect("start console")
    }

    async fn send(&self, request: Builder, form: &str) -> Response {
        let request = request.body(Body::from(form.to_owned())).expect("build request");
        let Ok(response) = self.console.router().oneshot(request).await;
        response
    }

    async fn status(&self, request: Builder, form: &str) -> StatusCode {
        self.send(request, form).await.status()
    }

    async fn log_in(&self) -> Session {
        let link = self.console.login_link().expect("a local console has links");
        let (_, form) = link.split_once('?').expect("the link has a token");
        let response = self.send(post("/login"), form).await;
        let cookie = response.headers()[SET_COOKIE].to_str().expect("read cookie");
        let cookie = cookie.split(';').next().expect("the cookie has a value").to_owned();
        let page = self.send(get("/missing").header(COOKIE, &cookie), "").await;
        assert_eq!(page.status(), StatusCode::NOT_FOUND);
        let page = to_bytes(page.into_body(), usize::MAX).await.expect("read page");
        let page = String::from_utf8_lossy(&page);
        let (_, rest) = page.split_once(r#"name="csrf_token" value=""#).expect("the page has a logout form");
        Session { cookie, csrf_token: rest.split('"').next().expect("the token ends").to_owned() }
    }
}

fn get(path: &str) -> Builder {
    Request::get(path).header(HOST, "127.0.0.1:4480")
}

fn post(path: &str) -> Builder {
    get(path).method("POST").header(CONTENT_TYPE, "application/x-www-form-urlencoded")
}

#[tokio::test]
async fn only_host_names_that_another_site_cannot_control_are_served() {
    let fixture = Fixture::start(CredentialRole::Admin).await;
    let status = async |host| fixture.status(Request::get("/healthz").header(HOST, host), "").await;
    for host in ["localhost:9000", "127.0.0.1:1", "[::1]:4480", "192.0.2.1", "Console.Example:8443"] {
        assert_eq!(status(host).await, StatusCode::OK, "{host}");
    }
    for host in ["evil.test:4480", "localhost.evil.test", "127.0.0.1.evil.test", "evil.test@localhost", ""] {
        assert_eq!(status(host).await, StatusCode::MISDIRECTED_REQUEST, "{host}");
    }
    assert_eq!(fixture.status(Request::get("/healthz"), "").await, StatusCode::MISDIRECTED_REQUEST);
}

#[tokio::test]
async fn pages_and_actions_need_a_session() {
    let fixture = Fixture::start(CredentialRole::Admin).await;
    for path in ["/", "/volumes", "/missing", "/login/", "/assets/../volumes", "/actions/create-volume"] {
        assert_eq!(fixture.status(get(path), "").await, StatusCode::UNAUTHORIZED, "{path}");
        assert_eq!(fixture.status(post(path), "").await, StatusCode::UNAUTHORIZED, "{path}");
    }
}

#[tokio::test]
async fn change_from_another_origin_is_refused_even_with_the_token() {
    let fixture = Fixture::start(CredentialRole::Admin).await;
    for (name, value, expected) in [
        ("origin", "https://evil.test", StatusCode::FORBIDDEN),
        ("origin", "http://127.0.0.1:8080", StatusCode::FORBIDDEN),
        ("origin", "http://console.example", StatusCode::FORBIDDEN),
        ("origin", "null", StatusCode::FORBIDDEN),
        ("sec-fetch-site", "same-site", StatusCode::FORBIDDEN),
        ("sec-fetch-site", "cross-site", StatusCode::FORBIDDEN),
        // The port of a tunnel, and a proxy that replaces the host.
        ("origin", "http://127.0.0.1:4480", StatusCode::NOT_FOUND),
        ("origin", PROXY, StatusCode::NOT_FOUND),
    ] {
        let session = fixture.log_in().await;
        let request = post("/missing").header(COOKIE, session.cookie).header(name, value);
        let form = format!("csrf_token={}", session.csrf_token);
        assert_eq!(fixture.status(request, &form).await, expected, "{name}: {value}");
    }
    let login = post("/login").header("origin", "https://evil.test");
    assert_eq!(fixture.status(login, "token=a").await, StatusCode::FORBIDDEN);
}

#[tokio::test]
async fn change_needs_the_token_of_its_own_session() {
    let fixture = Fixture::start(CredentialRole::Admin).await;
    let session = fixture.log_in().await;
    let other = fixture.log_in().await;
    let log_out =
        async |form: &str| fixture.status(post("/logout").header(COOKIE, &session.cookie), form).await;
    for form in ["", "csrf_token=", &format!("csrf_token={}", other.csrf_token)] {
        assert_eq!(log_out(form).await, StatusCode::FORBIDDEN, "{form}");
    }
    let form = format!("csrf_token={}", session.csrf_token);
    let oversized = format!("{form}&name={}", "a".repeat(BODY_BYTES_MAX));
    assert_eq!(log_out(&oversized).await, StatusCode::PAYLOAD_TOO_LARGE);
    assert!(!log_out(&form).await.is_client_error());
    assert_eq!(fixture.status(get("/").header(COOKIE, &session.cookie), "").await, StatusCode::UNAUTHORIZED);
}

#[tokio::test]
async fn viewer_is_refused_actions() {
    let fixture = Fixture::start(CredentialRole::Viewer).await;
    let session = fixture.log_in().await;
    let form = format!("csrf_token={}", session.csrf_token);
    for request in [get("/actions/create-volume"), post("/actions/create-volume")] {
        assert_eq!(
            fixture.status(request.header(COOKIE, &session.cookie), &form).await,
            StatusCode::FORBIDDEN
        );
    }
}

#[tokio::test]
async fn every_response_has_the_policy_and_only_current_assets_are_cached() {
    let fixture = Fixture::start(CredentialRole::Admin).await;
    for request in [get("/"), get("/login"), get("/assets/console.js?v=old"), Request::get("/")] {
        let response = fixture.send(request, "").await;
        assert_eq!(response.headers()[CACHE_CONTROL], "no-store");
        assert!(response.headers().contains_key(CONTENT_SECURITY_POLICY));
    }
    for url in [assets::stylesheet_url(), assets::script_url(), assets::icon_url()] {
        let response = fixture.send(get(url), "").await;
        assert!(response.headers()[CACHE_CONTROL].as_bytes().ends_with(b"immutable"), "{url}");
    }
}

#[tokio::test]
async fn unsafe_or_unusable_configuration_is_refused() {
    let network = |listen: &str, tls| Access::Network { listen: listen.parse().expect("parse address"), tls };
    let refusal = async |role, access| Fixture::bind(role, access, &[]).await.err();
    let unencrypted = refusal(CredentialRole::Console, network("192.0.2.1:0", Tls::Disabled)).await;
    assert!(matches!(unencrypted, Some(StartError::TlsRequired(_))), "{unencrypted:?}");
    let as_admin = refusal(CredentialRole::Admin, network("127.0.0.1:0", Tls::SelfSigned)).await;
    assert!(matches!(as_admin, Some(StartError::ConsoleRoleRequired)), "{as_admin:?}");
    let local = refusal(CredentialRole::Console, Access::Local { port: Some(0) }).await;
    assert!(matches!(local, Some(StartError::UserRoleRequired)), "{local:?}");
}

#[tokio::test]
async fn plain_request_to_the_tls_port_gets_an_explanation_and_no_page() {
    let listener =
        tokio::net::TcpListener::bind(SocketAddr::from(([127, 0, 0, 1], 0))).await.expect("listen");
    let certificate = Certificate::self_signed(vec!["localhost".to_owned()]).expect("generate certificate");
    let router = axum::Router::new().fallback(|| async { "page" });
    let client = async {
        let mut stream = TcpStream::connect(listener.local_addr()?).await?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await.map(|_| response)
    };
    let response = tokio::select! {
        never = ashlar_http::serve(&listener, Some(&certificate), router, LIMITS) => match never {},
        response = client => response.expect("send request"),
    };
    assert!(response.starts_with("HTTP/1.0 400") && response.contains("https://"), "{response}");
}
