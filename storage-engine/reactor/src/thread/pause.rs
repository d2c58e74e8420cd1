//! A sleep of one thread that the data threads can end without a lock.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, Thread};
use std::time::Duration;

/// A call to [`Pause::end`] just before the pause begins has no effect, so callers repeat it.
#[derive(Debug, Default)]
pub(crate) struct Pause {
    is_paused: AtomicBool,
    thread: OnceLock<Thread>,
}

impl Pause {
    /// Sleeps until the pause is ended or the thread is unparked, and at most for `timeout`. Always called by the same
    /// thread.
    pub(crate) fn wait(&self, timeout: Duration) {
        self.thread.get_or_init(thread::current);
        self.is_paused.store(true, Ordering::Release);
        thread::park_timeout(timeout);
        self.is_paused.store(false, Ordering::Relaxed);
    }

    /// Only reads a flag unless the thread is paused.
    pub(crate) fn end(&self) {
        if self.is_paused.load(Ordering::Acquire)
            && let Some(thread) = self.thread.get()
        {
            thread.unpark();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_thread_ends_a_pause() {
        let pause = Pause::default();
        thread::scope(|scope| {
            let paused = scope.spawn(|| pause.wait(Duration::MAX));
            while !paused.is_finished() {
                pause.end();
                thread::yield_now();
            }
        });
        assert!(!pause.is_paused.load(Ordering::Relaxed));
    }
}
