//! Calls between data cores (docs/design/decisions/0020-cross-core-calls.md).
//!
//! A call takes a *slot* from its core's allocation cache. The slot holds the function and space for the result, and is
//! itself the queue entry in both directions. No queue can therefore be full: a call is never refused, reordered or
//! held up by earlier calls that are blocked, and a reply never waits. The callers' own limits (queue depths, buffers)
//! bound the number of slots.
//!
//! Requests and replies collect in one batch per receiver. A batch is published when it reaches `CALL_BATCH_MAX`
//! messages or the core's turn ends, with one atomic operation and at most one wakeup.

mod inbox;
mod message;
mod queues;
mod slot;

use std::future::Future;

pub(crate) use inbox::Inbox;
pub(crate) use queues::Calls;
use queues::Wakeup;
pub use slot::Call;

use crate::context::with_core;
use crate::core_id::CoreId;

/// Runs an async function on a data core, which may be the current one. Does not allocate in steady state.
///
/// The call is queued immediately and runs even if the returned future is dropped. Calls and [`post`]s from one core to
/// another start in the order in which they were made: each runs until it first waits before the next one starts. Calls
/// from different cores are not ordered.
///
/// # Errors
/// [`Error::Stopped`](crate::Error::Stopped) if `destination` does not exist or stops before the function finishes.
///
/// # Panics
/// If called outside a data core.
#[inline]
pub fn call<T, F, Fut>(destination: CoreId, function: F) -> Call<T>
where
    T: Send + 'static,
    F: FnOnce() -> Fut + Send + 'static,
    Fut: Future<Output = T> + 'static,
{
    with_core(|core| {
        let (message, call) = slot::new_call(core, destination, function);
        core.calls.send(core, message, Wakeup::Required);
        call
    })
}

/// Like [`call`], for a synchronous function without a result. The function is dropped if `destination` has stopped.
///
/// # Panics
/// If called outside a data core.
#[inline]
pub fn post(destination: CoreId, function: impl FnOnce() + Send + 'static) {
    with_core(|core| {
        let message = slot::new_post(&core.allocations, core.id, destination, function);
        core.calls.send(core, message, Wakeup::Required);
    });
}
