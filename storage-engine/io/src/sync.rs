//! Synchronization primitives for tasks on one core. They use no atomics or locks and work on any executor.
//!
//! Waiting does not allocate, except when a primitive has more waiters than ever before, and more than one.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::fmt;
use std::future::Future;
use std::mem::ManuallyDrop;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

/// A position in a [`WaitQueue`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(u64);

#[derive(Debug)]
struct Waiter {
    ticket: Ticket,
    waker: Waker,
}

/// A FIFO queue of waiting tasks, from which the other primitives are built.
#[derive(Debug, Default)]
pub struct WaitQueue {
    /// The oldest waiter. `None` only if `rest` is empty.
    first: Option<Waiter>,
    rest: VecDeque<Waiter>,
    next_ticket: u64,
}

impl WaitQueue {
    /// Returns the number of waiters.
    #[inline]
    pub fn len(&self) -> usize {
        usize::from(self.first.is_some()) + self.rest.len()
    }

    /// Returns whether there are no waiters.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.first.is_none()
    }

    /// Appends a waiter.
    #[inline]
    pub fn push(&mut self, waker: &Waker) -> Ticket {
        let ticket = Ticket(self.next_ticket);
        self.next_ticket += 1;
        let waiter = Waiter { ticket, waker: waker.clone() };
        match self.first {
            None => self.first = Some(waiter),
            Some(_) => self.rest.push_back(waiter),
        }
        ticket
    }

    /// Removes the oldest waiter and returns its waker.
    #[inline]
    pub fn pop(&mut self) -> Option<Waker> {
        let Waiter { waker, .. } = self.first.take()?;
        self.first = self.rest.pop_front();
        Some(waker)
    }

    /// Returns `Ready` if the waiter has left the queue, and otherwise updates its waker.
    #[inline]
    pub fn poll(&mut self, ticket: Ticket, waker: &Waker) -> Poll<()> {
        let waiter = match &mut self.first {
            Some(first) if first.ticket == ticket => Some(first),
            Some(first) if first.ticket < ticket => {
                self.index_in_rest(ticket).map(|index| &mut self.rest[index])
            }
            _ => None,
        };
        let Some(waiter) = waiter else { return Poll::Ready(()) };
        waiter.waker.clone_from(waker);
        Poll::Pending
    }

    /// Removes a waiter. Returns false if it has already left the queue.
    pub fn cancel(&mut self, ticket: Ticket) -> bool {
        if self.first.as_ref().is_some_and(|first| first.ticket == ticket) {
            return self.pop().is_some();
        }
        self.index_in_rest(ticket).and_then(|index| self.rest.remove(index)).is_some()
    }

    fn index_in_rest(&self, ticket: Ticket) -> Option<usize> {
        self.rest.binary_search_by_key(&ticket, |waiter| waiter.ticket).ok()
    }
}

/// Notifies waiting tasks on the same core.
///
/// `notify_one` wakes the oldest waiter or, if there is none, stores a permit for the next `notified` call.
/// `notify_all` wakes only the current waiters.
#[derive(Default)]
pub struct Notify {
    permit: Cell<bool>,
    waiting: RefCell<WaitQueue>,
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
    #[inline]
    pub fn notify_waiter(&self) -> bool {
        let Some(waker) = self.waiting.borrow_mut().pop() else { return false };
        waker.wake();
        true
    }

    /// Wakes all current waiters.
    #[inline]
    pub fn notify_all(&self) {
        while self.notify_waiter() {}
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
    waiter: Option<Ticket>,
}

impl fmt::Debug for Notified<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Notified").field("queued", &self.waiter.is_some()).finish()
    }
}

impl Future for Notified<'_> {
    type Output = ();

    #[inline]
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let notify = self.notify;
        match self.waiter {
            Some(ticket) => {
                let poll = notify.waiting.borrow_mut().poll(ticket, context.waker());
                if poll.is_ready() {
                    self.waiter = None;
                }
                poll
            }
            None if notify.permit.replace(false) => Poll::Ready(()),
            None => {
                self.waiter = Some(notify.waiting.borrow_mut().push(context.waker()));
                Poll::Pending
            }
        }
    }
}

