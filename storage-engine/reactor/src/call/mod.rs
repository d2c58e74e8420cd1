//! Calls between data cores (docs/design/decisions/0020-cross-core-calls.md).
//!
//! A call takes a *slot* from its core's allocation cache. The slot holds the function and space for the result, and is
//! itself the queue entry in both directions. No queue can therefore be full: a call is never refused, reordered or
//! held up by earlier calls that are blocked, and a reply never waits. The callers' own limits (queue depths, buffers)
//! bound the number of slots.
//!
//! Requests and replies collect in one batch per receiver. A batch is published when it reaches [`CALL_BATCH_MAX`]
//! messages or the loop iteration ends, with one atomic operation and at most one wakeup.

mod inbox;
mod slot;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::Future;

use inbox::Batch;
pub(crate) use inbox::Inbox;
pub use slot::Call;
use slot::Message;

use crate::CoreId;
use crate::core::{self, Core};
use crate::limits::{CALL_BATCH_MAX, MESSAGES_PER_ITERATION};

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
    core::with(|core| {
        let (message, call) = Message::call(core, destination, function);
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
    core::with(|core| {
        let message = Message::post(&core.allocations, core.id, destination, function);
        core.calls.send(core, message, Wakeup::Required);
    });
}

/// Whether a sleeping receiver must be woken for a message.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Wakeup {
    /// The message only returns an empty slot.
    #[default]
    Unnecessary,
    Required,
}

/// A core's unpublished and undelivered messages.
pub(crate) struct Calls {
    /// Indexed by receiver.
    batches: Box<[RefCell<(Batch, Wakeup)>]>,
    /// Receivers whose batches may contain messages.
    unpublished: RefCell<Vec<CoreId>>,
    /// Messages whose receiver has stopped. They are rejected later, so that sending never runs a destructor.
    undeliverable: RefCell<Vec<Message>>,
    /// Messages taken from the inbox, oldest first.
    received: RefCell<VecDeque<Message>>,
}

impl Calls {
    pub(crate) fn new(cores: usize) -> Self {
        Self {
            batches: (0..cores).map(|_| RefCell::default()).collect(),
            unpublished: RefCell::new(Vec::with_capacity(MESSAGES_PER_ITERATION)),
            undeliverable: RefCell::default(),
            received: RefCell::new(VecDeque::with_capacity(MESSAGES_PER_ITERATION)),
        }
    }

    fn send(&self, core: &Core, message: Message, wakeup: Wakeup) {
        let receiver = message.receiver();
        let Some(pending) = self.batches.get(receiver.index()) else {
            return self.undeliverable.borrow_mut().push(message);
        };
        let len = {
            let (batch, batch_wakeup) = &mut *pending.borrow_mut();
            batch.push(message);
            *batch_wakeup = wakeup.max(*batch_wakeup);
            batch.len()
        };
        match len {
            CALL_BATCH_MAX => self.publish_to(core, receiver),
            1 => self.unpublished.borrow_mut().push(receiver),
            _ => {}
        }
    }

    fn publish_to(&self, core: &Core, receiver: CoreId) {
        let (batch, wakeup) = self.batches[receiver.index()].take();
        let remote = &core.peers[receiver.index()];
        match remote.inbox.publish(core.id, batch) {
            Ok(()) if wakeup == Wakeup::Required => remote.wake(),
            Ok(()) => {}
            Err(messages) => self.undeliverable.borrow_mut().extend(messages),
        }
    }

    /// Publishes all batches, and fails the calls to stopped cores.
    pub(crate) fn publish(&self, core: &Core) {
        loop {
            self.unpublished.borrow_mut().drain(..).for_each(|receiver| self.publish_to(core, receiver));
            // Rejecting a message drops its contents, which can send more.
            let Some(message) = self.undeliverable.borrow_mut().pop() else { return };
            message.reject(core);
        }
    }

    /// Takes the messages from the inbox once all earlier ones have been delivered.
    pub(crate) fn receive(&self, core: &Core) {
        let mut received = self.received.borrow_mut();
        if received.is_empty() {
            core.remote.inbox.take().for_each(|message| received.push_front(message));
        }
    }

    /// Delivers up to [`MESSAGES_PER_ITERATION`] received messages.
    pub(crate) fn deliver(&self, core: &Core) {
        for _ in 0..MESSAGES_PER_ITERATION {
            let Some(message) = self.received.borrow_mut().pop_front() else { return };
            message.deliver(core);
        }
    }

    pub(crate) fn has_received(&self) -> bool {
        !self.received.borrow().is_empty()
    }

    /// Fails all calls to this core that have not started, now and in the future.
    pub(crate) fn close(&self, core: &Core) {
        self.undeliverable
            .borrow_mut()
            .extend(self.received.take().into_iter().chain(core.remote.inbox.close()));
        self.publish(core);
    }
}
