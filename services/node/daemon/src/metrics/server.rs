//! HTTP endpoints: `/metrics` for Prometheus and `/healthz` for health checks.

use std::error::Error;
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ashlar_control_server::pki::fingerprint;
use ashlar_control_server::runtimes::run_on;
use ashlar_http::{KeepAlive, Limits};
use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use flate2::Compression;
use flate2::write::GzEncoder;
use tokio::net::TcpListener;
use tokio::runtime::Handle;

use super::{Snapshot, render};

/// Media type of OpenMetrics 1.0 text.
const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

const LIMITS: Limits = Limits {
    // Far more than scrapers and health checks need.
    connections_max: 64,
    // Allows for several retransmissions on a local network.
    header_timeout: Duration::from_secs(5),
    // Exceeds typical scrape timeouts.
    request_timeout: Duration::from_secs(30),
    keep_alive: KeepAlive::Off,
};

/// Provides metrics and health status to the server.
pub trait Source: Send + Sync + 'static {
    /// Returns the current metric values.
    fn snapshot(&self) -> impl Future<Output = Snapshot> + Send;

    /// Returns the reason the node is unhealthy, or `None` if it is healthy.
    fn health_error(&self) -> impl Future<Output = Option<String>> + Send;
}

/// Binds a listener and returns it with the actual address.
///
/// # Errors
/// Fails if the address is in use.
pub fn listen(address: SocketAddr) -> io::Result<(TcpListener, SocketAddr)> {
    let listener = ashlar_control_server::listener::bind(address)?;
    let bound = listener.local_addr()?;
    Ok((listener, bound))
}

/// Serves requests until the runtime shuts down. Only scrapes run on `management`, so that a flood of API calls cannot
/// fail a health check (CONTROL C79).
pub async fn serve<S: Source>(
    listener: TcpListener,
    source: Arc<S>,
    token_file: Option<PathBuf>,
    management: Handle,
) {
    let scrape = async move |source, headers: HeaderMap| {
        if let Some(refusal) = check_token(token_file, &headers).await {
            return refusal;
        }
        metrics_on::<S>(management, source, headers).await
    };
    let router =
        Router::new().route("/metrics", get(scrape)).route("/healthz", get(health::<S>)).with_state(source);
    ashlar_http::serve(&listener, None, router, LIMITS).await;
}

/// Returns the refusal of a scrape that lacks the token. The file is read each time, because Kubernetes fills and
/// replaces it while the node runs.
async fn check_token(token_file: Option<PathBuf>, headers: &HeaderMap) -> Option<Response> {
    let path = token_file?;
    let unauthorized = || {
        let text = "send the token in metrics.token_file as a bearer token\n";
        (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, "Bearer")], text).into_response()
    };
    let credentials =
        headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok()?.split_once(' '));
    let Some((_, presented)) = credentials.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer")) else {
        return Some(unauthorized());
    };
    let read = tokio::task::spawn_blocking(move || ashlar_text_file::read_value(&path)).await;
    match read.unwrap_or_else(|error| Err(error.into())) {
        // Hashes are compared, so that the time taken says nothing about the token.
        Ok(token) => {
            (fingerprint(token.as_bytes()) != fingerprint(presented.trim().as_bytes())).then(unauthorized)
        }
        Err(error) => {
            let text = format!("failed to read metrics.token_file: {error}\n");
            Some((StatusCode::SERVICE_UNAVAILABLE, text).into_response())
        }
    }
}

/// Returns whether the client accepts OpenMetrics. Other parsers reject exemplars.
fn accepts_openmetrics(headers: &HeaderMap) -> bool {
    let accepted = headers.get_all(header::ACCEPT).into_iter().filter_map(|value| value.to_str().ok());
    accepted.into_iter().any(|accepted| accepted.contains("application/openmetrics-text"))
}

/// Returns whether the client accepts gzip encoding.
fn accepts_gzip(headers: &HeaderMap) -> bool {
    let accepted =
        headers.get_all(header::ACCEPT_ENCODING).into_iter().filter_map(|value| value.to_str().ok());
    accepted.flat_map(|accepted| accepted.split(',')).any(|encoding| encoding.trim() == "gzip")
}

