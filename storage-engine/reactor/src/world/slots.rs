//! Limits the transfers that one disk has in the kernel.
//!
//! Once a device's queue is full, io_uring gives each further transfer to a kernel worker, which blocks. Without a
//! limit, a saturated or hung device would occupy all workers of a thread, and stop the flushes of the other devices.

use std::cell::Cell;

use ashlar_io::sync::{FifoMutex, Notify};

/// A semaphore for the tasks of one core, which serves them in order.
pub(super) struct Slots {
    free: Cell<u32>,
    /// Held by the task that gets the next slot.
    turn: FifoMutex,
    released: Notify,
}

/// Frees its slot when it is dropped.
pub(super) struct Slot<'a>(&'a Slots);

impl Slots {
    pub(super) fn new(count: u32) -> Self {
        Self { free: Cell::new(count), turn: FifoMutex::new(), released: Notify::new() }
    }

    #[inline(always)]
    pub(super) fn try_acquire(&self) -> Option<Slot<'_>> {
        if self.turn.is_locked() { None } else { self.take_free() }
    }

    pub(super) async fn acquire(&self) -> Slot<'_> {
        let _turn = self.turn.lock().await;
        loop {
            if let Some(slot) = self.take_free() {
                return slot;
            }
            self.released.notified().await;
        }
    }

    #[inline(always)]
    fn take_free(&self) -> Option<Slot<'_>> {
        self.free.set(self.free.get().checked_sub(1)?);
        Some(Slot(self))
    }
}

impl Drop for Slot<'_> {
    #[inline(always)]
    fn drop(&mut self) {
        if self.0.free.replace(self.0.free.get() + 1) == 0 {
            self.0.released.notify_waiter();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use super::*;

    #[test]
    fn waiters_get_slots_in_order_even_if_one_gives_up() {
        let context = &mut Context::from_waker(Waker::noop());
        let slots = Slots::new(1);
        let held = slots.try_acquire().expect("a slot is free");
        let mut waiters = [(); 3].map(|()| Box::pin(slots.acquire()));
        assert!(waiters.iter_mut().all(|waiter| waiter.as_mut().poll(context).is_pending()));
        drop(held);
        assert!(slots.try_acquire().is_none(), "a newcomer must not overtake");

        let [first, mut second, mut third] = waiters;
        drop(first);
        assert!(third.as_mut().poll(context).is_pending());
        let Poll::Ready(held) = second.as_mut().poll(context) else { panic!("the second waiter is next") };
        assert!(third.as_mut().poll(context).is_pending());
        drop(held);
        assert!(third.as_mut().poll(context).is_ready());
        assert!(slots.try_acquire().is_some());
    }
}
