//! Timeouts and cancellation that work on any single-threaded executor and poll in a fixed order.

use std::cell::Cell;
use std::pin::pin;

use ashlar_io::sync::Notify;
use futures_util::future::{Either, select};

/// Runs `future`, or drops it and returns `None` if `limit` completes first.
pub async fn until<T>(limit: impl Future<Output = ()>, future: impl Future<Output = T>) -> Option<T> {
    match select(pin!(future), pin!(limit)).await {
        Either::Left((output, _)) => Some(output),
        Either::Right(_) => None,
    }
}

/// Cancels a group of tasks on one thread.
#[derive(Debug, Default)]
pub struct CancelSignal {
    is_canceled: Cell<bool>,
    changed: Notify,
}

impl CancelSignal {
    /// Cancels all current and future calls to [`CancelSignal::run`].
    pub fn cancel(&self) {
        self.is_canceled.set(true);
        self.changed.notify_all();
    }

    /// Returns whether [`CancelSignal::cancel`] has been called.
    pub fn is_canceled(&self) -> bool {
        self.is_canceled.get()
    }

    /// Runs `future` until it completes or is canceled. A canceled future is not polled again.
    pub async fn run<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        let canceled = async {
            while !self.is_canceled() {
                self.changed.notified().await;
            }
        };
        match select(pin!(canceled), pin!(future)).await {
            Either::Left(_) => None,
            Either::Right((output, _)) => Some(output),
        }
    }
}
