//! Per-core timers, stored in a binary heap. Only the earliest deadline is passed to the kernel, as the timeout of the
//! thread's sleep.
//!
//! Most timers are timeouts that never fire. Canceling one leaves its heap entry behind; such entries are skipped at
//! the top of the heap and swept when they outnumber the others. Nothing allocates in steady state.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::task::Waker;

use slab::Slab;

use crate::clock::Instant;

/// Number of canceled timers that the heap may contain regardless of its size.
const CANCELED_MIN: usize = 64;

/// Identifies a timer. Ordered by creation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TimerId {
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
    pub(crate) fn arm(&mut self, deadline: Instant, waker: Waker) -> TimerId {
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

    pub(crate) fn waker(&mut self, id: TimerId) -> Option<&mut Waker> {
        let (armed, waker) = self.armed.get_mut(id.slot)?;
        // The slot may have been reused by a later timer.
        if *armed == id { Some(waker) } else { None }
    }

    pub(crate) fn disarm(&mut self, id: TimerId) -> Option<Waker> {
        self.waker(id)?;
        let (_, waker) = self.armed.remove(id.slot);
        Some(waker)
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

    /// Returns false if no timer is due. True can also stand for a canceled one.
    #[inline(always)]
    pub(crate) fn may_be_due(&self, now: Instant) -> bool {
        self.deadlines.peek().is_some_and(|Reverse((deadline, _))| *deadline <= now)
    }

    /// Removes the earliest timer and returns its waker, if it is due.
    pub(crate) fn pop_due(&mut self, now: Instant) -> Option<Waker> {
        if self.next_deadline()? > now {
            return None;
        }
        let Reverse((_, id)) = self.deadlines.pop()?;
        self.disarm(id)
    }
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
