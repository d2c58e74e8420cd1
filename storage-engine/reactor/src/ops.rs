//! Futures for in-flight io_uring operations.
//!
//! An operation owns its *resource*: the buffer, message header or descriptor that the kernel uses. If the future is
//! dropped early, the operation is canceled and the table keeps the resource until the final completion. This prevents
//! reuse of memory that the kernel may still write to, and of a descriptor that a submission still references.

use std::any::Any;
use std::collections::VecDeque;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use io_uring::{cqueue, opcode, squeue};

use crate::core::{self, Core};
use crate::sys;

/// Result and flags of a completion queue entry.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Completion {
    pub(crate) result: i32,
    pub(crate) flags: u32,
}

impl Completion {
    pub(crate) fn value(self) -> io::Result<u32> {
        u32::try_from(self.result).map_err(|_| io::Error::from_raw_os_error(-self.result))
    }
}

/// Releases the descriptor or buffer delivered by a completion whose future was dropped.
pub(crate) type Cleanup = fn(&Core, Completion);

pub(crate) fn no_cleanup(_: &Core, _: Completion) {}

/// Cleans up after an operation that creates a descriptor.
pub(crate) fn close_descriptor(_: &Core, completion: Completion) {
    if completion.result >= 0 {
        drop(sys::adopt(completion.result));
    }
}

enum Slot {
    Vacant { next: u32 },
    Waiting { waker: Option<Waker> },
    Done(Completion),
    Stream { waker: Option<Waker>, arrived: VecDeque<Completion>, ended: bool },
    Orphan { _resource: Box<dyn Any>, cleanup: Cleanup },
}

struct Entry {
    generation: u32,
    slot: Slot,
}

/// Identifies an operation in the table. The generation guards against a late completion for a reused slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Key {
    index: u32,
    generation: u32,
}

impl Key {
    /// Encodes the key. The top bit stays clear: it is reserved for the event loop's own operations.
    fn user_data(self) -> u64 {
        (u64::from(self.generation) << 32) | u64::from(self.index)
    }

    fn from_user_data(data: u64) -> Self {
        Self { index: data as u32, generation: (data >> 32) as u32 }
    }
}

const FREE_LIST_END: u32 = u32::MAX;
const GENERATION_MASK: u32 = 0x7fff_ffff;

/// The in-flight operations of a core.
pub(crate) struct OpTable {
    entries: Vec<Entry>,
    free: u32,
    live: usize,
}

impl OpTable {
    pub(crate) fn new() -> Self {
        Self { entries: Vec::with_capacity(4096), free: FREE_LIST_END, live: 0 }
    }

    pub(crate) fn live(&self) -> usize {
        self.live
    }

    fn insert(&mut self, slot: Slot) -> Key {
        self.live += 1;
        if self.free == FREE_LIST_END {
            let index = self.entries.len() as u32;
            self.entries.push(Entry { generation: 0, slot });
            return Key { index, generation: 0 };
        }
        let index = self.free;
        let entry = &mut self.entries[index as usize];
        if let Slot::Vacant { next } = entry.slot {
            self.free = next;
        }
        entry.slot = slot;
        Key { index, generation: entry.generation }
    }

    fn remove(&mut self, key: Key) -> Slot {
        let entry = &mut self.entries[key.index as usize];
        entry.generation = (entry.generation + 1) & GENERATION_MASK;
        let slot = std::mem::replace(&mut entry.slot, Slot::Vacant { next: self.free });
        self.free = key.index;
        self.live -= 1;
        slot
    }

    fn get(&mut self, key: Key) -> Option<&mut Slot> {
        let entry = self.entries.get_mut(key.index as usize)?;
        (entry.generation == key.generation).then_some(&mut entry.slot)
    }

