//! Scrapes a node's Prometheus endpoint.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// Only a hung node takes this long.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the HTTP response to `GET /metrics`.
///
/// # Errors
/// If the request fails or times out.
pub fn scrape(metrics: SocketAddr) -> io::Result<String> {
    let mut stream = TcpStream::connect(metrics)?;
    stream.set_read_timeout(Some(SCRAPE_TIMEOUT))?;
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
    let mut page = String::new();
    stream.read_to_string(&mut page)?;
    Ok(page)
}
