//! Sizes the chunks of an upload to the speed of the link (BACKUP B14).
//!
//! A run can end only with a chunk that has not been started yet. If a slow link were given the 32 MiB that a fast one
//! needs, nothing would be committed for minutes. So an attempt starts with one small chunk, and then keeps as much in
//! flight as the link has lately taken in ten seconds.

use std::cell::Cell;
use std::time::Duration;

use ashlar_io::sync::Notify;

/// Number of chunks that are compressed and uploaded at a time.
pub(super) const UPLOADS_MAX: u64 = 16;

/// Their total size. Each takes up to three times its size in memory.
const WINDOW_BYTES_MAX: u64 = 32 << 20;

/// The time in which the link should take a window.
const WINDOW_TIME: Duration = Duration::from_secs(10);

/// Chunks grow only once the window has room for this many.
const WINDOW_CHUNKS: u64 = 4;

/// The most that one chunk can multiply the window by. It may have been fast because it compressed well.
const GROWTH_MAX: u64 = 8;

/// The room for one chunk. All sizes are those of volume data.
#[derive(Debug, Clone, Copy)]
pub(super) struct Admission {
    pub(super) chunk_bytes: u64,
    window_bytes: u64,
}

pub(super) struct Window {
    chunk_bytes_min: u64,
    chunk_bytes_max: u64,
    bytes: Cell<u64>,
    in_flight_bytes: Cell<u64>,
    released: Notify,
}

impl Window {
    pub(super) fn new(chunk_bytes_min: u64, chunk_bytes_max: u64) -> Self {
        let chunk_bytes_min = chunk_bytes_min.min(chunk_bytes_max);
        Self {
            chunk_bytes_min,
            chunk_bytes_max,
            bytes: Cell::new(chunk_bytes_min),
            in_flight_bytes: Cell::new(0),
            released: Notify::new(),
        }
    }

    fn try_admit(&self) -> Option<Admission> {
        let window_bytes = self.bytes.get();
        let chunk_bytes = (window_bytes / WINDOW_CHUNKS).clamp(self.chunk_bytes_min, self.chunk_bytes_max);
        if self.in_flight_bytes.get() + chunk_bytes > window_bytes {
            return None;
        }
        self.in_flight_bytes.update(|bytes| bytes + chunk_bytes);
        Some(Admission { chunk_bytes, window_bytes })
    }

    /// Waits until there is room for another chunk.
    pub(super) async fn admit(&self) -> Admission {
        loop {
            if let Some(admission) = self.try_admit() {
                return admission;
            }
            self.released.notified().await;
        }
    }

    /// Records that a chunk has been stored in `elapsed`.
    pub(super) fn release(&self, admission: Admission, elapsed: Duration) {
        let speedup = WINDOW_TIME.as_secs_f64() / elapsed.as_secs_f64().max(1e-3);
        let fitting = (admission.window_bytes as f64 * speedup) as u64;
        let bytes_max = WINDOW_BYTES_MAX.min(self.chunk_bytes_max * UPLOADS_MAX);
        self.bytes.update(|bytes| fitting.min(bytes * GROWTH_MAX).min(bytes_max).max(self.chunk_bytes_min));
        self.in_flight_bytes.update(|bytes| bytes - admission.chunk_bytes);
        self.released.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Sends one window over a link, and returns the sizes of its chunks.
    fn send(window: &Window, bytes_per_second: u64) -> Vec<u64> {
        let admissions = Vec::from_iter(std::iter::from_fn(|| window.try_admit()));
        let sizes = Vec::from_iter(admissions.iter().map(|admission| admission.chunk_bytes));
        let elapsed = Duration::from_secs_f64(sizes.iter().sum::<u64>() as f64 / bytes_per_second as f64);
        for admission in admissions {
            window.release(admission, elapsed);
        }
        sizes
    }

    #[test]
    fn window_follows_the_speed_of_the_link() {
        let window = Window::new(MIB, 8 * MIB);
        assert_eq!(send(&window, 100 * MIB), [MIB]);
        assert_eq!(send(&window, 100 * MIB), [2 * MIB; 4]);
        assert_eq!(send(&window, 100 * MIB), [8 * MIB; 4]);
        assert_eq!(send(&window, MIB / 16), [8 * MIB; 4]);
        assert_eq!(send(&window, MIB / 16), [MIB]);
        assert_eq!(send(&window, MIB / 4), [MIB]);
        assert_eq!(send(&window, MIB / 4), [MIB; 2]);
    }
}
