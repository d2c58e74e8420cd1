//! The slot of a call: one allocation that carries the function to the destination and the result back.
//!
//! Two handles refer to a slot. The [`Message`] travels between the cores and has exclusive access to everything except
//! the caller's state. The [`Call`] stays on the source core and accesses only that state until the message has
//! returned. Whichever of the two is consumed last frees the slot, always on the source core.

use std::fmt;
use std::future::Future;
use std::marker::PhantomData;
use std::pin::Pin;
use std::ptr::NonNull;
use std::task::{Context, Poll};

use super::message::{Caller, Header, Message, Start};
use super::queues::Wakeup;
use crate::allocation_cache::AllocationCache;
use crate::context::{try_with_core, with_core};
use crate::core::Core;
use crate::core_id::CoreId;
use crate::error::Error;

/// `repr(C)` makes `Header` and `Slot<T, ()>` prefixes of every `Slot<T, F>`.
#[repr(C)]
struct Slot<T, F> {
    header: Header,
    result: Option<T>,
    function: Option<F>,
}

/// # Safety
/// The slot's result type must be `T`, and the caller must have exclusive access to the result during `'a`.
unsafe fn result<'a, T>(slot: NonNull<Header>) -> &'a mut Option<T> {
    // SAFETY: by contract; the field's offset does not depend on the function type.
    unsafe { &mut (*slot.cast::<Slot<T, ()>>().as_ptr()).result }
}

/// # Safety
/// The slot must be a `Slot<T, F>`, and the caller must hold its message.
unsafe fn take_function<T, F>(slot: NonNull<Header>) -> Option<F> {
    // SAFETY: by contract.
    unsafe { (*slot.cast::<Slot<T, F>>().as_ptr()).function.take() }
}

/// # Safety
/// As for [`take_function`].
unsafe fn clear<T, F>(slot: NonNull<Header>) {
    // SAFETY: by contract.
    drop(unsafe { (take_function::<T, F>(slot), result::<T>(slot).take()) });
}

/// # Safety
/// `start` must be safe to call with the message of a `Slot<T, F>`.
#[inline]
unsafe fn new_message<T: Send, F: Send>(
    cache: &AllocationCache,
    source: CoreId,
    destination: CoreId,
    caller: Caller,
    start: Start,
    function: F,
) -> Message {
    let allocation = cache.take::<Slot<T, F>>();
    let slot = allocation.address::<Slot<T, F>>();
    let header = Header::new(source, destination, caller, start, clear::<T, F>, allocation);
    // SAFETY: the allocation is unused and fits the slot.
    unsafe { slot.write(Slot { header, result: None, function: Some(function) }) };
    // SAFETY: the slot is initialized, starts with its header, and has no other message. The header's functions were
    // instantiated for its types.
    unsafe { Message::from_raw(slot.cast()) }
}

/// Creates a request without a result. `source` must be the current core.
#[inline]
pub(super) fn new_post<F>(
    cache: &AllocationCache,
    source: CoreId,
    destination: CoreId,
    function: F,
) -> Message
where
    F: FnOnce() + Send + 'static,
{
    // SAFETY: `start_post::<F>` expects a `Slot<(), F>`.
    unsafe { new_message::<(), F>(cache, source, destination, Caller::Detached, start_post::<F>, function) }
}

/// Creates a request and the handle to its result.
#[inline]
pub(super) fn new_call<T, F, Fut>(core: &Core, destination: CoreId, function: F) -> (Message, Call<T>)
where
    T: Send + 'static,
    F: FnOnce() -> Fut + Send + 'static,
    Fut: Future<Output = T> + 'static,
{
    let caller = Caller::Waiting(None);
    // SAFETY: `start_call::<F, Fut>` expects a `Slot<T, F>`.
    let message = unsafe {
        new_message::<T, F>(&core.allocations, core.id, destination, caller, start_call::<F, Fut>, function)
    };
    let call = Call { slot: Some(message.as_raw()), result: PhantomData };
    (message, call)
}

/// # Safety
/// The slot must be a `Slot<(), F>`.
unsafe fn start_post<F: FnOnce()>(message: Message) {
    // SAFETY: by contract.
    if let Some(function) = unsafe { take_function::<(), F>(message.as_raw()) } {
        function();
    }
    with_core(|core| core.calls.send(core, message, Wakeup::Unnecessary));
}

/// # Safety
/// The slot must be a `Slot<Fut::Output, F>`.
unsafe fn start_call<F, Fut>(message: Message)
where
    F: FnOnce() -> Fut + 'static,
    Fut: Future + 'static,
{
    crate::spawn_now_with(|| async move {
        let reply = ReplyOnDrop(message.into_raw());
        // SAFETY: by contract, and `reply` holds the message.
        let Some(function) = (unsafe { take_function::<Fut::Output, F>(reply.0) }) else { return };
        let value = function().await;
        // SAFETY: as above.
        *unsafe { result(reply.0) } = Some(value);
    });
}

/// Holds the message of a running call and sends it back, without a result if the core stops first.
struct ReplyOnDrop(NonNull<Header>);

impl Drop for ReplyOnDrop {
    fn drop(&mut self) {
        // SAFETY: the pointer came from `into_raw`, and this is its only conversion back.
        let message = unsafe { Message::from_raw(self.0) };
        with_core(|core| core.calls.send(core, message, Wakeup::Required));
    }
}

/// The pending result of [`call`](super::call). Dropping it does not cancel the function; the result is then dropped
/// on the calling core.
pub struct Call<T> {
    /// `None` once the result has been taken.
    slot: Option<NonNull<Header>>,
    result: PhantomData<*mut T>,
}

impl<T> Call<T> {
    /// Takes the result if the reply has arrived, and otherwise stores `caller` for when it does.
    #[inline]
    fn take_result(&mut self, caller: Caller) -> Poll<Result<T, Error>> {
        let Some(slot) = self.slot else { return Poll::Pending };
        // SAFETY: the slot is not freed while we refer to it. `Call` is not `Send`, so this is the source core.
        let header = unsafe { slot.as_ref() };
        if !matches!(header.caller.replace(caller), Caller::Replied) {
            return Poll::Pending;
        }
        header.caller.set(Caller::Detached);
        let destination = header.destination;
        self.slot = None;
        let allocation = header.allocation.take();
        // SAFETY: the message has been consumed, so this is the only handle. `allocation` keeps the slot alive.
        let value = unsafe { result::<T>(slot) }.take();
        if let Some(allocation) = allocation {
            try_with_core(|core| core.allocations.recycle(allocation));
        }
        Poll::Ready(value.ok_or(Error::Stopped { core: destination }))
    }
}

impl<T> Future for Call<T> {
    type Output = Result<T, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.take_result(Caller::Waiting(Some(context.waker().clone())))
    }
}

impl<T> Drop for Call<T> {
    fn drop(&mut self) {
        drop(self.take_result(Caller::Detached));
    }
}

impl<T> fmt::Debug for Call<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Call").finish_non_exhaustive()
    }
}
