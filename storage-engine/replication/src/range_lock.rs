//! FIFO reader-writer locks on the block ranges of the shards that one core owns in a volume.
//!
//! Overlapping writes run in arrival order, and disjoint ranges never block each other (design §5). Shared locks use
//! the same queue but do not block each other. An *optimistic* lock never blocks and is never blocked; it only detects
//! whether an overlapping write started while it was held (PROTOCOL S8).
//!
//! Each lock also records which replicas its owner is waiting for, which the watchdog uses to detect timeouts.
//!
//! The table's size depends on the number of locks, not of extents. Locks are stored in a slab and chained by the hash
//! of their extent, newest first. A request counts the earlier locks that conflict with it, and is granted when the
//! last of them is released. Without a conflict, only the request walks its chain.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use ashlar_io::Instant;
use ashlar_store::{Blocks, ExtentIndex};
use slab::Slab;

use crate::slots::{GroupSlot, MemberSet, MemberSlot};

/// Number of hash chains, as a power of two. Keeps chains short at the queue depths that one core sustains.
const CHAIN_BITS: u32 = 8;

/// The end of a chain. No entry has this key.
const END: u32 = u32::MAX;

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

/// Separates the locks that were requested before a call of [`RangeLockTable::next_generation`] from later ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct Generation(u64);

/// The blocks that a lock covers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LockRange {
    pub(crate) shard: GroupSlot,
    pub(crate) extent: ExtentIndex,
    pub(crate) blocks: Blocks,
}

impl LockRange {
    #[inline]
    fn overlaps(self, other: Self) -> bool {
        self.extent == other.extent && self.shard == other.shard && self.blocks.overlaps(other.blocks)
    }

    /// Fibonacci hashing, because the extents of a shard are a power of two apart.
    #[inline]
    fn chain(self) -> usize {
        let key = u64::from(self.shard.0) << 32 | u64::from(self.extent.0);
        (key.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (u64::BITS - CHAIN_BITS)) as usize
    }
}

#[derive(Debug)]
struct Entry {
    range: LockRange,
    mode: LockMode,
    /// Keys of the neighbors in the chain.
    older: u32,
    newer: u32,
    /// Number of [`RangeLock`] handles.
    handles: u8,
    /// Number of earlier locks that conflict with this one. Zero once it is granted.
    blockers: u32,
    /// Whether a later lock has counted this one as a blocker.
    is_contended: bool,
    is_invalidated: bool,
    /// The table's generation when the lock was requested.
    generation: Generation,
    /// Set by [`RangeLockTable::pending_under_old_locks`], so that requests need not read the clock for it.
    first_seen: Option<Instant>,
    started: Instant,
    pending_members: MemberSet,
    waker: Option<Waker>,
}

impl Entry {
    #[inline]
    fn conflicts_with(&self, range: LockRange, mode: LockMode) -> bool {
        if !self.range.overlaps(range) {
            return false;
        }
        match self.mode {
            LockMode::Exclusive => mode != LockMode::Optimistic,
            LockMode::Shared => mode == LockMode::Exclusive,
            LockMode::Optimistic => false,
        }
    }

    #[inline]
    fn register(&mut self, context: &Context<'_>) {
        match &mut self.waker {
            Some(waker) => waker.clone_from(context.waker()),
            None => self.waker = Some(context.waker().clone()),
        }
    }

    fn wake_if_granted(&mut self) {
        if self.blockers == 0
            && let Some(waker) = self.waker.take()
        {
            waker.wake();
        }
    }
}

#[derive(Debug)]
struct Table {
    entries: Slab<Entry>,
    /// Number of entries in each [`LockMode`]. Pure read and pure write workloads use it to skip a search.
    counts: [u32; 3],
    /// Key of the newest entry of each chain.
    chains: [u32; 1 << CHAIN_BITS],
    generation: Generation,
}

