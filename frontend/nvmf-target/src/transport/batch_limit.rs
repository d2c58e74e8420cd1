//! Limits the large read payloads in one send (NVME N14).
//!
//! Sending many slices at once costs much less CPU per byte than sending them one by one, but delays every other
//! command on the core. The limit therefore grows only while the core starts nothing but large reads, and any other I/O
//! command resets it to one slice.

use std::cell::Cell;

use crate::limits::{SLICE_BYTES, UNSENT_BYTES_MAX};
use crate::transport::outbox::SMALL_BYTES;

/// The limit grows by one byte for this many bytes of consecutive large reads. The additional delay of another command
/// is thus about 3% of the time since the previous one.
const GROWTH_DIVISOR: usize = 32;

/// One core's limit.
#[derive(Default)]
pub(crate) struct BatchLimit {
    consecutive_read_bytes: Cell<usize>,
}

impl BatchLimit {
    /// Records the start of an I/O command that returns `to_host` bytes.
    #[inline]
    pub(crate) fn record_command(&self, to_host: usize) {
        self.consecutive_read_bytes
            .update(|bytes| if to_host > SMALL_BYTES { bytes.saturating_add(to_host) } else { 0 });
    }

    pub(crate) fn bytes(&self) -> usize {
        (self.consecutive_read_bytes.get() / GROWTH_DIVISOR).clamp(SLICE_BYTES as usize, UNSENT_BYTES_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_grows_with_large_reads_and_is_reset_by_any_other_command() {
        let limit = BatchLimit::default();
        let slice = SLICE_BYTES as usize;
        for other in [0, SMALL_BYTES] {
            for _ in 0..64 {
                limit.record_command(slice);
            }
            assert_eq!(limit.bytes(), 2 * slice);
            for _ in 0..1000 {
                limit.record_command(slice);
            }
            assert_eq!(limit.bytes(), UNSENT_BYTES_MAX);
            limit.record_command(other);
            assert_eq!(limit.bytes(), slice);
        }
    }
}
