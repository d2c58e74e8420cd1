//! Adapts to the speed of the link to a server (BACKUP B14).
//!
//! Many transfers on a slow link would all finish late, and a failure would lose them all. So their number grows by
//! one with each that is fast, and halves with each that is slow or fails.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};

/// Number of chunks that are transferred at a time.
const WIDTH_INITIAL: usize = 2;
const WIDTH_MAX: usize = 64;

/// A transfer is fast if it takes at most this latency plus its time at this rate, and slow if it takes twice that.
const FAST_LATENCY: Duration = Duration::from_secs(2);
const FAST_BYTES_PER_SECOND: f64 = (256 << 10) as f64;

/// The part of an upload that can be on its way without a sign of progress: Linux's largest send buffer.
const BUFFERED_BYTES_MAX: usize = 4 << 20;

/// Buffers are assumed to drain at a fraction of the last measured rate, but at least at the minimum.
const DRAIN_FRACTION: f64 = 0.25;
const DRAIN_BYTES_PER_SECOND_MIN: f64 = (16 << 10) as f64;

#[derive(Debug)]
struct Estimate {
    width: usize,
    /// The permits beyond `width` that still exist.
    surplus: usize,
    /// The rate of the last transfer, or `None` after a failure.
    bytes_per_second: Option<f64>,
}

/// One direction of a link.
#[derive(Debug)]
pub(super) struct Link {
    permits: Semaphore,
    estimate: Mutex<Estimate>,
}

impl Link {
    pub(super) fn new() -> Self {
        let estimate = Estimate { width: WIDTH_INITIAL, surplus: 0, bytes_per_second: None };
        Self { permits: Semaphore::new(WIDTH_INITIAL), estimate: Mutex::new(estimate) }
    }

    fn estimate(&self) -> MutexGuard<'_, Estimate> {
        self.estimate.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until another chunk may be transferred.
    pub(super) async fn enter(&self) -> SemaphorePermit<'_> {
        loop {
            let permit = self.permits.acquire().await.expect("the semaphore is never closed");
            let mut estimate = self.estimate();
            if estimate.surplus == 0 {
                return permit;
            }
            estimate.surplus -= 1;
            permit.forget();
        }
    }

    pub(super) fn record_success(&self, bytes: usize, elapsed: Duration) {
        let mut estimate = self.estimate();
        estimate.bytes_per_second = Some(bytes as f64 / elapsed.as_secs_f64().max(1e-3));
        let fast = FAST_LATENCY + Duration::from_secs_f64(bytes as f64 / FAST_BYTES_PER_SECOND);
        if elapsed > fast * 2 {
            estimate.narrow();
        } else if elapsed <= fast && estimate.width < WIDTH_MAX {
            estimate.width += 1;
            if estimate.surplus > 0 {
                estimate.surplus -= 1;
            } else {
                self.permits.add_permits(1);
            }
        }
    }

    pub(super) fn record_failure(&self) {
        let mut estimate = self.estimate();
        estimate.bytes_per_second = None;
        estimate.narrow();
    }

    /// Returns how long buffers may take to deliver their part of an upload.
    pub(super) fn drain_time(&self, bytes: usize) -> Duration {
        let rate = self.estimate().bytes_per_second.unwrap_or(0.0) * DRAIN_FRACTION;
        Duration::from_secs_f64(bytes.min(BUFFERED_BYTES_MAX) as f64 / rate.max(DRAIN_BYTES_PER_SECOND_MIN))
    }
}

impl Estimate {
    fn narrow(&mut self) {
        let removed = self.width / 2;
        self.width -= removed;
        self.surplus += removed;
    }
}