impl Table {
    /// Visits every entry that may overlap `range`.
    #[inline]
    fn for_each_in_chain(&mut self, range: LockRange, mut visit: impl FnMut(&mut Entry)) {
        let mut key = self.chains[range.chain()];
        while let Some(entry) = self.entries.get_mut(key as usize) {
            key = entry.older;
            visit(entry);
        }
    }

    /// Visits the entries in `mode` that overlap `range`.
    #[inline]
    fn for_each_overlap(&mut self, range: LockRange, mode: LockMode, mut visit: impl FnMut(&mut Entry)) {
        if self.counts[mode as usize] > 0 {
            self.for_each_in_chain(range, |entry| {
                if entry.mode == mode && entry.range.overlaps(range) {
                    visit(entry);
                }
            });
        }
    }

    /// Returns whether the lock `key` conflicts with no other granted lock.
    fn is_sole_owner(&mut self, key: usize) -> bool {
        let Entry { range, mode, .. } = self.entries[key];
        let mut conflicts = 0;
        self.for_each_in_chain(range, |other| {
            if other.blockers == 0 && other.conflicts_with(range, mode) {
                conflicts += 1;
            }
        });
        // An exclusive lock conflicts with itself.
        conflicts == u32::from(mode == LockMode::Exclusive)
    }
}

/// All granted and queued range locks of a shard group.
#[derive(Debug)]
pub(crate) struct RangeLockTable(RefCell<Table>);

impl Default for RangeLockTable {
    fn default() -> Self {
        Self(RefCell::new(Table {
            entries: Slab::new(),
            counts: [0; _],
            chains: [END; _],
            generation: Generation::default(),
        }))
    }
}

/// A granted or queued range lock. Released when its last handle is dropped.
#[derive(Debug)]
pub(crate) struct RangeLock {
    table: Rc<RangeLockTable>,
    key: usize,
}

impl RangeLockTable {
    /// Queues a lock request.
    #[inline]
    pub(crate) fn enqueue(self: &Rc<Self>, range: LockRange, mode: LockMode) -> RangeLock {
        let table = &mut *self.0.borrow_mut();
        let mut blockers = 0;
        if mode != LockMode::Optimistic {
            table.for_each_in_chain(range, |earlier| {
                if earlier.conflicts_with(range, mode) {
                    earlier.is_contended = true;
                    blockers += 1;
                }
            });
        }
        let older = table.chains[range.chain()];
        let key = table.entries.insert(Entry {
            range,
            mode,
            older,
            newer: END,
            handles: 1,
            blockers,
            is_contended: false,
            is_invalidated: false,
            generation: table.generation,
            first_seen: None,
            started: Instant::default(),
            pending_members: MemberSet::EMPTY,
            waker: None,
        });
        table.chains[range.chain()] = key as u32;
        if let Some(older) = table.entries.get_mut(older as usize) {
            older.newer = key as u32;
        }
        table.counts[mode as usize] += 1;
        debug_assert_eq!(
            table.counts.iter().sum::<u32>() as usize,
            table.entries.len(),
            "each lock is counted once"
        );
        RangeLock { table: Rc::clone(self), key }
    }

    /// Returns whether an exclusive lock that overlaps `range` is granted or queued.
    #[inline]
    pub(crate) fn has_writer(&self, range: LockRange) -> bool {
        let mut found = false;
        self.0.borrow_mut().for_each_overlap(range, LockMode::Exclusive, |_| found = true);
        found
    }

    /// Wakes the lock owners of a shard that are waiting for a replica, so that they notice if it was removed.
    pub(crate) fn wake_all(&self, shard: GroupSlot) {
        let entries = &mut self.0.borrow_mut().entries;
        // Skip the vacant entries after the last lock.
        let locks = entries.len();
        for (_, entry) in entries.iter_mut().take(locks).filter(|(_, entry)| entry.range.shard == shard) {
            entry.wake_if_granted();
        }
    }

    /// Returns a generation that is above that of all existing locks, and not above that of any later one.
    pub(crate) fn next_generation(&self) -> Generation {
        let mut table = self.0.borrow_mut();
        table.generation.0 += 1;
        table.generation
    }

