//! Accepts a bounded number of connections, each with limits on time and on the size of its request headers.
//!
//! At the limit the oldest connection is closed, so that idle or slow clients cannot lock out users. A browser opens
//! another one for its next request.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::time::Duration;

use axum::Router;
use axum::http::StatusCode;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use super::tls::Certificate;

/// A browser opens up to six connections. Half of the usual limit of 1,024 file descriptors remains free.
const CONNECTIONS_MAX: usize = 512;

/// Limit for the request line and the headers. Browsers also send the cookies of other ports on the same host.
const HEADER_BYTES_MAX: usize = 64 << 10;

/// Timeout for the TLS handshake, and for the headers of the next request. Longer than the interval between polls.
const HEADER_TIMEOUT: Duration = Duration::from_secs(15);

/// Age at which a connection takes no further request, so that a client that stops reading cannot keep it.
const CONNECTION_AGE_MAX: Duration = Duration::from_mins(10);

/// Timeout for receiving a request's body and producing the response. Covers an action that makes several calls.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(90);

/// Backoff after a failed accept, which usually means that the process is out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The first byte that a TLS client sends (RFC 8446 §5.1).
const TLS_HANDSHAKE_RECORD: u8 = 22;

/// Dropping the future closes all connections.
pub(super) async fn serve(listener: &TcpListener, tls: Option<&Certificate>, router: Router) -> Infallible {
    let mut tasks = JoinSet::new();
    let mut by_age: VecDeque<AbortHandle> = VecDeque::new();
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::debug!(%error, "failed to accept connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        while tasks.try_join_next().is_some() {}
        by_age.retain(|task| !task.is_finished());
        if by_age.len() >= CONNECTIONS_MAX
            && let Some(oldest) = by_age.pop_front()
        {
            oldest.abort();
            // Wait until a socket has been closed.
            tasks.join_next().await;
        }
        let connection = serve_connection(stream, tls.map(Certificate::acceptor), router.clone());
        by_age.push_back(tasks.spawn(async {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "connection failed");
            }
        }));
    }
}

async fn serve_connection(stream: TcpStream, tls: Option<TlsAcceptor>, router: Router) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let Some(acceptor) = tls else { return serve_requests(stream, router).await };
    let mut first = [0];
    timeout(HEADER_TIMEOUT, stream.peek(&mut first)).await??;
    if first != [TLS_HANDSHAKE_RECORD] {
        let text =
            "This port requires TLS. Use https:// in the URL, and in the backend settings of a proxy.\n";
        let refusal = Router::new().fallback(move || async move { (StatusCode::BAD_REQUEST, text) });
        return serve_requests(stream, refusal).await;
    }
    let stream = timeout(HEADER_TIMEOUT, acceptor.accept(stream)).await??;
    serve_requests(stream, router).await
}

async fn serve_requests(stream: impl AsyncRead + AsyncWrite + Unpin, router: Router) -> io::Result<()> {
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT).max_header_size(HEADER_BYTES_MAX);
    let mut connection = pin!(http.serve_connection(TokioIo::new(stream), TowerToHyperService::new(router)));
    if let Ok(outcome) = timeout(CONNECTION_AGE_MAX, connection.as_mut()).await {
        return outcome.map_err(io::Error::other);
    }
    connection.as_mut().graceful_shutdown();
    timeout(REQUEST_TIMEOUT, connection).await?.map_err(io::Error::other)
}
