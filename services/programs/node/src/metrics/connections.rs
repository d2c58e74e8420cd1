//! Connection handling for the metrics server: a bounded number of connections, one request each, with timeouts.
//!
//! The bound preserves file descriptors for hosts and devices. At the limit the oldest connection is closed, so that
//! idle or slow clients cannot lock out scrapers.

use std::collections::VecDeque;
use std::time::Duration;

use axum::Router;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

/// Maximum concurrent connections; far more than scrapers and health checks need.
const CONNECTIONS_MAX: usize = 64;

/// Timeout for reading request headers. Allows for several retransmissions on a local network.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for a complete request and response. Exceeds typical scrape timeouts.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Backoff after a failed accept, which usually means that the process is out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Accepts connections until the runtime shuts down.
pub(super) async fn serve(listener: TcpListener, router: Router) {
    let mut connections: VecDeque<JoinHandle<()>> = VecDeque::new();
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::debug!(%error, "failed to accept metrics connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        connections.retain(|connection| !connection.is_finished());
        if connections.len() >= CONNECTIONS_MAX
            && let Some(oldest) = connections.pop_front()
        {
            oldest.abort();
            // Wait for the task to close its socket.
            let _ = oldest.await;
        }
        connections.push_back(tokio::spawn(serve_request(stream, router.clone())));
    }
}

/// Serves one request.
async fn serve_request(stream: TcpStream, router: Router) {
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT).keep_alive(false);
    let connection = http.serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
    // Client disconnects, malformed requests and timeouts are not worth logging.
    let _ = tokio::time::timeout(REQUEST_TIMEOUT, connection).await;
}
