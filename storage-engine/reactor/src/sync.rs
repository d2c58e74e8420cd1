//! Synchronization between tasks on the same core. [`Notify`], [`FifoMutex`] and [`Semaphore`] are re-exported from
//! `ashlar_io`.

use std::cell::Cell;
use std::fmt;
use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

pub use ashlar_io::sync::{Capacity, FifoMutex, FifoMutexGuard, Notified, Notify, Permit, Semaphore};

use crate::context::with_core;
use crate::core::Core;

/// A handle for awaiting a task's result on the same core. Dropping it detaches the task.
pub struct JoinHandle<T> {
    shared: Rc<JoinState<T>>,
}

impl<T> fmt::Debug for JoinHandle<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JoinHandle")
    }
}

struct JoinState<T> {
    value: Cell<Option<T>>,
    waker: Cell<Option<Waker>>,
}

/// The task was dropped before completion because its core stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("task was dropped before completion")]
pub struct Dropped;

struct WakeOnDrop<T>(Rc<JoinState<T>>);

impl<T> Drop for WakeOnDrop<T> {
    fn drop(&mut self) {
        if let Some(waker) = self.0.waker.take() {
            waker.wake();
        }
    }
}

/// Spawns a task on the current core and returns a handle to its result.
pub fn spawn_join<T: 'static>(future: impl Future<Output = T> + 'static) -> JoinHandle<T> {
    let shared = Rc::new(JoinState { value: Cell::new(None), waker: Cell::new(None) });
    let guard = WakeOnDrop(Rc::clone(&shared));
    crate::spawn(async move {
        let value = future.await;
        guard.0.value.set(Some(value));
    });
    JoinHandle { shared }
}

impl<T> Future for JoinHandle<T> {
    type Output = Result<T, Dropped>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let Some(value) = self.shared.value.take() {
            return Poll::Ready(Ok(value));
        }
        if Rc::strong_count(&self.shared) == 1 {
            return Poll::Ready(Err(Dropped));
        }
        self.shared.waker.set(Some(context.waker().clone()));
        Poll::Pending
    }
}

/// Races two futures, returning `Ok` for `a` or `Err` for `b`, and drops the loser. `a` is polled first.
pub async fn first<A: Future, B: Future>(a: A, b: B) -> Result<A::Output, B::Output> {
    let mut a = pin!(a);
    let mut b = pin!(b);
    poll_fn(|context| {
        if let Poll::Ready(output) = a.as_mut().poll(context) {
            return Poll::Ready(Ok(output));
        }
        b.as_mut().poll(context).map(Err)
    })
    .await
}

/// Yields until the next batch of completions has been processed. Long-running tasks call this periodically so that
/// they do not starve I/O; [`yield_now`] yields only to tasks that are already runnable.
pub async fn next_iteration() {
    let mut waited = false;
    poll_fn(|context| {
        if std::mem::replace(&mut waited, true) {
            return Poll::Ready(());
        }
        with_core(|core| core.on_next_iteration(context.waker().clone()));
        Poll::Pending
    })
    .await;
}

/// Waits until the core has run its ready tasks and incoming calls, or as many as one loop iteration allows. Operations
/// started afterwards are still submitted in the same iteration, so this forms batches without adding latency.
pub async fn drained() {
    let before = with_core(Core::drains);
    poll_fn(|context| {
        with_core(|core| {
            if core.drains() != before {
                return Poll::Ready(());
            }
            core.on_drained(context.waker().clone());
            Poll::Pending
        })
    })
    .await;
}

/// Lets other ready tasks of this core run first.
pub async fn yield_now() {
    let mut yielded = false;
    poll_fn(|context| {
        if std::mem::replace(&mut yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    fn poll<F: Future>(future: F) -> Poll<F::Output> {
        pin!(future).poll(&mut Context::from_waker(Waker::noop()))
    }

    #[test]
    fn first_returns_output_of_first_ready_future() {
        assert_eq!(
            poll(first(ready(1), ready('b'))),
            Poll::Ready(Ok(1)),
            "the first argument wins when both are ready"
        );
        assert_eq!(poll(first(ready(1), pending::<()>())), Poll::Ready(Ok(1)));
        assert_eq!(poll(first(pending::<()>(), ready('b'))), Poll::Ready(Err('b')));
        assert_eq!(poll(first(pending::<()>(), pending::<()>())), Poll::Pending);
    }
}
