//! Exclusive locks on ranges of logical blocks, granted in FIFO order (SNAPSHOTS L10).

use std::cell::{Cell, RefCell};

use ashlar_io::sync::Notify;

use crate::ids::{Blocks, ExtentId};

struct Request {
    number: u64,
    extent: ExtentId,
    blocks: Blocks,
}

/// The locks of a lane.
#[derive(Default)]
pub(super) struct RangeLocks {
    /// Granted and waiting requests, oldest first. The lane's queue bounds their number (PROTOCOL Q1).
    requests: RefCell<Vec<Request>>,
    next_number: Cell<u64>,
    released: Notify,
}

/// Holds a lock until dropped.
pub(super) struct RangeGuard<'a> {
    locks: &'a RangeLocks,
    number: u64,
}

impl RangeLocks {
    /// Waits until all earlier requests that overlap the range have been released.
    pub(super) async fn lock(&self, extent: ExtentId, blocks: Blocks) -> RangeGuard<'_> {
        let number = self.next_number.replace(self.next_number.get() + 1);
        self.requests.borrow_mut().push(Request { number, extent, blocks });
        let guard = RangeGuard { locks: self, number };
        let conflicts = |other: &Request| {
            other.number < number && other.blocks.overlaps(blocks) && other.extent == extent
        };
        while self.requests.borrow().iter().any(conflicts) {
            self.released.notified().await;
        }
        guard
    }
}

impl Drop for RangeGuard<'_> {
    fn drop(&mut self) {
        self.locks.requests.borrow_mut().retain(|request| request.number != self.number);
        self.locks.released.notify_all();
    }
}
