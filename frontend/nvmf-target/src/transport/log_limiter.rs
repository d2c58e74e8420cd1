//! Rate limiting for log messages that remote peers can trigger, so that they cannot flood the log.

use std::cell::Cell;
use std::time::Duration;

use ashlar_reactor::Instant;

/// Maximum messages of one kind per [`WINDOW`].
const LINES_MAX: u32 = 10;

/// Length of the rate-limiting window.
const WINDOW: Duration = Duration::from_secs(10);

/// Rate limiter for one kind of message on one core.
#[derive(Debug, Default)]
pub(crate) struct LogLimiter {
    window_start: Cell<Option<Instant>>,
    logged: Cell<u32>,
    suppressed: Cell<u64>,
}

impl LogLimiter {
    /// Records an event. Returns `None` if its message must be suppressed, otherwise the number of messages suppressed
    /// since the last one logged.
    pub(crate) fn allow(&self, now: Instant) -> Option<u64> {
        if self.window_start.get().is_none_or(|window_start| now.since(window_start) >= WINDOW) {
            self.window_start.set(Some(now));
            self.logged.set(0);
        }
        if self.logged.get() >= LINES_MAX {
            self.suppressed.set(self.suppressed.get() + 1);
            return None;
        }
        self.logged.set(self.logged.get() + 1);
        Some(self.suppressed.take())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_above_limit_are_suppressed_and_counted() {
        let limiter = LogLimiter::default();
        let begin = Instant::from_ns(1);
        let logged = (0..1000).filter_map(|_| limiter.allow(begin)).collect::<Vec<_>>();
        assert_eq!(logged, [0; LINES_MAX as usize]);
        assert_eq!(limiter.allow(begin + WINDOW), Some(1000 - u64::from(LINES_MAX)));
        assert_eq!(limiter.allow(begin + WINDOW), Some(0));
    }
}
