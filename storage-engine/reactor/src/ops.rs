//! Futures for in-flight io_uring operations.
//!
//! An operation owns its *resource*: the buffer, message header or descriptor that the kernel uses. If the future is
//! dropped early, the operation is canceled and the table keeps the resource until the final completion. This prevents
//! reuse of memory that the kernel may still write to, and of a descriptor that a submission still references.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use io_uring::{opcode, squeue};

use crate::core::{self, Core};
use crate::op_table::{Cleanup, Completion, Key, Slot};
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
                Some(completion) => (self.cleanup)(completion),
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