    /// Records a completion. Returns the action to perform once the table is no longer borrowed.
    fn complete(&mut self, key: Key, completion: Completion) -> Outcome {
        let more = cqueue::more(completion.flags);
        let Some(slot) = self.get(key) else { return Outcome::Nothing };
        match slot {
            Slot::Waiting { waker } => {
                let waker = waker.take();
                *slot = Slot::Done(completion);
                waker.map_or(Outcome::Nothing, Outcome::Wake)
            }
            Slot::Stream { waker, arrived, ended } => {
                arrived.push_back(completion);
                *ended |= !more;
                waker.take().map_or(Outcome::Nothing, Outcome::Wake)
            }
            Slot::Orphan { cleanup, .. } => {
                let cleanup = *cleanup;
                let resource = (!more).then(|| self.remove(key));
                Outcome::CleanUp(cleanup, resource)
            }
            Slot::Done(_) | Slot::Vacant { .. } => Outcome::Nothing,
        }
    }
}

enum Outcome {
    Nothing,
    Wake(Waker),
    CleanUp(Cleanup, Option<Slot>),
}

/// Delivers a completion to its operation.
pub(crate) fn deliver(core: &Core, user_data: u64, completion: Completion) {
    let outcome = core.ops.borrow_mut().complete(Key::from_user_data(user_data), completion);
    match outcome {
        Outcome::Nothing => {}
        Outcome::Wake(waker) => waker.wake(),
        Outcome::CleanUp(cleanup, resource) => {
            cleanup(core, completion);
            drop(resource);
        }
    }
}

/// An operation that completes once.
pub(crate) struct Op<T: 'static> {
    key: Key,
    resource: Option<T>,
    cleanup: Cleanup,
}

impl<T: 'static> Op<T> {
    /// Submits the entry returned by `build` on the current core.
    ///
    /// # Safety
    /// Every address in the entry must stay valid while `resource` is alive, even if it is moved. Addresses may point
    /// to heap memory that `resource` owns, but not into `resource` itself.
    pub(crate) unsafe fn submit(
        resource: T,
        cleanup: Cleanup,
        build: impl FnOnce(&T) -> squeue::Entry,
    ) -> Self {
        core::with(|core| {
            let key = core.ops.borrow_mut().insert(Slot::Waiting { waker: None });
            // SAFETY: by this function's contract; the table keeps the resource if the future is dropped.
            unsafe { core.push(build(&resource).user_data(key.user_data())) };
            Self { key, resource: Some(resource), cleanup }
        })
    }
}

impl<T: 'static> Future for Op<T> {
    type Output = (Completion, T);

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        // `T` is never pinned through `Op`, so moving it out is fine.
        let this = self.get_mut();
        core::with(|core| {
            let mut ops = core.ops.borrow_mut();
            match ops.get(this.key) {
                Some(Slot::Waiting { waker }) => {
                    if !waker.as_ref().is_some_and(|waker| waker.will_wake(context.waker())) {
                        *waker = Some(context.waker().clone());
                    }
                    return Poll::Pending;
                }
                Some(Slot::Done(completion)) => {
                    let completion = *completion;
                    if let Some(resource) = this.resource.take() {
                        ops.remove(this.key);
                        return Poll::Ready((completion, resource));
                    }
                }
                _ => {}
            }
            unreachable!("operation polled after completion")
        })
    }
}

impl<T: 'static> Unpin for Op<T> {}

impl<T: 'static> Drop for Op<T> {
    fn drop(&mut self) {
        let Some(resource) = self.resource.take() else { return };
        core::with(|core| {
            let done = {
                let mut ops = core.ops.borrow_mut();
                match ops.get(self.key) {
                    Some(Slot::Done(completion)) => {
                        let completion = *completion;
                        ops.remove(self.key);
                        Some(completion)
                    }
                    Some(slot) => {
                        *slot = Slot::Orphan { _resource: Box::new(resource), cleanup: self.cleanup };
                        None
                    }
                    None => return,
                }
            };
            match done {
                Some(completion) => (self.cleanup)(core, completion),
                None => cancel(core, self.key),
            }
        });
    }
}

