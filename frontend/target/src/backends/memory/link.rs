//! Cross-core requests and responses of the in-memory backend.
//!
//! Each core has one mailbox for both incoming requests and responses. Data travels in I/O buffers and is copied once,
//! by the owning core. Requests do not allocate: each waits in one of a fixed number of per-core slots, which also
//! guarantees that no mailbox overflows.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use ashlar_reactor::mailbox::Sender;
use ashlar_reactor::{IoBuf, Notify};

use crate::backend::{BackendError, ByteRange, CancelToken};

/// An operation to run on the owning core. Buffers are returned with the response.
#[derive(Debug)]
pub(super) enum Operation {
    /// Reads `len` bytes at `offset` of the owner's shard into the buffer at `buffer_offset`.
    Read { buffer: IoBuf, buffer_offset: usize, len: usize, offset: u64 },
    /// Writes `len` bytes from the buffer at `buffer_offset` to `offset` of the owner's shard.
    Write { buffer: IoBuf, buffer_offset: usize, len: usize, offset: u64, cancel: CancelToken },
    /// Clears the owner's portion of this namespace range.
    Clear { range: ByteRange, cancel: CancelToken },
}

/// Result of an operation.
#[derive(Debug)]
pub(super) struct Outcome {
    pub(super) buffer: Option<IoBuf>,
    pub(super) result: Result<RangeContents, BackendError>,
}

/// Whether a read range contained written data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RangeContents {
    /// At least one block has been written. Also used for operations other than reads.
    Data,
    /// All blocks are unwritten.
    Unwritten,
}

/// A message between cores.
#[derive(Debug)]
pub(super) enum Message {
    /// A request from core `from`, which awaits the response in `slot`.
    Request { from: usize, slot: usize, operation: Operation },
    /// The response for `slot`.
    Response { slot: usize, outcome: Outcome },
    /// The last handle was closed.
    Shutdown,
}

enum Slot {
    Free,
    Waiting(Option<Waker>),
    Done(Outcome),
    /// The caller was dropped; the slot is freed when the response arrives.
    Abandoned,
}

/// Returns the limit on outstanding cross-core requests per core: enough to hide the round trip, while keeping
/// mailboxes small with many cores.
pub(super) fn slots_per_core(cores: usize) -> usize {
    (4096 / cores.max(1)).clamp(64, 1024)
}

/// Returns the worst-case mailbox occupancy: requests from all cores, responses, and shutdown messages.
pub(super) fn mailbox_capacity(cores: usize) -> usize {
    const SHUTDOWN_MESSAGES: usize = 64;
    (cores + 1) * slots_per_core(cores) + SHUTDOWN_MESSAGES
}

/// One core's endpoint for messaging all other cores.
pub(super) struct Link {
    core: usize,
    senders: Box<[Sender<Message>]>,
    slots: RefCell<Vec<Slot>>,
    free: RefCell<Vec<usize>>,
    slot_freed: Notify,
    slot_waiters: Cell<usize>,
}

impl Link {
    pub(super) fn new(core: usize, senders: Box<[Sender<Message>]>) -> Self {
        let count = slots_per_core(senders.len());
        Self {
            core,
            senders,
            slots: RefCell::new((0..count).map(|_| Slot::Free).collect()),
            free: RefCell::new((0..count).rev().collect()),
            slot_freed: Notify::new(),
            slot_waiters: Cell::new(0),
        }
    }

    /// Runs `operation` on core `owner` and waits for the result.
    pub(super) async fn call(&self, owner: usize, operation: Operation) -> Outcome {
        let slot = loop {
            if let Some(slot) = self.free.borrow_mut().pop() {
                break slot;
            }
            self.slot_waiters.set(self.slot_waiters.get() + 1);
            self.slot_freed.notified().await;
        };
        self.slots.borrow_mut()[slot] = Slot::Waiting(None);
        let request = Message::Request { from: self.core, slot, operation };
        if self.senders[owner].try_send(request).is_err() {
            self.release(slot);
            return Outcome { buffer: None, result: Err(BackendError::NotReady) };
        }
        ResponseFuture { link: self, slot }.await
    }

    /// Sends the response to a request.
    pub(super) fn respond(&self, to: usize, slot: usize, outcome: Outcome) {
        // The mailbox cannot be full (see `mailbox_capacity`), and a closed mailbox means that no caller is waiting.
        let _ = self.senders[to].try_send(Message::Response { slot, outcome });
    }

    /// Delivers a response to the caller waiting in `slot`.
    pub(super) fn handle_response(&self, slot: usize, outcome: Outcome) {
        let previous = std::mem::replace(&mut self.slots.borrow_mut()[slot], Slot::Done(outcome));
        match previous {
            Slot::Waiting(Some(waker)) => waker.wake(),
            Slot::Waiting(None) => {}
            Slot::Abandoned | Slot::Free | Slot::Done(_) => self.release(slot),
        }
    }

    fn release(&self, slot: usize) {
        let previous = std::mem::replace(&mut self.slots.borrow_mut()[slot], Slot::Free);
        drop(previous);
        self.free.borrow_mut().push(slot);
        if self.slot_waiters.get() > 0 {
            self.slot_waiters.set(self.slot_waiters.get() - 1);
            self.slot_freed.notify_one();
        }
    }
}

struct ResponseFuture<'a> {
    link: &'a Link,
    slot: usize,
}

impl Future for ResponseFuture<'_> {
    type Output = Outcome;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Outcome> {
        let mut slots = self.link.slots.borrow_mut();
        let slot = &mut slots[self.slot];
        match slot {
            Slot::Waiting(Some(waker)) if waker.will_wake(context.waker()) => Poll::Pending,
            Slot::Waiting(waker) => {
                *waker = Some(context.waker().clone());
                Poll::Pending
            }
            Slot::Done(_) => match std::mem::replace(slot, Slot::Free) {
                Slot::Done(outcome) => Poll::Ready(outcome),
                Slot::Free | Slot::Waiting(_) | Slot::Abandoned => Poll::Pending,
            },
            // Not polled again after it was ready.
            Slot::Free | Slot::Abandoned => Poll::Pending,
        }
    }
}

impl Drop for ResponseFuture<'_> {
    fn drop(&mut self) {
        let waiting = {
            let mut slots = self.link.slots.borrow_mut();
            let slot = &mut slots[self.slot];
            let waiting = matches!(slot, Slot::Waiting(_));
            if waiting {
                *slot = Slot::Abandoned;
            }
            waiting
        };
        if !waiting {
            self.link.release(self.slot);
        }
    }
}
