//! The slot of a call: one allocation that carries the function to the destination and the result back.
//!
//! Two handles refer to a slot. The [`Message`] travels between the cores and has exclusive access to everything except
//! the caller's state. The [`Call`] stays on the source core and accesses only that state until the message has
//! returned. Whichever of the two is consumed last frees the slot, always on the source core.

use std::cell::Cell;
use std::fmt;
use std::future::Future;
use std::marker::PhantomData;
use std::pin::Pin;
use std::ptr::NonNull;
use std::task::{Context, Poll, Waker};

use super::Wakeup;
use crate::allocation_cache::{Allocation, AllocationCache};
use crate::core::{self, Core};
use crate::{CoreId, Error};

/// The part of a slot that does not depend on the types of the function and the result.
pub(super) struct Header {
    pub(super) next: Cell<Option<NonNull<Header>>>,
    /// Runs the function. `None` once the message is a reply.
    start: Cell<Option<Start>>,
    /// Drops the function and the result, if they are present.
    clear: unsafe fn(NonNull<Header>),
    source: CoreId,
    destination: CoreId,
    /// Accessed only on the source core.
    caller: Cell<Caller>,
    allocation: Cell<Option<Allocation>>,
}

type Start = unsafe fn(Message, &Core);

enum Caller {
    Waiting(Option<Waker>),
    /// The message has returned, so the [`Call`] owns the slot.
    Replied,
    /// There is no [`Call`], so the message owns the slot.
    Detached,
}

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
/// The caller must hold the only handle to the slot and must not use it again.
unsafe fn free(slot: NonNull<Header>) {
    // SAFETY: by contract.
    if let Some(allocation) = unsafe { slot.as_ref() }.allocation.take() {
        core::try_with(|core| core.allocations.recycle(allocation));
    }
}

/// A request or a reply. Dropping it leaks the slot.
pub(super) struct Message(NonNull<Header>);

impl Message {
    #[inline]
    fn new<T: Send, F: Send>(
        cache: &AllocationCache,
        (source, destination): (CoreId, CoreId),
        caller: Caller,
        start: Start,
        function: F,
    ) -> Self {
        let allocation = cache.take::<Slot<T, F>>();
        let slot = allocation.address::<Slot<T, F>>();
        let header = Header {
            next: Cell::new(None),
            start: Cell::new(Some(start)),
            clear: clear::<T, F>,
            source,
            destination,
            caller: Cell::new(caller),
            allocation: Cell::new(Some(allocation)),
        };
        // SAFETY: the allocation is unused and fits the slot.
        unsafe { slot.write(Slot { header, result: None, function: Some(function) }) };
        Self(slot.cast())
    }

    /// Creates a request without a result. `source` must be the current core.
    #[inline]
    pub(super) fn post<F>(cache: &AllocationCache, source: CoreId, destination: CoreId, function: F) -> Self
    where
        F: FnOnce() + Send + 'static,
    {
        Self::new::<(), F>(cache, (source, destination), Caller::Detached, start_post::<F>, function)
    }

    /// Creates a request and the handle to its result.
    #[inline]
    pub(super) fn call<T, F, Fut>(core: &Core, destination: CoreId, function: F) -> (Self, Call<T>)
    where
        T: Send + 'static,
        F: FnOnce() -> Fut + Send + 'static,
        Fut: Future<Output = T> + 'static,
    {
        let route = (core.id, destination);
        let caller = Caller::Waiting(None);
        let message = Self::new::<T, F>(&core.allocations, route, caller, start_call::<F, Fut>, function);
        let call = Call { slot: Some(message.0), result: PhantomData };
        (message, call)
    }

    pub(super) fn into_raw(self) -> NonNull<Header> {
        self.0
    }

    /// # Safety
    /// `raw` must come from [`Message::into_raw`] and be converted back only once.
    pub(super) unsafe fn from_raw(raw: NonNull<Header>) -> Self {
        Self(raw)
    }

    pub(super) fn header(&self) -> &Header {
        // SAFETY: a slot is not freed while its message exists.
        unsafe { self.0.as_ref() }
    }

    /// Returns the core to which the message must be delivered.
    pub(super) fn receiver(&self) -> CoreId {
        let header = self.header();
        if header.start.get().is_some() { header.destination } else { header.source }
    }

    /// Starts a request or completes a reply. `core` must be the receiver.
    pub(super) fn deliver(self, core: &Core) {
        match self.header().start.take() {
            // SAFETY: `start` was instantiated for the types of this slot.
            Some(start) => unsafe { start(self, core) },
            None => self.complete(),
        }
    }

    /// Disposes of a message whose receiver has stopped or does not exist. The call fails.
    pub(super) fn reject(self, core: &Core) {
        self.clear();
        let was_request = self.header().start.take().is_some();
        if self.header().source == core.id {
            self.complete();
        } else if was_request {
            core.calls.send(core, self, Wakeup::Required);
        }
        // Otherwise the source has stopped. Only it could tell whether the `Call` is gone, so the empty slot is leaked.
    }

    fn clear(&self) {
        // SAFETY: `clear` was instantiated for the types of this slot, and we hold the message.
        unsafe { (self.header().clear)(self.0) };
    }

    /// Passes the slot to the caller. Runs on the source core.
    fn complete(self) {
        if let Caller::Waiting(waker) = self.header().caller.replace(Caller::Replied) {
            waker.into_iter().for_each(Waker::wake);
        } else {
            self.clear();
            // SAFETY: the call is detached, and `self` is consumed.
            unsafe { free(self.0) };
        }
    }
}

/// # Safety
/// The slot must be a `Slot<(), F>`.
unsafe fn start_post<F: FnOnce()>(message: Message, core: &Core) {
    // SAFETY: by contract.
    if let Some(function) = unsafe { take_function::<(), F>(message.0) } {
        function();
    }
    core.calls.send(core, message, Wakeup::Unnecessary);
}

/// # Safety
/// The slot must be a `Slot<Fut::Output, F>`.
unsafe fn start_call<F, Fut>(message: Message, core: &Core)
where
    F: FnOnce() -> Fut + 'static,
    Fut: Future + 'static,
{
    core.spawn_now(|| async move {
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
        core::with(|core| core.calls.send(core, Message(self.0), Wakeup::Required));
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
        let core = header.destination;
        self.slot = None;
        // SAFETY: the message has been consumed, so this was the only handle.
        let value = unsafe {
            let value = result::<T>(slot).take();
            free(slot);
            value
        };
        Poll::Ready(value.ok_or(Error::Stopped { core }))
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
