//! One core's side of the exchange of messages: the batches that it sends, and the messages that it has received.

use std::cell::RefCell;
use std::collections::VecDeque;

use super::inbox::Batch;
use super::message::Message;
use crate::context::with_ring;
use crate::core::Core;
use crate::core_id::CoreId;
use crate::limits::{CALL_BATCH_MAX, MESSAGES_PER_ITERATION};

/// Whether a sleeping receiver must be woken for a message.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Wakeup {
    /// The message only returns an empty slot.
    #[default]
    Unnecessary,
    Required,
}

/// The unpublished messages for one receiver.
#[derive(Default)]
struct Pending {
    batch: Batch,
    /// The strongest need of any message in the batch.
    wakeup: Wakeup,
}

/// A core's unpublished and undelivered messages.
pub(crate) struct Calls {
    /// Indexed by receiver.
    batches: Box<[RefCell<Pending>]>,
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

    pub(super) fn send(&self, core: &Core, message: Message, wakeup: Wakeup) {
        let receiver = message.receiver();
        let Some(pending) = self.batches.get(receiver.index()) else {
            return self.undeliverable.borrow_mut().push(message);
        };
        let len = {
            let mut pending = pending.borrow_mut();
            pending.batch.push(message);
            pending.wakeup = wakeup.max(pending.wakeup);
            pending.batch.len()
        };
        match len {
            CALL_BATCH_MAX => self.publish_to(core, receiver),
            1 => self.unpublished.borrow_mut().push(receiver),
            _ => {}
        }
    }

    fn publish_to(&self, core: &Core, receiver: CoreId) {
        let Pending { batch, wakeup } = self.batches[receiver.index()].take();
        let remote = &core.peers[receiver.index()];
        match remote.inbox.publish(core.id, batch) {
            Ok(()) if wakeup == Wakeup::Required => with_ring(|ring| ring.wake_core(remote)),
            Ok(()) => {}
            Err(messages) => self.undeliverable.borrow_mut().extend(messages),
        }
    }

    /// Publishes all batches, and fails the calls to stopped cores.
    #[inline(always)]
    pub(crate) fn publish(&self, core: &Core) {
        if self.has_unpublished() {
            self.publish_all(core);
        }
    }

    #[inline(always)]
    fn has_unpublished(&self) -> bool {
        !self.unpublished.borrow().is_empty() || !self.undeliverable.borrow().is_empty()
    }

    #[inline(never)]
    fn publish_all(&self, core: &Core) {
        while self.has_unpublished() {
            for receiver in self.unpublished.borrow_mut().drain(..) {
                self.publish_to(core, receiver);
            }
            // Rejecting a message drops its contents, which can send more.
            let Some(message) = self.undeliverable.borrow_mut().pop() else { return };
            self.reject(core, message);
        }
    }

    /// Disposes of a message whose receiver has stopped or does not exist. The call fails.
    fn reject(&self, core: &Core, message: Message) {
        let was_request = message.is_request();
        message.fail();
        if message.receiver() == core.id {
            message.deliver(&core.allocations);
        } else if was_request {
            self.send(core, message, Wakeup::Required);
        }
        // Otherwise the source has stopped. Only it could tell whether the `Call` is gone, so the empty slot is leaked.
    }

    /// Takes the messages from the inbox once all earlier ones have been delivered.
    pub(crate) fn receive(&self, core: &Core) {
        let mut received = self.received.borrow_mut();
        if received.is_empty() {
            for message in core.remote.inbox.take() {
                received.push_front(message);
            }
        }
    }

    /// Delivers up to [`MESSAGES_PER_ITERATION`] received messages.
    pub(crate) fn deliver(&self, core: &Core) {
        for _ in 0..MESSAGES_PER_ITERATION {
            let Some(message) = self.received.borrow_mut().pop_front() else { return };
            message.deliver(&core.allocations);
        }
    }

    pub(crate) fn has_received(&self) -> bool {
        !self.received.borrow().is_empty()
    }

    /// Fails all calls to this core that have not started, now and in the future.
    pub(crate) fn close(&self, core: &Core) {
        self.undeliverable.borrow_mut().extend(self.received.take());
        self.undeliverable.borrow_mut().extend(core.remote.inbox.close());
        self.publish(core);
    }
}
