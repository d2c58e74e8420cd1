//! FIFO reader-writer locks on the block ranges of a shard.
//!
//! Overlapping writes run in arrival order, and disjoint ranges never block each other (design §5). Shared locks use
//! the same queue but do not block each other. An *optimistic* lock never blocks and is never blocked; it only detects
//! whether an overlapping write started while it was held (PROTOCOL S8).
//!
//! Each lock also records which replicas its owner is waiting for, which the shard's watchdog uses to detect timeouts.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use ashlar_io::Instant;
use ashlar_store::Blocks;

/// Access mode of a range lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LockMode {
    /// Excludes writers and shared readers.
    Exclusive,
    /// Excludes writers.
    Shared,
    /// Granted immediately. Detects concurrent writes instead of excluding them.
    Optimistic,
}

/// A set of shard members, one bit each.
pub(crate) type MemberBits = u8;

#[derive(Debug)]
struct Entry {
    id: u64,
    blocks: Blocks,
    mode: LockMode,
    granted: bool,
    is_invalidated: bool,
    started: Instant,
    pending_members: MemberBits,
    waker: Option<Waker>,
}

impl Entry {
    /// Returns whether this entry blocks a later request for `blocks` in `mode`.
    fn conflicts_with(&self, blocks: Blocks, mode: LockMode) -> bool {
        let conflict = match self.mode {
            LockMode::Exclusive => mode != LockMode::Optimistic,
            LockMode::Shared => mode == LockMode::Exclusive,
            LockMode::Optimistic => false,
        };
        conflict && self.blocks.overlaps(blocks)
    }
}

/// All granted and queued range locks of a shard.
#[derive(Debug, Default)]
pub(crate) struct RangeLockTable {
    /// One FIFO queue per extent, indexed by the extent's position in the shard. Empty queues keep their allocation.
    queues: RefCell<Vec<Vec<Entry>>>,
    next_id: Cell<u64>,
}

/// A granted or queued range lock. Released on drop.
#[derive(Debug)]
pub(crate) struct RangeLock {
    table: Rc<RangeLockTable>,
    slot: usize,
    id: u64,
    blocks: Blocks,
}

impl RangeLockTable {
    /// Queues a lock request for `blocks` of the extent at position `slot` in the shard.
    pub(crate) fn enqueue(self: &Rc<Self>, slot: usize, blocks: Blocks, mode: LockMode) -> RangeLock {
        let id = self.next_id.get();
        self.next_id.set(id + 1);
        let mut queues = self.queues.borrow_mut();
        if queues.len() <= slot {
            queues.resize_with(slot + 1, Vec::new);
        }
        let entries = &mut queues[slot];
        let granted = !entries.iter().any(|earlier| earlier.conflicts_with(blocks, mode));
        entries.push(Entry {
            id,
            blocks,
            mode,
            granted,
            is_invalidated: false,
            started: Instant::default(),
            pending_members: 0,
            waker: None,
        });
        RangeLock { table: Rc::clone(self), slot, id, blocks }
    }

    /// Returns whether an exclusive lock that overlaps `blocks` is granted or queued.
    pub(crate) fn has_writer(&self, slot: usize, blocks: Blocks) -> bool {
        let queues = self.queues.borrow();
        let mut entries = queues.get(slot).into_iter().flatten();
        entries.any(|entry| entry.mode == LockMode::Exclusive && entry.blocks.overlaps(blocks))
    }

    /// Wakes all lock owners that are waiting for a replica, so that they notice if it was removed.
    pub(crate) fn wake_all(&self) {
        let mut queues = self.queues.borrow_mut();
        for entry in queues.iter_mut().flatten() {
            if entry.granted
                && let Some(waker) = entry.waker.take()
            {
                waker.wake();
            }
        }
    }

    /// Returns the start time of the oldest outstanding replica request.
    pub(crate) fn oldest_wait(&self) -> Option<Instant> {
        let queues = self.queues.borrow();
        let waiting = queues.iter().flatten().filter(|entry| entry.pending_members != 0);
        waiting.map(|entry| entry.started).min()
    }

    /// Returns the members with an outstanding request that started at or before `cutoff`.
    pub(crate) fn pending_since(&self, cutoff: Instant) -> MemberBits {
        let queues = self.queues.borrow();
        let late = queues.iter().flatten().filter(|entry| entry.started <= cutoff);
        late.fold(0, |bits, entry| bits | entry.pending_members)
    }

    fn with_entry<R>(&self, lock: &RangeLock, action: impl FnOnce(&mut Entry) -> R) -> Option<R> {
        let mut queues = self.queues.borrow_mut();
        let entry = queues.get_mut(lock.slot)?.iter_mut().find(|entry| entry.id == lock.id)?;
        Some(action(entry))
    }
}

impl RangeLock {
    /// Returns the locked block range.
    pub(crate) fn blocks(&self) -> Blocks {
        self.blocks
    }

