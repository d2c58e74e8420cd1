//! Per-core timers, stored in a binary heap. Only the earliest deadline is passed to the kernel, as the timeout of the
//! core's sleep.
//!
//! Most timers are timeouts that never fire. Canceling one leaves its heap entry behind; such entries are skipped at
//! the top of the heap and swept when they outnumber the others. Nothing allocates in steady state.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use slab::Slab;

use crate::clock::Instant;
use crate::core;
use crate::sync::first;

/// Number of canceled timers that the heap may contain regardless of its size.
const CANCELED_MIN: usize = 64;

/// Identifies a timer. Ordered by creation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TimerId {
    sequence: u64,
    slot: usize,
}

/// Armed timers, ordered by deadline and then by creation.
#[derive(Default)]
pub(crate) struct Timers {
    deadlines: BinaryHeap<Reverse<(Instant, TimerId)>>,
    armed: Slab<(TimerId, Waker)>,
    next_sequence: u64,
}

impl Timers {
    fn arm(&mut self, deadline: Instant, waker: Waker) -> TimerId {
        if self.deadlines.len() >= 2 * self.armed.len() + CANCELED_MIN {
            let mut deadlines = std::mem::take(&mut self.deadlines);
            deadlines.retain(|Reverse((_, id))| self.waker(*id).is_some());
            self.deadlines = deadlines;
        }
        let id = TimerId { sequence: self.next_sequence, slot: self.armed.vacant_key() };
        self.next_sequence += 1;
        self.armed.insert((id, waker));
        self.deadlines.push(Reverse((deadline, id)));
        id
    }

    fn waker(&mut self, id: TimerId) -> Option<&mut Waker> {
        self.armed.get_mut(id.slot).and_then(|(armed, waker)| (*armed == id).then_some(waker))
    }

    fn disarm(&mut self, id: TimerId) -> Option<Waker> {
        self.waker(id)?;
        Some(self.armed.remove(id.slot).1)
    }

    pub(crate) fn next_deadline(&mut self) -> Option<Instant> {
        loop {
            let Reverse((deadline, id)) = *self.deadlines.peek()?;
            if self.waker(id).is_some() {
                return Some(deadline);
            }
            self.deadlines.pop();
        }
    }

    /// Removes the earliest timer and returns its waker, if it is due.
    pub(crate) fn pop_due(&mut self, now: Instant) -> Option<Waker> {
        self.next_deadline().filter(|deadline| *deadline <= now)?;
        let Reverse((_, id)) = self.deadlines.pop()?;
        self.disarm(id)
    }
}

/// A future that completes when the core's cached time reaches the deadline.
#[derive(Debug)]
#[must_use = "a timer does nothing until it is awaited"]
pub struct Sleep {
    deadline: Instant,
    armed: Option<TimerId>,
}

/// Waits until `deadline`.
pub fn sleep_until(deadline: Instant) -> Sleep {
    Sleep { deadline, armed: None }
}

/// Waits for `duration`, measured from [`crate::now`].
pub fn sleep(duration: Duration) -> Sleep {
    sleep_until(crate::now() + duration)
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        core::with(|core| {
            let mut timers = core.timers.borrow_mut();
            if core.now() >= self.deadline {
                if let Some(id) = self.armed.take() {
                    timers.disarm(id);
                }
                return Poll::Ready(());
            }
            if let Some(id) = self.armed
                && let Some(waker) = timers.waker(id)
            {
                if !waker.will_wake(context.waker()) {
                    *waker = context.waker().clone();
                }
                return Poll::Pending;
            }
            self.armed = Some(timers.arm(self.deadline, context.waker().clone()));
            Poll::Pending
        })
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some(id) = self.armed.take() {
            core::with(|core| core.timers.borrow_mut().disarm(id));
        }
    }
}

/// The error returned when a [`timeout`] expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("timed out")]
pub struct Elapsed;

/// Waits for `future`, but not longer than `limit`; the future is dropped when time runs out.
pub async fn timeout<F: Future>(limit: Duration, future: F) -> Result<F::Output, Elapsed> {
    first(future, sleep(limit)).await.map_err(|()| Elapsed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn canceled_timers_neither_fire_nor_accumulate() {
        let mut timers = Timers::default();
        timers.arm(Instant::from_ns(500), Waker::noop().clone());
        for ns in 0..1000 {
            let id = timers.arm(Instant::from_ns(ns), Waker::noop().clone());
            assert!(timers.disarm(id).is_some());
            assert!(timers.deadlines.len() <= CANCELED_MIN + 2);
        }
        // This timer reuses the slot of the canceled ones.
        timers.arm(Instant::from_ns(2000), Waker::noop().clone());
        assert_eq!(std::iter::from_fn(|| timers.pop_due(Instant::from_ns(1999))).count(), 1);
        assert_eq!(timers.next_deadline(), Some(Instant::from_ns(2000)));
    }
}
