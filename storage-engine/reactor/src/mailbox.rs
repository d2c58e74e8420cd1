//! Mailboxes: typed, bounded queues from any thread to a core.
//!
//! Sending to a busy core costs one push. Only the first message wakes a waiting receiver, and the kernel is involved
//! only if the receiver's core is asleep. A data core batches that wakeup with its other submissions.

use std::fmt;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll};

use atomic_waker::AtomicWaker;
use crossbeam_queue::ArrayQueue;

struct Channel<T> {
    queue: ArrayQueue<T>,
    receiver: AtomicWaker,
    senders: AtomicUsize,
    closed: AtomicBool,
}

/// Creates a mailbox that holds up to `capacity` messages (at least one).
pub fn mailbox<T: Send>(capacity: usize) -> (Sender<T>, Receiver<T>) {
    let shared = Arc::new(Channel {
        queue: ArrayQueue::new(capacity.max(1)),
        receiver: AtomicWaker::new(),
        senders: AtomicUsize::new(1),
        closed: AtomicBool::new(false),
    });
    (Sender { shared: Arc::clone(&shared) }, Receiver { shared })
}

/// The sending half of a mailbox. Usable from any thread.
pub struct Sender<T> {
    shared: Arc<Channel<T>>,
}

/// The receiving half of a mailbox.
pub struct Receiver<T> {
    shared: Arc<Channel<T>>,
}

/// A failed send, containing the unsent message.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum SendError<T> {
    /// The mailbox is full.
    #[error("mailbox is full")]
    Full(T),
    /// The receiver was dropped.
    #[error("mailbox is closed")]
    Closed(T),
}

impl<T> fmt::Debug for Sender<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sender").field("queued", &self.shared.queue.len()).finish()
    }
}

impl<T> fmt::Debug for Receiver<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Receiver").field("queued", &self.shared.queue.len()).finish()
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.shared.senders.fetch_add(1, Ordering::Relaxed);
        Self { shared: Arc::clone(&self.shared) }
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        if self.shared.senders.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.shared.receiver.wake();
        }
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.shared.closed.store(true, Ordering::Release);
        while self.shared.queue.pop().is_some() {}
    }
}

impl<T: Send> Sender<T> {
    /// Sends a message without waiting. On failure, the error contains the message.
    pub fn try_send(&self, message: T) -> Result<(), SendError<T>> {
        if self.shared.closed.load(Ordering::Acquire) {
            return Err(SendError::Closed(message));
        }
        self.shared.queue.push(message).map_err(SendError::Full)?;
        self.shared.receiver.wake();
        Ok(())
    }
}

impl<T> Receiver<T> {
    /// Returns the next message without waiting, if there is one.
    pub fn try_recv(&mut self) -> Option<T> {
        self.shared.queue.pop()
    }

    /// Waits for the next message. Returns `None` once all senders are dropped and the mailbox is empty.
    pub async fn recv(&mut self) -> Option<T> {
        poll_fn(|context| self.poll_recv(context)).await
    }

    /// Polling variant of [`Receiver::recv`].
    pub fn poll_recv(&mut self, context: &mut Context<'_>) -> Poll<Option<T>> {
        if let Some(message) = self.shared.queue.pop() {
            return Poll::Ready(Some(message));
        }
        self.shared.receiver.register(context.waker());
        // Check again: a message may have arrived, or the last sender been dropped, before the waker was registered.
        let disconnected = self.shared.senders.load(Ordering::Acquire) == 0;
        match self.shared.queue.pop() {
            Some(message) => Poll::Ready(Some(message)),
            None if disconnected => Poll::Ready(None),
            None => Poll::Pending,
        }
    }
}
