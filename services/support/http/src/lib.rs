//! The HTTP/1 server of the metrics endpoint and the console. It accepts a bounded number of connections, each with
//! limits on time and on the size of its request headers.
//!
//! The bound preserves file descriptors. At the limit the oldest connection is closed, so that idle or slow clients
//! cannot lock out the others.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::time::Duration;

use axum::Router;
use axum::http::StatusCode;
use futures_util::future::BoxFuture;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

/// Limit for the request line and the headers. Browsers also send the cookies of other ports on the same host.
const HEADER_BYTES_MAX: usize = 64 << 10;

/// Backoff after a failed accept, which usually means that the process is out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The first byte that a TLS client sends (RFC 8446 §5.1).
const TLS_HANDSHAKE_RECORD: u8 = 22;

#[derive(Debug, Clone, Copy)]
pub struct Limits {
    pub connections_max: usize,
    /// Timeout for the TLS handshake, and for the headers of the next request.
    pub header_timeout: Duration,
    /// Timeout for the last request on a connection and its response.
    pub request_timeout: Duration,
    pub keep_alive: KeepAlive,
}

/// Whether a connection takes further requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeepAlive {
    Off,
    /// Until it has this age, so that a client that stops reading cannot keep it.
    Until(Duration),
}

/// Provides the TLS settings for each new connection, so that a certificate can be replaced.
pub trait TlsSource: Sync {
    fn acceptor(&self) -> TlsAcceptor;
}

/// A connection with or without TLS. As a trait object, it lets both use one instance of hyper's generic server.
trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// Serves requests until the future is dropped, which closes all connections. It is boxed so that it is compiled here,
/// and not in each crate that polls it.
pub fn serve<'a>(
    listener: &'a TcpListener,
    tls: Option<&'a dyn TlsSource>,
    router: Router,
    limits: Limits,
) -> BoxFuture<'a, Infallible> {
    Box::pin(accept_connections(listener, tls, router, limits))
}

async fn accept_connections(
    listener: &TcpListener,
    tls: Option<&dyn TlsSource>,
    router: Router,
    limits: Limits,
) -> Infallible {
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
        if by_age.len() >= limits.connections_max
            && let Some(oldest) = by_age.pop_front()
        {
            oldest.abort();
            // Wait until a socket has been closed.
            tasks.join_next().await;
        }
        let connection = serve_connection(stream, tls.map(TlsSource::acceptor), router.clone(), limits);
        by_age.push_back(tasks.spawn(async {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "connection failed");
            }
        }));
    }
}

async fn serve_connection(
    stream: TcpStream,
    tls: Option<TlsAcceptor>,
    router: Router,
    limits: Limits,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let Some(acceptor) = tls else { return serve_requests(Box::new(stream), router, limits).await };
    let mut first = [0];
    timeout(limits.header_timeout, stream.peek(&mut first)).await??;
    if first != [TLS_HANDSHAKE_RECORD] {
        let text =
            "This port requires TLS. Use https:// in the URL, and in the backend settings of a proxy.\n";
        let refusal = Router::new().fallback(move || async move { (StatusCode::BAD_REQUEST, text) });
        return serve_requests(Box::new(stream), refusal, limits).await;
    }
    let stream = timeout(limits.header_timeout, acceptor.accept(stream)).await??;
    serve_requests(Box::new(stream), router, limits).await
}

async fn serve_requests(stream: Box<dyn Stream>, router: Router, limits: Limits) -> io::Result<()> {
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(limits.header_timeout)
        .max_header_size(HEADER_BYTES_MAX);
    http.keep_alive(limits.keep_alive != KeepAlive::Off);
    let mut connection = pin!(http.serve_connection(TokioIo::new(stream), TowerToHyperService::new(router)));
    if let KeepAlive::Until(age_max) = limits.keep_alive {
        if let Ok(outcome) = timeout(age_max, connection.as_mut()).await {
            return outcome.map_err(io::Error::other);
        }
        connection.as_mut().graceful_shutdown();
    }
    timeout(limits.request_timeout, connection).await?.map_err(io::Error::other)
}
