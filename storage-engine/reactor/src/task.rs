//! The task table and run queue of a core.
//!
//! A waker is just a [`TaskId`]: the key of a core, a slot in its task table, and the generation. It owns nothing,
//! so cloning and dropping it are free, and waking it on its own core needs no atomic operation. Any other thread sends
//! the number to that core. A waker that outlives its task has an old generation and is ignored; if the generation has
//! wrapped around, the result is a spurious poll, which every future must tolerate.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::ptr::{self, NonNull};
use std::task::{Context, Poll, Waker};

use crate::allocation_cache::{Allocation, AllocationCache};
use crate::core_id::CoreKey;

const GENERATION_BITS: u32 = u16::BITS;
const SLOT_BITS: u32 = 24;
const _: () = assert!(CoreKey::BITS + SLOT_BITS + GENERATION_BITS <= usize::BITS);

/// Identifies a task within the process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TaskId(usize);

impl TaskId {
    #[inline]
    fn new(core: CoreKey, slot: usize, generation: u16) -> Self {
        Self(((core.0 as usize) << SLOT_BITS | slot) << GENERATION_BITS | usize::from(generation))
    }

    /// Returns the data of the task's waker, which is not a valid pointer.
    #[inline]
    pub(crate) fn to_waker_data(self) -> *const () {
        ptr::without_provenance(self.0)
    }

    #[inline]
    pub(crate) fn from_waker_data(data: *const ()) -> Self {
        Self(data.addr())
    }

    #[inline]
    pub(crate) fn core(self) -> CoreKey {
        CoreKey((self.0 >> (SLOT_BITS + GENERATION_BITS)) as u32)
    }

    #[inline]
    fn slot(self) -> usize {
        (self.0 >> GENERATION_BITS) % (1 << SLOT_BITS)
    }

    /// Returns the ID of the next task in the same slot.
    #[inline]
    fn successor(self) -> Self {
        let generation = (self.0 as u16).wrapping_add(1);
        Self(self.0 >> GENERATION_BITS << GENERATION_BITS | usize::from(generation))
    }
}

/// A pinned future in memory from the [`AllocationCache`]. It is leaked unless [`TaskFuture::release`] is called.
pub(crate) struct TaskFuture {
    future: NonNull<dyn Future<Output = ()>>,
    /// Pinned memory must not be freed before its contents are dropped.
    allocation: std::mem::ManuallyDrop<Allocation>,
}

impl TaskFuture {
    /// Takes a constructor, so that a large future is built in place instead of being copied.
    #[inline(always)]
    pub(crate) fn new<F>(cache: &AllocationCache, create: impl FnOnce() -> F) -> Self
    where
        F: Future<Output = ()> + 'static,
    {
        let allocation = std::mem::ManuallyDrop::new(cache.take::<F>());
        let future = allocation.address::<F>();
        // SAFETY: the allocation is unused and fits an `F`.
        unsafe { future.write(create()) };
        Self { future, allocation }
    }

    /// Drops the future and recycles its memory.
    #[inline(always)]
    pub(crate) fn release(self, cache: &AllocationCache) {
        // SAFETY: the future is initialized, and `self` is consumed.
        unsafe { self.future.drop_in_place() };
        cache.recycle(std::mem::ManuallyDrop::into_inner(self.allocation));
    }
}

/// The right to poll a task once. Its future stays in the table meanwhile.
pub(crate) struct Runnable {
    pub(crate) id: TaskId,
    future: NonNull<dyn Future<Output = ()>>,
}

impl Runnable {
    /// # Safety
    /// The task must not have been removed from its table, and no other poll of it may be in progress.
    #[inline(always)]
    pub(crate) unsafe fn poll(mut self, waker: &Waker) -> Poll<()> {
        // SAFETY: by this function's contract the access is exclusive, and the future stays at its address until
        // `TaskFuture::release` drops it.
        unsafe { Pin::new_unchecked(self.future.as_mut()) }.poll(&mut Context::from_waker(waker))
    }
}

/// The end of the run queue at which a woken task is inserted.
#[derive(Debug, Clone, Copy)]
pub(crate) enum QueueEnd {
    Front,
    Back,
}