impl Drop for Notified<'_> {
    #[inline]
    fn drop(&mut self) {
        let Some(ticket) = self.waiter.take() else { return };
        let was_waiting = self.notify.waiting.borrow_mut().cancel(ticket);
        // Forward an unconsumed notification to the next waiter.
        if !was_waiting {
            self.notify.notify_one();
        }
    }
}

/// A one-shot event that any number of tasks on one core can wait for.
#[derive(Default)]
pub struct Event {
    is_set: Cell<bool>,
    waiting: Notify,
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
        self.waiting.notify_all();
    }

    /// Waits until the event is set.
    pub fn wait(&self) -> EventWait<'_> {
        EventWait { event: self, notified: self.waiting.notified() }
    }
}

/// Future returned by [`Event::wait`].
#[derive(Debug)]
#[must_use = "does nothing until it is awaited"]
pub struct EventWait<'a> {
    event: &'a Event,
    notified: Notified<'a>,
}

impl Future for EventWait<'_> {
    type Output = ();

    #[inline]
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if self.event.is_set.get() {
            return Poll::Ready(());
        }
        Pin::new(&mut self.notified).poll(context)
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
    #[inline]
    pub fn is_locked(&self) -> bool {
        self.locked.get()
    }

    pub async fn lock(&self) -> FifoMutexGuard<'_> {
        if self.locked.replace(true) {
            // `locked` stays set during the transfer, so a new caller cannot jump the queue.
            self.unlocked.notified().await;
        }
        FifoMutexGuard { mutex: self }
    }
}

impl Drop for FifoMutexGuard<'_> {
    #[inline]
    fn drop(&mut self) {
        if !self.mutex.unlocked.notify_waiter() {
            self.mutex.locked.set(false);
        }
    }
}

/// Counts the units that the permits of a [`Semaphore`] hold, and decides how many they may hold.
pub trait Capacity {
    /// Returns whether another `units` are within the limit.
    fn fits(&self, units: usize) -> bool;

    fn charge(&self, units: usize);

    fn release(&self, units: usize);
}

/// A limit that never changes.
#[derive(Debug)]
pub struct FixedCapacity {
    limit: usize,
    used: Cell<usize>,
}

impl FixedCapacity {
    pub fn new(limit: usize) -> Self {
        Self { limit, used: Cell::new(0) }
    }
}

impl Capacity for FixedCapacity {
    #[inline]
    fn fits(&self, units: usize) -> bool {
        self.used.get() + units <= self.limit
    }

    #[inline]
    fn charge(&self, units: usize) {
        self.used.update(|used| used + units);
    }

    #[inline]
    fn release(&self, units: usize) {
        self.used.update(|used| used - units);
    }
}

/// A semaphore for tasks on one core, acquired in strict FIFO order.
///
/// Its limit may change, but a waiter notices that only when a permit of this semaphore is released.
#[derive(Debug)]
pub struct Semaphore<C: Capacity = FixedCapacity> {
    capacity: C,
    /// Held by the oldest waiter, which is the only one that waits for `released`.
    waiters: FifoMutex,
    released: Notify,
}

/// Holds units of a [`Semaphore`] until dropped.
#[derive(Debug)]
#[must_use = "the units are released when the permit is dropped"]
pub struct Permit<'a, C: Capacity = FixedCapacity> {
    semaphore: &'a Semaphore<C>,
    units: usize,
}

impl<C: Capacity> Semaphore<C> {
    pub fn new(capacity: C) -> Self {
        Self { capacity, waiters: FifoMutex::new(), released: Notify::new() }
    }

    /// Returns whether another `units` are within the limit, regardless of any waiters.
    #[inline]
    pub fn has_capacity(&self, units: usize) -> bool {
        self.capacity.fits(units)
    }

