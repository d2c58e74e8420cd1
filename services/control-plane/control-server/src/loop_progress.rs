//! Tells a Raft thread that has stopped from one that is closing its databases, which waits for the disk (CONTROL C79).

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// When the Raft thread last began an iteration or returned from the disk. Empty while it waits for the disk.
#[derive(Debug, Default)]
pub(crate) struct LoopProgress(Mutex<Option<Instant>>);

impl LoopProgress {
    pub(crate) fn record(&self, now: Instant) {
        *self.0.lock() = Some(now);
    }

    /// Runs `io`, whose duration does not count as a stall.
    pub(crate) fn wait_for_disk<T>(&self, io: impl FnOnce() -> T) -> T {
        *self.0.lock() = None;
        let result = io();
        self.record(Instant::now());
        result
    }

    pub(crate) fn stalled_for(&self, now: Instant) -> Duration {
        self.0.lock().map_or(Duration::ZERO, |last| now.saturating_duration_since(last))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_time_outside_disk_waits_is_a_stall() {
        let hour = Duration::from_secs(3600);
        let progress = LoopProgress::default();
        let start = Instant::now();
        progress.record(start);
        assert_eq!(progress.stalled_for(start + hour), hour);
        assert_eq!(progress.wait_for_disk(|| progress.stalled_for(start + hour)), Duration::ZERO);
        assert!(progress.stalled_for(Instant::now() + hour) >= hour);
    }
}