struct Slot {
    /// `None` while the slot is vacant.
    future: Option<TaskFuture>,
    /// The slot's current or next task.
    id: TaskId,
    queued: bool,
}

/// The unfinished tasks of a core.
pub(crate) struct Tasks {
    core: CoreKey,
    slots: Vec<Slot>,
    vacant: Vec<usize>,
    run_queue: VecDeque<TaskId>,
}

impl Tasks {
    pub(crate) fn new(core: CoreKey) -> Self {
        Self { core, slots: Vec::new(), vacant: Vec::new(), run_queue: VecDeque::with_capacity(4096) }
    }

    pub(crate) fn len(&self) -> usize {
        self.slots.len() - self.vacant.len()
    }

    pub(crate) fn has_ready(&self) -> bool {
        !self.run_queue.is_empty()
    }

    /// Adds a task without queuing it.
    #[inline(always)]
    pub(crate) fn insert(&mut self, future: TaskFuture) -> Runnable {
        let index = self.vacant.pop().unwrap_or_else(|| self.grow());
        let slot = &mut self.slots[index];
        let runnable = Runnable { id: slot.id, future: future.future };
        slot.queued = false;
        slot.future = Some(future);
        runnable
    }

    #[cold]
    fn grow(&mut self) -> usize {
        let index = self.slots.len();
        assert!(index < 1 << SLOT_BITS, "task table is full: tasks are being leaked");
        self.slots.push(Slot { future: None, id: TaskId::new(self.core, index, 0), queued: false });
        index
    }

    /// Removes a task that has completed, and returns its future.
    #[inline]
    pub(crate) fn remove(&mut self, id: TaskId) -> Option<TaskFuture> {
        let slot = &mut self.slots[id.slot()];
        slot.id = id.successor();
        self.vacant.push(id.slot());
        slot.future.take()
    }

    #[inline(always)]
    fn slot(&mut self, id: TaskId) -> Option<&mut Slot> {
        self.slots.get_mut(id.slot()).filter(|slot| slot.id == id)
    }

    /// Queues a task unless it is already queued. Returns false if it has finished or belongs to another core.
    #[inline(always)]
    pub(crate) fn wake(&mut self, id: TaskId, end: QueueEnd) -> bool {
        let Some(slot) = self.slot(id) else { return false };
        if !std::mem::replace(&mut slot.queued, true) {
            match end {
                QueueEnd::Front => self.run_queue.push_front(id),
                QueueEnd::Back => self.run_queue.push_back(id),
            }
        }
        true
    }

    /// Dequeues the next ready task.
    #[inline(always)]
    pub(crate) fn next_ready(&mut self) -> Option<Runnable> {
        loop {
            let id = self.run_queue.pop_front()?;
            if let Some(slot) = self.slot(id)
                && let Some(task) = &slot.future
            {
                slot.queued = false;
                return Some(Runnable { id, future: task.future });
            }
        }
    }

    /// Forgets all wakeups, once the futures have been taken.
    pub(crate) fn clear_run_queue(&mut self) {
        self.run_queue.clear();
    }

    /// Takes the future of any task, for shutdown.
    pub(crate) fn take_any(&mut self) -> Option<TaskFuture> {
        self.slots.iter_mut().find_map(|slot| slot.future.take())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waker_of_finished_task_does_not_wake_the_next_task_in_its_slot() {
        let mut tasks = Tasks::new(CoreKey(7));
        let cache = AllocationCache::default();
        let finished = tasks.insert(TaskFuture::new(&cache, || async {})).id;
        tasks.remove(finished).expect("find future").release(&cache);
        let next = tasks.insert(TaskFuture::new(&cache, || async {})).id;
        assert_eq!(next.core(), CoreKey(7));
        assert_eq!(next.slot(), finished.slot());
        assert!(!tasks.wake(finished, QueueEnd::Back));
        assert!(!tasks.has_ready());
        tasks.wake(next, QueueEnd::Back);
        tasks.wake(next, QueueEnd::Back);
        assert_eq!(tasks.run_queue, [next]);
        tasks.remove(next).expect("find future").release(&cache);
    }
}
