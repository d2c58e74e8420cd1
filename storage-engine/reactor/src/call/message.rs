//! A request or reply between cores, without the types of its function and its result (see `slot`).

use std::cell::Cell;
use std::ptr::NonNull;
use std::task::Waker;

use crate::allocation_cache::{Allocation, AllocationCache};
use crate::core_id::CoreId;

/// The part of a slot that does not depend on the types of the function and the result.
pub(super) struct Header {
    pub(super) next: Cell<Option<NonNull<Header>>>,
    /// `None` once the message is a reply.
    start: Cell<Option<Start>>,
    clear: Clear,
    source: CoreId,
    pub(super) destination: CoreId,
    /// Accessed only on the source core.
    pub(super) caller: Cell<Caller>,
    /// The memory of the slot itself. Taken by the last handle, on the source core.
    pub(super) allocation: Cell<Option<Allocation>>,
}

/// Runs the slot's function on the current core, and eventually sends the message back.
pub(super) type Start = unsafe fn(Message);

/// Drops the slot's function and its result, if they are present.
type Clear = unsafe fn(NonNull<Header>);

pub(super) enum Caller {
    Waiting(Option<Waker>),
    /// The message has returned, so the `Call` owns the slot.
    Replied,
    /// There is no `Call`, so the message owns the slot.
    Detached,
}

impl Header {
    #[inline]
    pub(super) fn new(
        source: CoreId,
        destination: CoreId,
        caller: Caller,
        start: Start,
        clear: Clear,
        allocation: Allocation,
    ) -> Self {
        Self {
            next: Cell::new(None),
            start: Cell::new(Some(start)),
            clear,
            source,
            destination,
            caller: Cell::new(caller),
            allocation: Cell::new(Some(allocation)),
        }
    }
}

/// A request or a reply. Dropping it leaks the slot.
pub(super) struct Message(NonNull<Header>);

impl Message {
    /// # Safety
    /// `raw` must be the header of an initialized slot for whose types the header's functions were instantiated, and no
    /// other message may refer to it. That holds for the result of [`Message::into_raw`], if converted back only once.
    pub(super) unsafe fn from_raw(raw: NonNull<Header>) -> Self {
        Self(raw)
    }

    pub(super) fn into_raw(self) -> NonNull<Header> {
        self.0
    }

    pub(super) fn as_raw(&self) -> NonNull<Header> {
        self.0
    }

    pub(super) fn header(&self) -> &Header {
        // SAFETY: a slot is not freed while its message exists.
        unsafe { self.0.as_ref() }
    }

    pub(super) fn is_request(&self) -> bool {
        self.header().start.get().is_some()
    }

    /// Returns the core to which the message must be delivered.
    pub(super) fn receiver(&self) -> CoreId {
        if self.is_request() { self.header().destination } else { self.header().source }
    }

    /// Starts a request or completes a reply. Runs on the receiver, to which `cache` belongs.
    pub(super) fn deliver(self, cache: &AllocationCache) {
        match self.header().start.take() {
            // SAFETY: `start` was instantiated for the types of this slot.
            Some(start) => unsafe { start(self) },
            None => self.complete(cache),
        }
    }

    /// Turns the message into a reply without a result.
    pub(super) fn fail(&self) {
        self.clear();
        self.header().start.set(None);
    }

    fn clear(&self) {
        // SAFETY: `clear` was instantiated for the types of this slot, and we hold the message.
        unsafe { (self.header().clear)(self.0) };
    }

    /// Passes the slot to the caller, or frees it if there is none. Runs on the source core.
    fn complete(self, cache: &AllocationCache) {
        if let Caller::Waiting(waker) = self.header().caller.replace(Caller::Replied) {
            if let Some(waker) = waker {
                waker.wake();
            }
            return;
        }
        self.clear();
        if let Some(allocation) = self.header().allocation.take() {
            cache.recycle(allocation);
        }
    }
}
