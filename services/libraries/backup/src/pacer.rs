//! Keeps the transfers of one target below its bandwidth limit.

use std::num::NonZeroU64;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};

/// Unused time that can be made up for. It covers the timer's resolution and short pauses between objects.
const BURST: Duration = Duration::from_millis(100);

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

    pub(crate) fn limit(&self) -> Option<NonZeroU64> {
        NonZeroU64::new(self.bytes_per_second.load(Ordering::Relaxed))
    }

    /// Waits until `bytes` more may be transferred.
    pub(crate) async fn admit(&self, bytes: usize) {
        let mut paid_at = self.paid_at.lock().await;
        let Some(limit) = self.limit() else { return };
        let now = Instant::now();
        let start = now.checked_sub(BURST).unwrap_or(now).max(*paid_at);
        let end = start + Duration::from_secs_f64(bytes as f64 / limit.get() as f64);
        if end > now {
            sleep_until(end).await;
        }
        *paid_at = end;
    }
}