    /// Returns whether a shard has a granted or queued lock from before `generation`.
    pub(crate) fn has_older(&self, shard: GroupSlot, generation: Generation) -> bool {
        let table = self.0.borrow();
        table.entries.iter().any(|(_, entry)| entry.range.shard == shard && entry.generation < generation)
    }

    /// Returns the start time of the oldest outstanding replica request.
    pub(crate) fn oldest_wait(&self) -> Option<Instant> {
        let table = self.0.borrow();
        let waiting = table.entries.iter().filter(|(_, entry)| !entry.pending_members.is_empty());
        waiting.map(|(_, entry)| entry.started).min()
    }

    /// Returns, by shard, the members with an outstanding request that started at or before `cutoff`.
    pub(crate) fn pending_since(&self, cutoff: Instant) -> BTreeMap<GroupSlot, MemberSet> {
        self.pending(|entry| entry.started <= cutoff)
    }

    /// Returns, by shard, the members with an outstanding request under a blocking lock that an earlier call saw at
    /// least `age` ago. That covers queued locks, because they only wait for older ones.
    pub(crate) fn pending_under_old_locks(
        &self,
        now: Instant,
        age: Duration,
    ) -> BTreeMap<GroupSlot, MemberSet> {
        self.pending(|entry| {
            if entry.mode == LockMode::Optimistic {
                return false;
            }
            let first_seen = *entry.first_seen.get_or_insert(now);
            now.since(first_seen) >= age
        })
    }

    fn pending(&self, is_late: impl Fn(&mut Entry) -> bool) -> BTreeMap<GroupSlot, MemberSet> {
        let mut late = BTreeMap::new();
        for (_, entry) in &mut self.0.borrow_mut().entries {
            if is_late(entry) && !entry.pending_members.is_empty() {
                *late.entry(entry.range.shard).or_default() |= entry.pending_members;
            }
        }
        late
    }
}

impl RangeLock {
    #[inline]
    fn with_entry<R>(&self, action: impl FnOnce(&mut Entry) -> R) -> R {
        // The entry exists until this lock is dropped.
        action(&mut self.table.0.borrow_mut().entries[self.key])
    }

    /// Returns another handle, for a request that must keep the range locked even if its caller is dropped.
    pub(crate) fn share(&self) -> Self {
        debug_assert!(self.is_granted(), "only a granted lock is shared");
        self.with_entry(|entry| entry.handles += 1);
        Self { table: Rc::clone(&self.table), key: self.key }
    }

    pub(crate) fn blocks(&self) -> Blocks {
        self.with_entry(|entry| entry.range.blocks)
    }

    #[inline]
    fn is_granted(&self) -> bool {
        self.with_entry(|entry| entry.blockers == 0)
    }

    /// Returns the mode in which this lock holds all of `range`, or `None` if it is still queued or does not cover it.
    #[inline]
    pub(crate) fn mode_on(&self, range: LockRange) -> Option<LockMode> {
        self.with_entry(|entry| {
            let covers = entry.range.shard == range.shard
                && entry.range.extent == range.extent
                && entry.range.blocks.contains(range.blocks);
            (covers && entry.blockers == 0).then_some(entry.mode)
        })
    }

    /// Waits until all earlier conflicting locks are released.
    #[inline]
    pub(crate) fn granted(&self) -> impl Future<Output = ()> {
        poll_fn(|context| {
            let mut table = self.table.0.borrow_mut();
            let entry = &mut table.entries[self.key];
            if entry.blockers > 0 {
                entry.register(context);
                return Poll::Pending;
            }
            debug_assert!(table.is_sole_owner(self.key), "conflicting locks are never granted together");
            Poll::Ready(())
        })
    }

    /// Invalidates overlapping optimistic locks. Called when the write under this lock is assigned its version.
    #[inline]
    pub(crate) fn invalidate_readers(&self) {
        let mut table = self.table.0.borrow_mut();
        let Entry { range, mode, .. } = table.entries[self.key];
        debug_assert_eq!(mode, LockMode::Exclusive, "only a writer invalidates reads");
        table.for_each_overlap(range, LockMode::Optimistic, |entry| entry.is_invalidated = true);
    }

