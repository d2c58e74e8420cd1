//! Exemplars (OpenMetrics 1.0), which link a latency histogram bucket to the trace of a request in that bucket.
//!
//! `prometheus_client` cannot construct exemplars for a custom collector, so they are added to the rendered text.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// A traced request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Exemplar {
    /// Trace ID.
    pub trace: u128,
    pub latency: Duration,
    pub ended: SystemTime,
}

/// Line prefix of the histogram buckets that get exemplars.
const BUCKET: &str = "ashlar_volume_latency_seconds_bucket{";

fn label<'a>(line: &'a str, name: &str) -> Option<&'a str> {
    let (_, value) = line.split_once(&format!("{name}=\""))?;
    // IDs and numbers contain no quotes, so no unescaping is needed.
    value.split('"').next()
}

/// Attaches each volume's exemplar to the matching bucket of its write latency histogram.
pub(super) fn add(page: &str, mut exemplars: BTreeMap<String, Exemplar>) -> Result<String, fmt::Error> {
    let mut text = String::with_capacity(page.len() + 128 * exemplars.len());
    for line in page.lines() {
        text.push_str(line);
        let is_write = line.starts_with(BUCKET) && label(line, "operation") == Some("write");
        if is_write
            && let Some(volume) = label(line, "volume")
            && let Some(Exemplar { trace, latency, ended }) = exemplars.get(volume).copied()
            && label(line, "le").is_some_and(|le| le.parse().is_ok_and(|le| latency.as_secs_f64() < le))
        {
            exemplars.remove(volume);
            let ended_s = ended.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
            write!(text, " # {{trace_id=\"{trace:032x}\"}} {} {ended_s:.3}", latency.as_secs_f64())?;
        }
        text.push('\n');
    }
    Ok(text)
}
