//! Exclusive locks on ranges of logical blocks, granted in FIFO order (SNAPSHOTS L10).

use std::cell::{Cell, RefCell};
use std::hash::BuildHasher;

use ashlar_io::sync::Notify;
use rustc_hash::FxBuildHasher;

use crate::ids::{Blocks, ExtentId};

/// Number of queues over which the extents are spread. More would be shorter, but miss the CPU cache.
const QUEUES: usize = 8;

struct Request {
    number: u64,
    extent: ExtentId,
    blocks: Blocks,
}

/// Granted and waiting requests, in any order. The lane's queue bounds their number (PROTOCOL Q1).
type Queue = RefCell<Vec<Request>>;

/// The locks of a lane.
#[derive(Default)]
pub(super) struct RangeLocks {
    queues: [Queue; QUEUES],
    next_number: Cell<u64>,
    released: Notify,
}

/// Holds a lock until dropped.
pub(super) struct RangeGuard<'a> {
    queue: &'a Queue,
    released: &'a Notify,
    number: u64,
}

impl RangeLocks {
    /// Waits until all earlier requests that overlap the range have been released.
    pub(super) async fn lock(&self, extent: ExtentId, blocks: Blocks) -> RangeGuard<'_> {
        let guard = self.enqueue(extent, blocks);
        while !guard.is_granted(extent, blocks) {
            self.released.notified().await;
        }
        guard
    }

    /// Like [`Self::lock`], unless that would wait.
    #[inline]
    pub(super) fn try_lock(&self, extent: ExtentId, blocks: Blocks) -> Option<RangeGuard<'_>> {
        let guard = self.enqueue(extent, blocks);
        guard.is_granted(extent, blocks).then_some(guard)
    }

    /// Returns whether a request for all of `blocks` exists. It may still be waiting.
    pub(super) fn is_requested(&self, extent: ExtentId, blocks: Blocks) -> bool {
        self.queue(extent)
            .borrow()
            .iter()
            .any(|request| request.extent == extent && request.blocks.contains(blocks))
    }

    #[inline]
    fn queue(&self, extent: ExtentId) -> &Queue {
        &self.queues[FxBuildHasher.hash_one(extent) as usize % QUEUES]
    }

    #[inline]
    fn enqueue(&self, extent: ExtentId, blocks: Blocks) -> RangeGuard<'_> {
        let queue = self.queue(extent);
        let number = self.next_number.replace(self.next_number.get() + 1);
        queue.borrow_mut().push(Request { number, extent, blocks });
        RangeGuard { queue, released: &self.released, number }
    }
}

impl RangeGuard<'_> {
    #[inline]
    fn is_granted(&self, extent: ExtentId, blocks: Blocks) -> bool {
        let conflicts = |other: &Request| {
            other.extent == extent && other.number < self.number && other.blocks.overlaps(blocks)
        };
        !self.queue.borrow().iter().any(conflicts)
    }
}

impl Drop for RangeGuard<'_> {
    fn drop(&mut self) {
        let position = self.queue.borrow().iter().position(|request| request.number == self.number);
        self.queue.borrow_mut().swap_remove(position.expect("only its guard removes a request"));
        self.released.notify_all();
    }
}