    /// Returns whether an overlapping write started while this optimistic lock was held.
    #[inline]
    pub(crate) fn is_invalidated(&self) -> bool {
        self.with_entry(|entry| {
            debug_assert_eq!(entry.mode, LockMode::Optimistic, "other locks exclude writes instead");
            entry.is_invalidated
        })
    }

    /// Records the members that the owner is waiting for, and the waker to call if one is removed. The first call after
    /// [`Self::clear_pending`] starts the timeout.
    #[inline]
    pub(crate) fn set_pending(&self, members: MemberSet, now: Instant, context: &Context<'_>) {
        debug_assert!(!members.is_empty(), "a waiting request names its replicas");
        debug_assert!(self.is_granted(), "no request is sent under a queued lock");
        self.with_entry(|entry| {
            if entry.pending_members.is_empty() {
                entry.started = now;
            }
            entry.pending_members = members;
            entry.register(context);
        });
    }

    /// Records that the member in `slot` has responded, while the owner keeps waiting for another one.
    #[inline]
    pub(crate) fn remove_pending(&self, slot: MemberSlot) {
        self.with_entry(|entry| entry.pending_members = entry.pending_members & !MemberSet::from(slot));
    }

    /// Returns since when the owner has been waiting for the member in `slot`, or `None` if it was not waiting for it.
    pub(crate) fn waiting_since(&self, slot: MemberSlot) -> Option<Instant> {
        self.with_entry(|entry| entry.pending_members.contains(slot).then_some(entry.started))
    }

    /// Records that no replica request is outstanding.
    #[inline]
    pub(crate) fn clear_pending(&self) {
        self.with_entry(|entry| {
            entry.pending_members = MemberSet::EMPTY;
            entry.waker = None;
        });
    }
}

