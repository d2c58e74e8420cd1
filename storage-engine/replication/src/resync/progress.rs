//! Resync progress reporting.

use std::cell::Cell;
use std::time::Duration;

use ashlar_io::Instant;

use crate::status::ResyncStatus;

/// Progress of one replica's resync, shared by the segment's shards on one core.
#[derive(Debug)]
pub(crate) struct Progress {
    started: Instant,
    /// Total number of shards, and the number that have reported their size.
    shards: (u64, Cell<u64>),
    /// Bytes to compare, summed over the shards that have reported.
    total: Cell<u64>,
    done: Cell<u64>,
    copied: Cell<u64>,
}

impl Progress {
    pub(crate) fn new(started: Instant, shards: u64) -> Self {
        let shards = (shards, Cell::new(0));
        Self { started, shards, total: Cell::new(0), done: Cell::new(0), copied: Cell::new(0) }
    }

    /// Records the number of bytes that one more shard has to compare.
    pub(crate) fn add_shard(&self, bytes: u64) {
        self.shards.1.set(self.shards.1.get() + 1);
        self.total.set(self.total.get() + bytes);
    }

    pub(crate) fn compared(&self, bytes: u64) {
        self.done.set(self.done.get() + bytes);
    }

    pub(crate) fn copied(&self, bytes: u64) {
        self.copied.set(self.copied.get() + bytes);
    }

    pub(crate) fn status(&self, now: Instant) -> ResyncStatus {
        let (shards, reported) = (self.shards.0, self.shards.1.get());
        let done = self.done.get();
        // Extrapolate to the shards that have not started yet.
        let total = self.total.get() * shards.max(reported) / reported.max(1);
        let elapsed = now.since(self.started).as_secs_f64();
        let rate = if elapsed > 0.0 { done as f64 / elapsed } else { 0.0 };
        let remaining = total.saturating_sub(done) as f64;
        let eta =
            (rate > 0.0).then(|| Duration::try_from_secs_f64(remaining / rate).unwrap_or(Duration::MAX));
        ResyncStatus {
            total_bytes: total,
            done_bytes: done,
            copied_bytes: self.copied.get(),
            bytes_per_s: rate,
            eta,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eta_is_derived_from_rate() {
        let progress = Progress::new(Instant::from_ns(0), 2);
        progress.add_shard(500);
        progress.compared(250);
        let status = progress.status(Instant::from_ns(1_000_000_000));
        assert_eq!(status.total_bytes, 1000, "total is extrapolated to the second shard");
        assert_eq!(status.percent(), 25.0);
        assert_eq!(status.eta, Some(Duration::from_secs(3)));
    }
}
