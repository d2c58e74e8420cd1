//! Adaptive, bounded busy-polling before a thread sleeps.

use std::time::Duration;

use crate::clock::Instant;
use crate::limits::{SPIN_MAX, SPIN_MIN};

/// Number of polls between clock reads, to amortize their cost.
const POLLS_PER_CLOCK_READ: u32 = 16;

/// A thread's busy-poll budget. It doubles, up to the limit, when polling finds work or the following sleep is short
/// enough that longer polling would have avoided it. It halves after a long sleep, so a mostly idle thread stops
/// polling.
#[derive(Debug)]
pub(crate) struct Spin {
    budget: Duration,
    max_budget: Duration,
}

impl Spin {
    pub(crate) fn new(max_budget: Duration) -> Self {
        let max_budget = max_budget.min(SPIN_MAX);
        Self { budget: max_budget, max_budget }
    }

    /// Returns whether polling has recently been of any use.
    pub(crate) fn has_budget(&self) -> bool {
        !self.budget.is_zero()
    }

    /// Polls `found` until it returns true, the budget is spent, or `deadline` passes.
    pub(crate) fn poll(&mut self, start: Instant, deadline: Instant, mut found: impl FnMut() -> bool) {
        let end = deadline.min(start + self.budget);
        loop {
            for _ in 0..POLLS_PER_CLOCK_READ {
                if found() {
                    return self.grow_budget();
                }
                std::hint::spin_loop();
            }
            if crate::clock::read() >= end {
                return;
            }
        }
    }

    /// Adjusts the budget based on how long the thread slept after polling found no work.
    pub(crate) fn record_sleep(&mut self, time: Duration) {
        if self.max_budget.is_zero() {
            return;
        }
        if time <= self.max_budget {
            self.grow_budget();
        } else if self.budget / 2 >= SPIN_MIN {
            self.budget /= 2;
        } else {
            self.budget = Duration::ZERO;
        }
    }

    fn grow_budget(&mut self) {
        self.budget = (self.budget * 2).clamp(SPIN_MIN.min(self.max_budget), self.max_budget);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budget_shrinks_when_idle_and_grows_when_work_is_found() {
        let mut spin = Spin::new(SPIN_MAX);
        let past = Instant::from_ns(0);
        for _ in 0..10 {
            spin.poll(past, past, || false);
            spin.record_sleep(Duration::from_millis(1));
        }
        assert!(!spin.has_budget());
        for _ in 0..10 {
            spin.poll(past, past, || true);
        }
        assert_eq!(spin.budget, SPIN_MAX);
    }

    #[test]
    fn budget_grows_after_short_sleeps() {
        let mut spin = Spin::new(SPIN_MAX);
        for _ in 0..10 {
            spin.record_sleep(Duration::from_secs(1));
        }
        for _ in 0..10 {
            spin.record_sleep(Duration::from_micros(10));
        }
        assert_eq!(spin.budget, SPIN_MAX);
    }
}
