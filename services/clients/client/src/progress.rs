//! Progress bar with bytes, throughput and ETA. Drawn only on a terminal.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

use crate::output;

/// Time between two redraws.
pub const REDRAW_INTERVAL: Duration = Duration::from_millis(200);

const BAR_TEMPLATE: &str = "{msg} {bar:20} {bytes}/{total_bytes} {bytes_per_sec} ETA {eta}";
const SPINNER_TEMPLATE: &str = "{msg} {spinner} {bytes} {bytes_per_sec}";

/// A progress bar on stderr.
#[derive(Debug)]
pub struct Progress(ProgressBar);

impl Progress {
    /// Creates a bar for a total of `bytes`, or a spinner if the total is unknown.
    pub fn new(label: &'static str, bytes: Option<u64>) -> Self {
        let bar = bytes.map_or_else(ProgressBar::new_spinner, ProgressBar::new);
        let template = if bytes.is_some() { BAR_TEMPLATE } else { SPINNER_TEMPLATE };
        // Fall back to indicatif's default style if a template does not parse.
        if let Ok(style) = ProgressStyle::with_template(template) {
            bar.set_style(style);
        }
        bar.set_message(label);
        Self(bar)
    }

    /// Prints a line to stderr, above the bar.
    pub fn println(&self, line: &str) {
        self.0.suspend(|| output::note(line));
    }

    /// Sets the number of completed bytes.
    pub fn set(&self, bytes: u64) {
        self.0.set_position(bytes);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}

/// A byte counter that a data core increments and the progress thread reads.
#[derive(Debug, Clone, Default)]
pub struct ByteCounter(Arc<AtomicU64>);

impl ByteCounter {
    /// Adds `bytes` to the count.
    pub fn add(&self, bytes: u64) {
        self.0.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the current count.
    pub fn bytes(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}