    /// Returns a permit even if it exceeds the limit.
    #[inline(always)]
    pub fn charge(&self, units: usize) -> Permit<'_, C> {
        self.capacity.charge(units);
        Permit { semaphore: self, units }
    }

    /// Returns a permit if one is available immediately.
    #[inline(always)]
    pub fn try_acquire(&self, units: usize) -> Option<Permit<'_, C>> {
        if self.waiters.is_locked() || !self.has_capacity(units) {
            return None;
        }
        Some(self.charge(units))
    }

    /// Waits for a permit. `units` must fit while no permit is held.
    pub async fn acquire(&self, units: usize) -> Permit<'_, C> {
        let _guard = self.waiters.lock().await;
        while !self.has_capacity(units) {
            self.released.notified().await;
        }
        self.charge(units)
    }

    /// Releases the units of forgotten permits.
    #[inline(always)]
    pub fn release(&self, units: usize) {
        self.capacity.release(units);
        if self.waiters.is_locked() {
            self.wake_waiter();
        }
    }

    #[cold]
    fn wake_waiter(&self) {
        self.released.notify_waiter();
    }
}

impl<C: Capacity> Permit<'_, C> {
    /// Consumes the permit without releasing it. Returns the units to pass to [`Semaphore::release`].
    #[inline]
    pub fn forget(self) -> usize {
        ManuallyDrop::new(self).units
    }
}

impl<C: Capacity> Drop for Permit<'_, C> {
    #[inline(always)]
    fn drop(&mut self) {
        self.semaphore.release(self.units);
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
    fn notification_skips_canceled_waiters_and_is_forwarded_if_unconsumed() {
        let notify = Notify::new();
        let is_ready = |waiter: &mut Notified<'_>| {
            Pin::new(waiter).poll(&mut Context::from_waker(Waker::noop())).is_ready()
        };
        let mut waiters = [(); 5].map(|()| notify.notified());
        assert!(!waiters.iter_mut().any(is_ready));
        let [first, second, third, mut fourth, mut fifth] = waiters;
        drop(third);
        drop(first);
        notify.notify_one();
        assert!(!is_ready(&mut fourth));
        drop(second);
        assert!(!is_ready(&mut fifth));
        assert!(is_ready(&mut fourth));
    }

    #[test]
    fn waiters_get_permits_in_order_even_if_one_gives_up() {
        let context = &mut Context::from_waker(Waker::noop());
        let semaphore = Semaphore::new(FixedCapacity::new(1));
        let held = semaphore.try_acquire(1).expect("a unit is free");
        let mut waiters = [(); 3].map(|()| Box::pin(semaphore.acquire(1)));
        assert!(waiters.iter_mut().all(|waiter| waiter.as_mut().poll(context).is_pending()));
        drop(held);
        assert!(semaphore.try_acquire(1).is_none(), "a newcomer must not overtake");

        let [first, mut second, mut third] = waiters;
        drop(first);
        assert!(third.as_mut().poll(context).is_pending());
        let Poll::Ready(held) = second.as_mut().poll(context) else { panic!("the second waiter is next") };
        assert!(third.as_mut().poll(context).is_pending());
        drop(held);
        assert!(third.as_mut().poll(context).is_ready());
        assert!(semaphore.try_acquire(1).is_some());
    }

    #[test]
    fn event_wakes_each_waiter_through_its_latest_waker() {
        let event = Event::new();
        let old_waker = Arc::new(WakeCounter::default());
        let new_waker = Arc::new(WakeCounter::default());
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
        assert_eq!(old_waker.0.load(Ordering::Relaxed), 0);
        assert_eq!(new_waker.0.load(Ordering::Relaxed), 2);
        assert!(first.poll(&mut Context::from_waker(Waker::noop())).is_ready());
        assert!(pin!(event.wait()).poll(&mut Context::from_waker(Waker::noop())).is_ready());
    }
}
