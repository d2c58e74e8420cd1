//! Futures for in-flight io_uring operations.
//!
//! An operation owns its *resource*: the buffer, message header or descriptor that the kernel uses. If the future is
//! dropped early, the operation is canceled and the table keeps the resource until the final completion. This prevents
//! reuse of memory that the kernel may still write to, and of a descriptor that a submission still references.

use std::any::Any;
use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use io_uring::{opcode, squeue};

use crate::core::{self, Core};
use crate::op_table::{Cleanup, Completion, Entry, Key, Slot};
use crate::sys;

pub(crate) fn no_cleanup(_: Completion) {}

/// Cleans up after an operation that creates a descriptor.
pub(crate) fn close_descriptor(completion: Completion) {
    if completion.result >= 0 {
        drop(sys::adopt(completion.result));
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
    #[inline(always)]
    pub(crate) unsafe fn submit(
        resource: T,
        cleanup: Cleanup,
        build: impl FnOnce(&T) -> squeue::Entry,
    ) -> Self {
        // SAFETY: by this function's contract; the table keeps the resource if the future is dropped.
        let key = unsafe { start(build(&resource)) };
        Self { key, resource: Some(resource), cleanup }
    }
}

/// Adds an operation to the current core's table, and queues its entry.
///
/// # Safety
/// See [`Core::push`].
unsafe fn start(entry: squeue::Entry) -> Key {
    core::with(|core| {
        let key = core.ops.borrow_mut().insert();
        // SAFETY: by this function's contract.
        unsafe { core.push(entry.user_data(key.user_data())) };
        key
    })
}

/// Removes an operation from the current core's table if it has completed.
#[inline(always)]
fn take_completion(key: Key) -> Option<Completion> {
    core::with(
        #[inline(always)]
        |core| core.ops.borrow_mut().take_completion(key),
    )
}

fn register(key: Key, waker: &Waker) {
    let waker = waker.clone();
    core::with(|core| core.ops.borrow_mut().register(key, waker));
}

impl<T: 'static> Future for Op<T> {
    type Output = (Completion, T);

    #[inline(always)]
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(completion) = take_completion(self.key) else {
            register(self.key, context.waker());
            return Poll::Pending;
        };
        // `T` is never pinned through `Op`, so moving it out is fine.
        Poll::Ready((completion, self.resource.take().expect("an operation completes once")))
    }
}

impl<T: 'static> Unpin for Op<T> {}

impl<T: 'static> Drop for Op<T> {
    #[inline(always)]
    fn drop(&mut self) {
        if self.resource.is_some() {
            self.abandon();
        }
    }
}

impl<T: 'static> Op<T> {
    /// Cancels the operation, or cleans up after it if it has completed.
    #[cold]
    fn abandon(&mut self) {
        let resource: Box<dyn Any> = Box::new(self.resource.take());
        core::with(|core| {
            let mut ops = core.ops.borrow_mut();
            let Some(entry) = ops.get(self.key) else { return };
            if let Some(completion) = entry.completion {
                ops.remove(self.key);
                drop(ops);
                (self.cleanup)(completion);
            } else {
                entry.slot = Slot::Orphan { _resource: resource, cleanup: self.cleanup };
                drop(ops);
                cancel(core, self.key);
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
        // SAFETY: by this function's contract; the table keeps the resource if the stream is dropped.
        let key = unsafe { start(build(&resource)) };
        core::with(|core| {
            let mut ops = core.ops.borrow_mut();
            let entry = ops.get(key).expect("completions are reaped only between tasks");
            entry.slot = Slot::Stream { arrived: VecDeque::new(), ended: false };
        });
        Self { key, resource: Some(resource), cleanup }
    }

    /// Polls for the next completion. Yields `None` after the final one.
    pub(crate) fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<Completion>> {
        core::with(|core| {
            let mut ops = core.ops.borrow_mut();
            let Some(Entry { waker, slot: Slot::Stream { arrived, ended }, .. }) = ops.get(self.key) else {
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
                let Some(Entry { slot, .. }) = ops.get(self.key) else { return };
                let orphan = Slot::Orphan { _resource: Box::new(resource), cleanup: self.cleanup };
                let Slot::Stream { arrived, ended } = std::mem::replace(slot, orphan) else { return };
                if ended {
                    ops.remove(self.key);
                }
                (arrived, ended)
            };
            for completion in arrived {
                (self.cleanup)(completion);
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
