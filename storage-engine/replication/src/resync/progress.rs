//! Resync progress reporting.

use std::cell::Cell;
use std::time::Duration;

use ashlar_io::Instant;

use crate::status::ResyncStatus;

/// Progress of one replica's resync, shared by the segment's shards on one core.
#[derive(Debug)]
pub(crate) struct Progress {
    pub(crate) started: Instant,
    /// Number of shards that have yet to report their size.
    pending_shards: Cell<u64>,
    /// Bytes that are allocated to those shards.
    pending_allocated: Cell<u64>,
    /// Bytes that are allocated to the shards whose size is in `total`. `None` before the first.
    sampled: Cell<Option<u64>>,
    /// Bytes to compare, summed over the shards that have reported.
    total: Cell<u64>,
    done: Cell<u64>,
    copied: Cell<u64>,
}

impl Progress {
    pub(crate) fn new(started: Instant, shards: u64, allocated_bytes: u64) -> Self {
        Self {
            started,
            pending_shards: Cell::new(shards),
            pending_allocated: Cell::new(allocated_bytes),
            sampled: Cell::new(None),
            total: Cell::new(0),
            done: Cell::new(0),
            copied: Cell::new(0),
        }
    }

    /// Records the number of bytes that one more shard has to compare.
    pub(crate) fn add_shard(&self, bytes: u64, allocated_bytes: u64) {
        self.skip_shard(allocated_bytes);
        self.sampled.set(Some(self.sampled.get().unwrap_or(0) + allocated_bytes));
        self.total.set(self.total.get() + bytes);
    }

    /// Records a shard that an earlier attempt has compared.
    pub(crate) fn skip_shard(&self, allocated_bytes: u64) {
        debug_assert!(self.pending_shards.get() > 0, "each shard reports its size once");
        self.pending_shards.update(|shards| shards - 1);
        // Hosts may have allocated more since the resync started.
        self.pending_allocated.update(|bytes| bytes.saturating_sub(allocated_bytes));
    }

    /// Estimates the bytes that the remaining shards have to compare: the same share of their data as the others.
    fn pending_bytes(&self) -> u64 {
        let Some(sampled) = self.sampled.get() else { return 0 };
        if self.pending_shards.get() == 0 {
            return 0;
        }
        let allocated = self.pending_allocated.get();
        if self.total.get() >= sampled {
            return allocated;
        }
        (allocated as f64 * self.total.get() as f64 / sampled as f64) as u64
    }

    pub(crate) fn compared(&self, bytes: u64) {
        self.done.set(self.done.get() + bytes);
        debug_assert!(self.done.get() <= self.total.get(), "only extents that were listed are compared");
    }

    pub(crate) fn copied(&self, bytes: u64) {
        self.copied.set(self.copied.get() + bytes);
    }

    pub(crate) fn status(&self, now: Instant) -> ResyncStatus {
        let done = self.done.get();
        let total = self.total.get() + self.pending_bytes();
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
        let progress = Progress::new(Instant::from_ns(0), 2, 4000);
        progress.add_shard(500, 2000);
        progress.compared(250);
        let status = progress.status(Instant::from_ns(1_000_000_000));
        assert_eq!(status.total_bytes, 1000, "total is extrapolated to the second shard");
        assert_eq!(status.percent(), 25.0);
        assert_eq!(status.eta, Some(Duration::from_secs(3)));
    }

    #[test]
    fn total_of_a_rebuild_is_the_allocated_size_however_it_is_spread() {
        let progress = Progress::new(Instant::from_ns(0), 32, 700);
        progress.skip_shard(100);
        for bytes in [400, 0, 200] {
            progress.add_shard(bytes, bytes);
            assert_eq!(progress.status(Instant::from_ns(1)).total_bytes, 600);
        }
    }
}
