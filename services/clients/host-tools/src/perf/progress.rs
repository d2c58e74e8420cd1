//! Progress bar with live IOPS and throughput, read from counters that each core updates once per batch.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use ashlar_client::units::{format_bytes, format_rate};
use indicatif::{ProgressBar, ProgressStyle};

/// Time between redraws.
pub(crate) const REDRAW_INTERVAL: Duration = Duration::from_millis(250);

/// Per-core counters, aligned to avoid false sharing.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(crate) struct LiveCounters {
    ops: AtomicU64,
    bytes: AtomicU64,
}

impl LiveCounters {
    /// Adds a completed batch. Called only by the owning core.
    #[inline]
    pub(crate) fn add(&self, ops: u64, bytes: u64) {
        self.ops.fetch_add(ops, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

/// The progress bar. Hidden if stderr is not a terminal.
pub(crate) struct Progress {
    bar: ProgressBar,
    live: Vec<Arc<LiveCounters>>,
    started: Instant,
    length: Duration,
    last: Sample,
}

/// The totals of all workers at one time.
#[derive(Clone, Copy)]
struct Sample {
    at: Instant,
    ops: u64,
    bytes: u64,
}

impl Progress {
    /// Creates a bar for a run of duration `length`.
    pub(crate) fn new(live: Vec<Arc<LiveCounters>>, length: Duration) -> Self {
        let bar = ProgressBar::new(length.as_millis() as u64);
        // Fall back to indicatif's default style if the template does not parse.
        if let Ok(style) = ProgressStyle::with_template("{bar:20} {msg}") {
            bar.set_style(style);
        }
        let now = Instant::now();
        Self { bar, live, started: now, length, last: Sample { at: now, ops: 0, bytes: 0 } }
    }

    /// Redraws with the rates since the previous call.
    pub(crate) fn draw(&mut self) {
        let now = Instant::now();
        let sum = |counter: fn(&LiveCounters) -> &AtomicU64| -> u64 {
            self.live.iter().map(|live| counter(live).load(Ordering::Relaxed)).sum()
        };
        let ops = sum(|live| &live.ops);
        let bytes = sum(|live| &live.bytes);
        let last = self.last;
        let seconds = now.duration_since(last.at).as_secs_f64().max(1e-6);
        self.last = Sample { at: now, ops, bytes };
        let elapsed = now.duration_since(self.started);
        self.bar.set_position(elapsed.as_millis() as u64);
        self.bar.set_message(line(
            elapsed,
            self.length,
            (ops - last.ops) as f64 / seconds,
            (bytes - last.bytes) as f64 / seconds,
        ));
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

fn line(elapsed: Duration, length: Duration, iops: f64, bytes_per_s: f64) -> String {
    format!(
        "{:.0} of {:.0} s  {} IOPS  {}/s",
        elapsed.as_secs_f64(),
        length.as_secs_f64(),
        format_rate(iops),
        format_bytes(bytes_per_s as u64)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_line_fits_80_columns() {
        let text = line(Duration::from_secs(9999), Duration::from_secs(10_000), 1_234_567.0, 12.3e9);
        assert!(text.len() + 21 <= 80, "{text}");
        assert!(text.contains("1.23M IOPS"), "{text}");
    }
}