fn gzip(text: &str) -> io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(text.as_bytes())?;
    encoder.finish()
}

/// Builds the `/metrics` response, optionally compressed.
async fn respond(snapshot: Snapshot, compressed: bool) -> Result<Response, Box<dyn Error + Send + Sync>> {
    let content_type = (header::CONTENT_TYPE, CONTENT_TYPE);
    // Rendering a thousand volumes is slow enough to delay other tasks on the runtime.
    let task = tokio::task::spawn_blocking(move || {
        let text = render(snapshot)?;
        let response = if compressed {
            ([content_type, (header::CONTENT_ENCODING, "gzip")], gzip(&text)?).into_response()
        } else {
            ([content_type], text).into_response()
        };
        Ok(response)
    });
    task.await?
}

async fn metrics_on<S: Source>(runtime: Handle, source: State<Arc<S>>, headers: HeaderMap) -> Response {
    let response = run_on(&runtime, metrics(source, headers)).await;
    response.unwrap_or_else(|| StatusCode::SERVICE_UNAVAILABLE.into_response())
}

async fn metrics<S: Source>(State(source): State<Arc<S>>, headers: HeaderMap) -> Response {
    let mut snapshot = source.snapshot().await;
    if !accepts_openmetrics(&headers) {
        snapshot.exemplars.clear();
    }
    let result = respond(snapshot, accepts_gzip(&headers)).await;
    result.unwrap_or_else(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response())
}

async fn health<S: Source>(State(source): State<Arc<S>>) -> Response {
    match source.health_error().await {
        None => "ok\n".into_response(),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")).into_response(),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use axum::http::HeaderValue;
    use flate2::read::GzDecoder;

    use super::*;

    struct FakeSource;

    impl Source for FakeSource {
        async fn snapshot(&self) -> Snapshot {
            Snapshot::default()
        }

        async fn health_error(&self) -> Option<String> {
            None
        }
    }

    #[tokio::test]
    async fn scrape_needs_the_current_token_once_a_file_is_configured() {
        let directory = tempfile::tempdir().expect("create directory");
        let path = directory.path().join("token");
        let refusal = async |authorization: &'static str| {
            let headers =
                HeaderMap::from_iter([(header::AUTHORIZATION, HeaderValue::from_static(authorization))]);
            check_token(Some(path.clone()), &headers).await.map(|response| response.status())
        };
        assert!(check_token(None, &HeaderMap::new()).await.is_none());
        assert_eq!(refusal("Bearer hush").await, Some(StatusCode::SERVICE_UNAVAILABLE));
        std::fs::write(&path, "").expect("write file");
        assert_eq!(refusal("Bearer ").await, Some(StatusCode::SERVICE_UNAVAILABLE));
        std::fs::write(&path, "hush\n").expect("write file");
        assert_eq!(refusal("Bearer hush").await, None);
        for wrong in ["", "Bearer ", "Bearer hus", "Basic hush"] {
            assert_eq!(refusal(wrong).await, Some(StatusCode::UNAUTHORIZED), "{wrong}");
        }
    }

    #[tokio::test]
    async fn response_is_compressed_when_client_accepts_gzip() {
        let scrape = async |accepted: &'static str| {
            let headers = [(header::ACCEPT_ENCODING, HeaderValue::from_static(accepted))];
            let response = metrics(State(Arc::new(FakeSource)), headers.into_iter().collect()).await;
            let compressed = response.headers().contains_key(header::CONTENT_ENCODING);
            let body = axum::body::to_bytes(response.into_body(), 1 << 20).await.expect("read response body");
            (compressed, body)
        };
        let (compressed, plain) = scrape("identity").await;
        assert!(!compressed && plain.ends_with(b"# EOF\n"));
        for accepted in ["gzip", "deflate, gzip"] {
            let (compressed, body) = scrape(accepted).await;
            let mut decompressed = Vec::new();
            GzDecoder::new(&body[..]).read_to_end(&mut decompressed).expect("decompress response");
            assert!(compressed && decompressed == plain && body.len() < plain.len(), "{accepted}");
        }
    }
}
