//! Keeps the transfers of one target below its bandwidth limit.

use std::num::NonZeroU64;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};

/// Unused time that can be made up for. It covers the timer's resolution and short pauses between objects.
const BURST: Duration = Duration::from_millis(100);

/// Bytes are admitted in slices of this fraction of a second, so that concurrent transfers take turns.
const SLICES_PER_SECOND: u64 = 20;
const SLICE_BYTES_MIN: u64 = 1 << 10;

/// Admits bytes in the order of arrival.
#[derive(Debug)]
pub(crate) struct Pacer {
    /// Zero if there is no limit.
    bytes_per_second: AtomicU64,
    /// The time at which all admitted bytes are paid for.
    paid_at: Mutex<Instant>,
}

impl Pacer {
    pub(crate) fn new() -> Self {
        Self { bytes_per_second: AtomicU64::new(0), paid_at: Mutex::new(Instant::now()) }
    }

    pub(crate) fn set_limit(&self, bytes_per_second: Option<NonZeroU64>) {
        self.bytes_per_second.store(bytes_per_second.map_or(0, NonZeroU64::get), Ordering::Relaxed);
    }

    fn limit(&self) -> Option<NonZeroU64> {
        NonZeroU64::new(self.bytes_per_second.load(Ordering::Relaxed))
    }

    /// Waits until some of `wanted` bytes may be transferred, and returns how many. Without a limit, that is all.
    pub(crate) async fn admit_slice(&self, wanted: usize) -> usize {
        let Some(limit) = self.limit() else { return wanted };
        let bytes = (limit.get() / SLICES_PER_SECOND).max(SLICE_BYTES_MIN).min(wanted as u64);
        let mut paid_at = self.paid_at.lock().await;
        let now = Instant::now();
        let start = now.checked_sub(BURST).unwrap_or(now).max(*paid_at);
        let end = start + Duration::from_secs_f64(bytes as f64 / limit.get() as f64);
        if end > now {
            sleep_until(end).await;
        }
        *paid_at = end;
        bytes as usize
    }

    /// Waits until all of `bytes` may be transferred.
    pub(crate) async fn admit(&self, mut bytes: usize) {
        while bytes > 0 {
            bytes -= self.admit_slice(bytes).await;
        }
    }
}
