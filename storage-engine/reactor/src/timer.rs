//! Sleeping and timeouts, on the cached time of the current core.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use crate::clock::Instant;
use crate::context::with_core;
use crate::sync::first;
use crate::timer_heap::TimerId;

/// A future that completes when the core's cached time reaches the deadline.
#[derive(Debug)]
#[must_use = "a timer does nothing until it is awaited"]
pub struct Sleep {
    deadline: Instant,
    armed: Option<TimerId>,
}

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
        with_core(|core| {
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
            with_core(|core| core.timers.borrow_mut().disarm(id));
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