    /// Waits until all earlier conflicting locks are released.
    pub(crate) async fn granted(&self) {
        poll_fn(|context| {
            let granted = self.table.with_entry(self, |entry| {
                if !entry.granted {
                    entry.waker = Some(context.waker().clone());
                }
                entry.granted
            });
            if granted.unwrap_or(true) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Invalidates overlapping optimistic locks. Called when the write under this lock is assigned its version.
    pub(crate) fn invalidate_readers(&self) {
        let mut queues = self.table.queues.borrow_mut();
        for entry in queues.get_mut(self.slot).into_iter().flatten() {
            if entry.mode == LockMode::Optimistic && entry.blocks.overlaps(self.blocks) {
                entry.is_invalidated = true;
            }
        }
    }

    /// Returns whether an overlapping write started while this optimistic lock was held.
    pub(crate) fn is_invalidated(&self) -> bool {
        self.table.with_entry(self, |entry| entry.is_invalidated).unwrap_or(false)
    }

    /// Records the start time of a replica request.
    pub(crate) fn start_wait(&self, now: Instant) {
        self.table.with_entry(self, |entry| entry.started = now);
    }

    /// Records the members that the owner is waiting for, and the waker to call if one is removed.
    pub(crate) fn set_pending(&self, members: MemberBits, context: &Context<'_>) {
        self.table.with_entry(self, |entry| {
            entry.pending_members = members;
            if members == 0 {
                entry.waker = None;
            } else if entry.waker.as_ref().is_none_or(|waker| !waker.will_wake(context.waker())) {
                entry.waker = Some(context.waker().clone());
            }
        });
    }

    /// Records that no replica request is outstanding.
    pub(crate) fn clear_pending(&self) {
        self.table.with_entry(self, |entry| {
            entry.pending_members = 0;
            entry.waker = None;
        });
    }
}

impl Drop for RangeLock {
    fn drop(&mut self) {
        let mut queues = self.table.queues.borrow_mut();
        let Some(entries) = queues.get_mut(self.slot) else { return };
        let Some(index) = entries.iter().position(|entry| entry.id == self.id) else { return };
        let released = entries.remove(index);
        if released.mode == LockMode::Optimistic {
            return;
        }
        for later in index..entries.len() {
            let (earlier, rest) = entries.split_at_mut(later);
            let entry = &mut rest[0];
            if entry.granted || !released.conflicts_with(entry.blocks, entry.mode) {
                continue;
            }
            entry.granted = !earlier.iter().any(|earlier| earlier.conflicts_with(entry.blocks, entry.mode));
            if entry.granted
                && let Some(waker) = entry.waker.take()
            {
                waker.wake();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::pin::pin;

    use super::*;

    fn blocks(first: u32, count: u32) -> Blocks {
        Blocks::new(first, count).expect("block range fits in an extent")
    }

    fn granted(lock: &RangeLock) -> bool {
        let mut context = Context::from_waker(Waker::noop());
        pin!(lock.granted()).poll(&mut context).is_ready()
    }

    #[test]
    fn overlapping_writes_are_serialized() {
        let table = Rc::new(RangeLockTable::default());
        let first = table.enqueue(0, blocks(0, 4), LockMode::Exclusive);
        let second = table.enqueue(0, blocks(3, 4), LockMode::Exclusive);
        let third = table.enqueue(0, blocks(6, 4), LockMode::Exclusive);
        assert!(granted(&first) && !granted(&second) && !granted(&third));
        drop(first);
        assert!(granted(&second) && !granted(&third));
        drop(second);
        assert!(granted(&third));
    }

    #[test]
    fn disjoint_ranges_do_not_block() {
        let table = Rc::new(RangeLockTable::default());
        let first = table.enqueue(0, blocks(0, 4), LockMode::Exclusive);
        let blocked = table.enqueue(0, blocks(0, 4), LockMode::Exclusive);
        let adjacent = table.enqueue(0, blocks(4, 4), LockMode::Exclusive);
        let other_extent = table.enqueue(1, blocks(0, 4), LockMode::Exclusive);
        assert!(granted(&first) && granted(&adjacent) && granted(&other_extent) && !granted(&blocked));
    }

    #[test]
    fn dropping_queued_lock_unblocks_later_requests() {
        let table = Rc::new(RangeLockTable::default());
        let _first = table.enqueue(0, blocks(0, 1), LockMode::Exclusive);
        let wide = table.enqueue(0, blocks(0, 8), LockMode::Exclusive);
        let last = table.enqueue(0, blocks(7, 1), LockMode::Exclusive);
        assert!(!granted(&last));
        drop(wide);
        assert!(granted(&last));
    }

    #[test]
    fn shared_locks_coexist_and_block_later_writes() {
        let table = Rc::new(RangeLockTable::default());
        let first = table.enqueue(0, blocks(0, 1), LockMode::Shared);
        let second = table.enqueue(0, blocks(0, 1), LockMode::Shared);
        let change = table.enqueue(0, blocks(0, 1), LockMode::Exclusive);
        assert!(granted(&first) && granted(&second) && !granted(&change));
        drop((first, second));
        assert!(granted(&change));
    }

    #[test]
    fn optimistic_lock_detects_overlapping_write() {
        let table = Rc::new(RangeLockTable::default());
        let optimistic = table.enqueue(0, blocks(0, 2), LockMode::Optimistic);
        let adjacent = table.enqueue(0, blocks(2, 2), LockMode::Exclusive);
        adjacent.invalidate_readers();
        assert!(!optimistic.is_invalidated());
        let change = table.enqueue(0, blocks(1, 1), LockMode::Exclusive);
        assert!(granted(&change));
        change.invalidate_readers();
        drop(change);
        assert!(optimistic.is_invalidated());
    }
}