impl Drop for RangeLock {
    fn drop(&mut self) {
        let Table { entries, counts, chains, .. } = &mut *self.table.0.borrow_mut();
        let handles = &mut entries[self.key].handles;
        *handles -= 1;
        if *handles > 0 {
            return;
        }
        let Entry { range, mode, older, newer, is_contended, .. } = entries.remove(self.key);
        counts[mode as usize] -= 1;
        if let Some(entry) = entries.get_mut(older as usize) {
            entry.newer = newer;
        }
        match entries.get_mut(newer as usize) {
            Some(entry) => entry.older = older,
            None => chains[range.chain()] = older,
        }
        if !is_contended {
            return;
        }
        let mut key = newer;
        while let Some(later) = entries.get_mut(key as usize) {
            key = later.newer;
            if later.conflicts_with(range, mode) {
                assert!(later.blockers > 0, "a lock stays queued while an earlier one conflicts with it");
                later.blockers -= 1;
                later.wake_if_granted();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::pin::pin;

    use rand::{RngExt, SeedableRng};

    use super::*;

    fn range(extent: u32, first: u32, count: u32) -> LockRange {
        LockRange {
            shard: GroupSlot(0),
            extent: ExtentIndex(extent),
            blocks: crate::fake::blocks(first, count),
        }
    }

    fn granted(lock: &RangeLock) -> bool {
        let mut context = Context::from_waker(Waker::noop());
        pin!(lock.granted()).poll(&mut context).is_ready()
    }

    #[test]
    fn overlapping_writes_are_serialized() {
        let table = Rc::new(RangeLockTable::default());
        let first = table.enqueue(range(0, 0, 4), LockMode::Exclusive);
        let second = table.enqueue(range(0, 3, 4), LockMode::Exclusive);
        let third = table.enqueue(range(0, 6, 4), LockMode::Exclusive);
        assert!(granted(&first) && !granted(&second) && !granted(&third));
        drop(first);
        assert!(granted(&second) && !granted(&third));
        drop(second);
        assert!(granted(&third));
    }

    /// Uses extents that all share one chain.
    #[test]
    fn a_lock_is_granted_exactly_if_no_earlier_one_conflicts() {
        use LockMode::{Exclusive, Optimistic, Shared};
        let mut random = rand_xoshiro::SplitMix64::seed_from_u64(1);
        let extents =
            (0..2_000).map(|index| LockRange { shard: GroupSlot(index % 2), ..range(index / 2, 0, 1) });
        let colliding: Vec<_> = extents.filter(|extent| extent.chain() == 0).collect();
        assert!(colliding.len() > 2);
        let table = Rc::new(RangeLockTable::default());
        let mut locks = Vec::new();
        for _ in 0..2_000 {
            let blocks = crate::fake::blocks(random.random_range(0..4), 2);
            let range = LockRange { blocks, ..colliding[random.random_range(0..colliding.len())] };
            let mode = [Exclusive, Shared, Optimistic][random.random_range(0..3)];
            locks.push((range, mode, table.enqueue(range, mode)));
            if locks.len() > 24 {
                locks.remove(random.random_range(0..locks.len()));
            }
            for (index, (range, mode, lock)) in locks.iter().enumerate() {
                let is_blocked = locks[..index].iter().any(|(other, other_mode, _)| {
                    let modes = [*mode, *other_mode];
                    range.overlaps(*other) && modes.contains(&Exclusive) && !modes.contains(&Optimistic)
                });
                assert_eq!(granted(lock), !is_blocked);
            }
        }
    }

    #[test]
    fn disjoint_ranges_do_not_block() {
        let table = Rc::new(RangeLockTable::default());
        let first = table.enqueue(range(0, 0, 4), LockMode::Exclusive);
        let blocked = table.enqueue(range(0, 0, 4), LockMode::Exclusive);
        let adjacent = table.enqueue(range(0, 4, 4), LockMode::Exclusive);
        let other_extent = table.enqueue(range(1, 0, 4), LockMode::Exclusive);
        assert!(granted(&first) && granted(&adjacent) && granted(&other_extent) && !granted(&blocked));
    }

    #[test]
    fn dropping_queued_lock_unblocks_later_requests() {
        let table = Rc::new(RangeLockTable::default());
        let _first = table.enqueue(range(0, 0, 1), LockMode::Exclusive);
        let wide = table.enqueue(range(0, 0, 8), LockMode::Exclusive);
        let last = table.enqueue(range(0, 7, 1), LockMode::Exclusive);
        assert!(!granted(&last));
        drop(wide);
        assert!(granted(&last));
    }

    #[test]
    fn shared_locks_coexist_and_block_later_writes() {
        let table = Rc::new(RangeLockTable::default());
        let first = table.enqueue(range(0, 0, 1), LockMode::Shared);
        let second = table.enqueue(range(0, 0, 1), LockMode::Shared);
        let change = table.enqueue(range(0, 0, 1), LockMode::Exclusive);
        assert!(granted(&first) && granted(&second) && !granted(&change));
        drop((first, second));
        assert!(granted(&change));
    }

    #[test]
    fn lock_is_held_until_its_last_handle_is_dropped() {
        let table = Rc::new(RangeLockTable::default());
        let first = table.enqueue(range(0, 0, 1), LockMode::Exclusive);
        let handle = first.share();
        let second = table.enqueue(range(0, 0, 1), LockMode::Exclusive);
        drop(first);
        assert!(!granted(&second));
        drop(handle);
        assert!(granted(&second));
    }

    #[test]
    fn optimistic_lock_detects_overlapping_write() {
        let table = Rc::new(RangeLockTable::default());
        let optimistic = table.enqueue(range(0, 0, 2), LockMode::Optimistic);
        let adjacent = table.enqueue(range(0, 2, 2), LockMode::Exclusive);
        adjacent.invalidate_readers();
        assert!(!optimistic.is_invalidated());
        let change = table.enqueue(range(0, 1, 1), LockMode::Exclusive);
        assert!(granted(&change));
        change.invalidate_readers();
        drop(change);
        assert!(optimistic.is_invalidated());
    }
}
