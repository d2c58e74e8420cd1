//! Counts the failed Flushes of a controller, by whether they have reached the host (PROTOCOL R37).

use std::sync::atomic::{AtomicU32, Ordering};

#[derive(Debug, Default)]
pub(crate) struct FailedFlushes {
    in_transit: AtomicU32,
    received: AtomicU32,
}

impl FailedFlushes {
    pub(crate) fn start_transit(&self) {
        self.in_transit.fetch_add(1, Ordering::AcqRel);
    }

    /// Must precede [`Self::end_transit`], so that the Flushes that wait for that see it.
    pub(crate) fn record_receipt(&self) {
        self.received.fetch_add(1, Ordering::AcqRel);
    }

    pub(crate) fn end_transit(&self) {
        self.in_transit.fetch_sub(1, Ordering::AcqRel);
    }

    #[inline]
    pub(crate) fn are_in_transit(&self) -> bool {
        self.in_transit.load(Ordering::Acquire) > 0
    }

    #[inline]
    pub(crate) fn received(&self) -> u32 {
        self.received.load(Ordering::Acquire)
    }
}
