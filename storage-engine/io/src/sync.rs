//! Synchronization primitives for tasks on one core. They use no atomics or locks and work on any executor.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

/// Notifies waiting tasks on the same core.
///
/// `notify_one` wakes the oldest waiter or, if there is none, stores a permit for the next `notified` call.
/// `notify_all` wakes only the current waiters.
#[derive(Default)]
pub struct Notify {
    permit: Cell<bool>,
    waiting: RefCell<VecDeque<Rc<Waiter>>>,
    /// Queue length at which canceled waiters are removed.
    sweep_at: Cell<usize>,
}

/// Minimum queue length that triggers a sweep.
const SWEEP_MIN: usize = 16;

struct Waiter {
    woken: Cell<bool>,
    waker: RefCell<Waker>,
}

impl fmt::Debug for Notify {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Notify").field("waiting", &self.waiting.borrow().len()).finish()
    }
}

impl Notify {
    /// Creates a `Notify` with no waiters and no permit.
    pub fn new() -> Self {
        Self::default()
    }

    /// Wakes one waiter, or stores one permit.
    pub fn notify_one(&self) {
        if !self.notify_waiter() {
            self.permit.set(true);
        }
    }

    /// Wakes the oldest waiter. Returns false, without storing a permit, if there is none.
    pub fn notify_waiter(&self) -> bool {
        loop {
            let Some(waiter) = self.waiting.borrow_mut().pop_front() else { return false };
            // If this is the only reference, the waiting future was dropped.
            if Rc::strong_count(&waiter) > 1 {
                waiter.woken.set(true);
                waiter.waker.borrow().wake_by_ref();
                return true;
            }
        }
    }

    /// Wakes all current waiters.
    pub fn notify_all(&self) {
        for waiter in self.waiting.take() {
            waiter.woken.set(true);
            waiter.waker.borrow().wake_by_ref();
        }
    }

    fn queue(&self, waiter: Rc<Waiter>) {
        let mut waiting = self.waiting.borrow_mut();
        if waiting.len() >= self.sweep_at.get().max(SWEEP_MIN) {
            waiting.retain(|waiter| Rc::strong_count(waiter) > 1);
            self.sweep_at.set(waiting.len() * 2);
        }
        waiting.push_back(waiter);
    }

    /// Waits for a notification. The future joins the queue when first polled.
    pub fn notified(&self) -> Notified<'_> {
        Notified { notify: self, waiter: None }
    }
}

/// See [`Notify::notified`].
#[must_use = "does nothing until it is awaited"]
pub struct Notified<'a> {
    notify: &'a Notify,
    waiter: Option<Rc<Waiter>>,
}

impl fmt::Debug for Notified<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Notified").field("queued", &self.waiter.is_some()).finish()
    }
}

impl Future for Notified<'_> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        match &self.waiter {
            Some(waiter) if waiter.woken.get() => {
                self.waiter = None;
                Poll::Ready(())
            }
            Some(waiter) => {
                *waiter.waker.borrow_mut() = context.waker().clone();
                Poll::Pending
            }
            None if self.notify.permit.replace(false) => Poll::Ready(()),
            None => {
                let waiter =
                    Rc::new(Waiter { woken: Cell::new(false), waker: RefCell::new(context.waker().clone()) });
                self.notify.queue(Rc::clone(&waiter));
                self.waiter = Some(waiter);
                Poll::Pending
            }
        }
    }
}

impl Drop for Notified<'_> {
    fn drop(&mut self) {
        // Forward an unconsumed notification to the next waiter.
        if self.waiter.take().is_some_and(|waiter| waiter.woken.get()) {
            self.notify.notify_one();
        }
    }
}

/// A one-shot event that any number of tasks on one core can wait for.
#[derive(Default)]
pub struct Event {
    is_set: Cell<bool>,
    waiting: RefCell<Vec<Waker>>,
}

impl fmt::Debug for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Event").field("is_set", &self.is_set.get()).finish_non_exhaustive()
    }
}

impl Event {
    /// Creates an unset event.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns whether the event has been set.
    pub fn is_set(&self) -> bool {
        self.is_set.get()
    }

    /// Sets the event and wakes all waiters.
    pub fn set(&self) {
        self.is_set.set(true);
        self.waiting.take().into_iter().for_each(Waker::wake);
    }

    /// Waits until the event is set.
    pub fn wait(&self) -> EventWait<'_> {
        EventWait { event: self, waker_index: None }
    }
}

/// Future returned by [`Event::wait`].
#[derive(Debug)]
#[must_use = "does nothing until it is awaited"]
pub struct EventWait<'a> {
    event: &'a Event,
    /// Index of this future's waker in the event's list.
    waker_index: Option<usize>,
}

impl Future for EventWait<'_> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if self.event.is_set.get() {
            return Poll::Ready(());
        }
        let mut waiting = self.event.waiting.borrow_mut();
        match self.waker_index.and_then(|waker_index| waiting.get_mut(waker_index)) {
            Some(waker) => waker.clone_from(context.waker()),
            None => {
                waiting.push(context.waker().clone());
                let waker_index = waiting.len() - 1;
                drop(waiting);
                self.waker_index = Some(waker_index);
            }
        }
        Poll::Pending
    }
}

/// An async mutex for tasks on one core, acquired in strict FIFO order.
#[derive(Debug, Default)]
pub struct FifoMutex {
    locked: Cell<bool>,
    /// Transfers the lock to the notified waiter.
    unlocked: Notify,
}

/// Holds a [`FifoMutex`] until dropped.
#[derive(Debug)]
#[must_use = "the lock is released when the guard is dropped"]
pub struct FifoMutexGuard<'a> {
    mutex: &'a FifoMutex,
}

impl FifoMutex {
    /// Creates an unlocked mutex.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns whether the mutex is held.
    pub fn is_locked(&self) -> bool {
        self.locked.get()
    }

    /// Acquires the mutex.
    pub async fn lock(&self) -> FifoMutexGuard<'_> {
        if self.locked.replace(true) {
            // `locked` stays set during the transfer, so a new caller cannot jump the queue.
            self.unlocked.notified().await;
        }
        FifoMutexGuard { mutex: self }
    }
}

impl Drop for FifoMutexGuard<'_> {
    fn drop(&mut self) {
        if !self.mutex.unlocked.notify_waiter() {
            self.mutex.locked.set(false);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Wake;

    use super::*;

    #[derive(Default)]
    struct WakeCounter(AtomicUsize);

    impl Wake for WakeCounter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn event_wakes_each_waiter_through_its_latest_waker() {
        let event = Event::new();
        let (old_waker, new_waker) = (Arc::new(WakeCounter::default()), Arc::new(WakeCounter::default()));
        let mut first = pin!(event.wait());
        let mut second = pin!(event.wait());
        assert!(
            first.as_mut().poll(&mut Context::from_waker(&Waker::from(Arc::clone(&old_waker)))).is_pending()
        );
        assert!(
            second.as_mut().poll(&mut Context::from_waker(&Waker::from(Arc::clone(&new_waker)))).is_pending()
        );
        assert!(
            first.as_mut().poll(&mut Context::from_waker(&Waker::from(Arc::clone(&new_waker)))).is_pending()
        );
        event.set();
        assert_eq!((old_waker.0.load(Ordering::Relaxed), new_waker.0.load(Ordering::Relaxed)), (0, 2));
        assert!(first.poll(&mut Context::from_waker(Waker::noop())).is_ready());
        assert!(pin!(event.wait()).poll(&mut Context::from_waker(Waker::noop())).is_ready());
    }
}
