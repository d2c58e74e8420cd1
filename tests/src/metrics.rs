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

/// Returns the number of management API calls that a node has served whose method, such as
/// `VolumeService/ListVolumes`, starts with `prefix`.
///
/// # Panics
/// If the scrape fails.
#[must_use]
pub fn api_calls(metrics: SocketAddr, prefix: &str) -> u64 {
    let page = scrape(metrics).expect("scrape metrics");
    let label = format!("method=\"{prefix}");
    let samples =
        page.lines().filter(|line| line.starts_with("ashlar_api_calls_total{") && line.contains(&label));
    samples.filter_map(|line| line.rsplit_once(' ')?.1.parse::<u64>().ok()).sum()
}
