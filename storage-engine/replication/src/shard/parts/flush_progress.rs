//! How many of a shard's updates a flush has covered (PROTOCOL R20).

use std::cell::Cell;

/// A number of updates that completed while a replica had a volatile cache. Unlike a watermark, it includes those that
/// completed out of order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct UpdateCount(u64);

#[derive(Debug, Default)]
pub(crate) struct FlushProgress {
    updates: Cell<UpdateCount>,
    /// The value of `updates` at the start of the last successful flush.
    durable: Cell<UpdateCount>,
    has_failed: Cell<bool>,
    is_in_background: Cell<bool>,
}

impl FlushProgress {
    #[inline]
    pub(crate) fn record_update(&self) {
        self.updates.update(|UpdateCount(count)| UpdateCount(count + 1));
    }

    /// Returns the updates that a flush covers if it starts now.
    pub(crate) fn updates(&self) -> UpdateCount {
        self.updates.get()
    }

    pub(crate) fn mark_durable(&self, updates: UpdateCount) {
        assert!(updates <= self.updates(), "a flush covers only updates that have completed");
        self.durable.update(|durable| durable.max(updates));
    }

    pub(crate) fn is_clean(&self) -> bool {
        self.durable.get() == self.updates()
    }

    /// Notes that a flush has failed on the last replica. That is final, because a later flush cannot recover the lost
    /// writes.
    pub(crate) fn fail(&self) {
        self.has_failed.set(true);
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.has_failed.get()
    }

    /// Returns whether a flush that no host has requested is in flight.
    pub(crate) fn is_in_background(&self) -> bool {
        self.is_in_background.get()
    }

    pub(crate) fn begin_background(&self) {
        self.is_in_background.set(true);
    }

    pub(crate) fn end_background(&self) {
        self.is_in_background.set(false);
    }
}
