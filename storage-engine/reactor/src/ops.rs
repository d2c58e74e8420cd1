//! Futures for in-flight io_uring operations.
//!
//! An operation owns its *resource*: the buffer, message header or descriptor that the kernel uses. If the future is
//! dropped early, the operation is canceled and the table keeps the resource until the completion. This prevents
//! reuse of memory that the kernel may still write to, and of a descriptor that a submission still references.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use io_uring::squeue;

use crate::context::{with_core, with_ring};
use crate::op_table::{Cleanup, Completion, Key, Orphan};
use crate::sys;
use crate::thread::RingRequest;

pub(crate) fn no_cleanup(_: Completion) {}

/// Cleans up after an operation that creates a descriptor.
pub(crate) fn close_descriptor(completion: Completion) {
    if completion.result >= 0 {
        drop(sys::adopt(completion.result));
    }
}

/// An operation in flight. It stays in the ring that it was submitted to, even if its core moves.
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
/// See [`crate::thread::Ring::push`].
unsafe fn start(entry: squeue::Entry) -> Key {
    with_ring(|ring| {
        let key = with_core(|core| core.ops.borrow_mut().insert(ring.index));
        // SAFETY: by this function's contract.
        unsafe { ring.push(entry.user_data(key.user_data())) };
        key
    })
}

/// Removes an operation from the current core's table if it has completed.
#[inline(always)]
fn take_completion(key: Key) -> Option<Completion> {
    with_core(
        #[inline(always)]
        |core| core.ops.borrow_mut().take_completion(key),
    )
}

fn register(key: Key, waker: &Waker) {
    let waker = waker.clone();
    with_core(|core| core.ops.borrow_mut().register(key, waker));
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
        if let Some(completion) = take_completion(self.key) {
            (self.cleanup)(completion);
            return;
        }
        let orphan = Orphan { _resource: Box::new(self.resource.take()), cleanup: self.cleanup };
        let thread = with_core(|core| {
            let mut ops = core.ops.borrow_mut();
            let entry =
                ops.get(self.key).expect("an operation is in the table until its completion is taken");
            entry.orphan = Some(orphan);
            entry.thread
        });
        with_ring(|ring| ring.request(thread, RingRequest::Cancel(self.key)));
    }
}
