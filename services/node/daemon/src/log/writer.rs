//! Non-blocking log output. Data cores log too, and must never wait for a slow reader of standard error.

use std::io::{self, Write};
use std::sync::{Arc, OnceLock, mpsc};
use std::thread;
use std::time::Duration;

use ashlar_proto::text::escape;
use parking_lot::Mutex;
use tracing_appender::non_blocking::{ErrorCounter, NonBlocking, NonBlockingBuilder, WorkerGuard};

/// Maximum number of queued lines. Further lines are dropped and counted.
const LINES_MAX: usize = 4096;

/// Maximum time that process exit waits for queued lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static WORKER: Mutex<Option<WorkerGuard>> = Mutex::new(None);

/// Starts the writer thread.
pub(super) fn start() -> NonBlocking {
    let dropped = Arc::new(OnceLock::new());
    let output = Stderr { dropped: Arc::clone(&dropped), reported: 0 };
    let (writer, worker) =
        NonBlockingBuilder::default().buffered_lines_limit(LINES_MAX).thread_name("log").finish(output);
    dropped.get_or_init(|| writer.error_counter());
    *WORKER.lock() = Some(worker);
    writer
}

/// Flushes queued lines, for at most a second, and stops logging. Call it just before the process exits.
pub fn finish() {
    let (done, flushed) = mpsc::channel::<()>();
    // If the queue is full the guard prints to standard output, which may be the same stalled pipe.
    let _ = thread::Builder::new().spawn(move || {
        let worker = WORKER.lock().take();
        // Dropping the guard flushes the queue, and dropping the sender reports that.
        drop(worker);
        drop(done);
    });
    let _ = flushed.recv_timeout(FLUSH_TIMEOUT);
}

/// Escapes an event, so that text from a caller or a host can neither forge another nor control a terminal.
fn one_line(event: &[u8]) -> String {
    let text = String::from_utf8_lossy(event);
    format!("{}\n", escape(text.trim_end_matches('\n'), &[]))
}

/// Standard error, with a warning after lines were dropped.
struct Stderr {
    dropped: Arc<OnceLock<ErrorCounter>>,
    reported: usize,
}

impl Write for Stderr {
    /// Called once for each event.
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        io::stderr().write_all(one_line(event).as_bytes())?;
        Ok(event.len())
    }

    /// Called whenever the queue has drained, so the warning itself is not dropped.
    fn flush(&mut self) -> io::Result<()> {
        let dropped = self.dropped.get().map_or(0, ErrorCounter::dropped_lines);
        let lines = dropped - self.reported;
        self.reported = dropped;
        if lines > 0 {
            tracing::warn!(lines, "dropped log lines because standard error is read too slowly");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_stays_on_one_line() {
        assert_eq!(
            one_line(b"WARN host=a\nINFO forged\x1b[2J\n"),
            "WARN host=a\\u000aINFO forged\\u001b[2J\n"
        );
    }
}