/// An operation that completes many times (multishot).
pub(crate) struct StreamOp<T: 'static> {
    key: Key,
    resource: Option<T>,
    cleanup: Cleanup,
}

impl<T: 'static> StreamOp<T> {
    /// Submits the entry returned by `build` on the current core.
    ///
    /// # Safety
    /// Same requirements as [`Op::submit`].
    pub(crate) unsafe fn submit(
        resource: T,
        cleanup: Cleanup,
        build: impl FnOnce(&T) -> squeue::Entry,
    ) -> Self {
        core::with(|core| {
            let slot = Slot::Stream { waker: None, arrived: VecDeque::new(), ended: false };
            let key = core.ops.borrow_mut().insert(slot);
            // SAFETY: by this function's contract; the table keeps the resource if the stream is dropped.
            unsafe { core.push(build(&resource).user_data(key.user_data())) };
            Self { key, resource: Some(resource), cleanup }
        })
    }

    /// Polls for the next completion. Yields `None` after the final one.
    pub(crate) fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<Completion>> {
        core::with(|core| {
            let mut ops = core.ops.borrow_mut();
            let Some(Slot::Stream { waker, arrived, ended }) = ops.get(self.key) else {
                return Poll::Ready(None);
            };
            if let Some(completion) = arrived.pop_front() {
                return Poll::Ready(Some(completion));
            }
            if !*ended {
                *waker = Some(context.waker().clone());
                return Poll::Pending;
            }
            ops.remove(self.key);
            self.resource = None;
            Poll::Ready(None)
        })
    }
}

impl<T: 'static> Drop for StreamOp<T> {
    fn drop(&mut self) {
        let Some(resource) = self.resource.take() else { return };
        core::with(|core| {
            let (arrived, ended) = {
                let mut ops = core.ops.borrow_mut();
                let Some(slot) = ops.get(self.key) else { return };
                let orphan = Slot::Orphan { _resource: Box::new(resource), cleanup: self.cleanup };
                let Slot::Stream { arrived, ended, .. } = std::mem::replace(slot, orphan) else { return };
                if ended {
                    ops.remove(self.key);
                }
                (arrived, ended)
            };
            for completion in arrived {
                (self.cleanup)(core, completion);
            }
            if !ended {
                cancel(core, self.key);
            }
        });
    }
}

fn cancel(core: &Core, key: Key) {
    let entry = opcode::AsyncCancel::new(key.user_data()).build().user_data(core::IGNORED);
    // SAFETY: a cancellation references no memory.
    unsafe { core.push(entry) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_completion_for_reused_slot_is_ignored() {
        let mut table = OpTable::new();
        let first = table.insert(Slot::Waiting { waker: None });
        table.remove(first);
        let second = table.insert(Slot::Waiting { waker: None });
        assert_eq!(first.index, second.index);
        let late = Completion { result: 7, flags: 0 };
        assert!(matches!(table.complete(first, late), Outcome::Nothing));
        assert!(matches!(table.get(second), Some(Slot::Waiting { .. })));
    }

    #[test]
    fn key_round_trips_through_user_data() {
        let key = Key { index: 12, generation: GENERATION_MASK };
        assert_eq!(Key::from_user_data(key.user_data()), key);
        assert_eq!(key.user_data() >> 63, 0, "the top bit is reserved");
    }

    #[test]
    fn orphan_keeps_resource_until_final_completion() {
        let mut table = OpTable::new();
        let key = table.insert(Slot::Orphan { _resource: Box::new(5u8), cleanup: no_cleanup });
        let more = Completion { result: 1, flags: 2 };
        assert!(matches!(table.complete(key, more), Outcome::CleanUp(_, None)));
        assert_eq!(table.live(), 1);
        let last = Completion { result: -125, flags: 0 };
        assert!(matches!(table.complete(key, last), Outcome::CleanUp(_, Some(_))));
        assert_eq!(table.live(), 0);
    }
}
