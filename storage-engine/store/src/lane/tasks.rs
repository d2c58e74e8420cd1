//! The tasks of a lane: background tasks, for which it waits when it closes, and the workers of its write path.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::World;
use ashlar_io::sync::Notify;

/// Poll interval while a request waits for writes in flight or for a checkpoint.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Interval of the periodic task that journals pending watermarks, flushes and releases slabs (S1, S6).
pub(super) const TICK: Duration = Duration::from_millis(500);

/// Counts the running tasks, and tells them when the lane closes.
pub(super) struct BackgroundTasks<W: World> {
    world: W,
    running: Cell<u32>,
    /// Notified when a task finishes.
    finished: Notify,
    closing: Cell<bool>,
}

impl<W: World> BackgroundTasks<W> {
    pub(super) fn new(world: W) -> Rc<Self> {
        Rc::new(Self { world, running: Cell::new(0), finished: Notify::new(), closing: Cell::new(false) })
    }

    /// Spawns a task that [`Lane::close`] waits for.
    ///
    /// [`Lane::close`]: crate::lane::Lane::close
    pub(super) fn spawn(self: &Rc<Self>, task: impl Future<Output = ()> + 'static) {
        self.running.update(|count| count + 1);
        let tasks = Rc::clone(self);
        self.world.spawn(async move {
            task.await;
            tasks.running.update(|count| count - 1);
            tasks.finished.notify_all();
        });
    }

    /// Asks the tasks that would run forever to end. Does not wake them.
    pub(super) fn begin_closing(&self) {
        self.closing.set(true);
    }

    pub(super) fn is_closing(&self) -> bool {
        self.closing.get()
    }

    /// Waits until no task is running.
    pub(super) async fn wait_for_tasks(&self) {
        while self.running.get() > 0 {
            self.finished.notified().await;
        }
    }
}

/// Tasks that repeat one kind of job, and stay in between. There are as many as have ever been busy at once.
#[derive(Default)]
pub(super) struct Workers {
    idle: Notify,
    /// Jobs for which a worker has been woken.
    assigned: Cell<u32>,
    is_retained: Cell<bool>,
}

/// Ends the idle workers when it is dropped.
pub(super) struct RetainedWorkers<'a>(&'a Workers);

impl Workers {
    /// Lets workers stay. At other times each ends after its job, because it would keep the lane alive.
    pub(super) fn retain(&self) -> RetainedWorkers<'_> {
        self.is_retained.set(true);
        RetainedWorkers(self)
    }

    /// Gives a job to an idle worker. Returns false if there is none, and the caller must spawn one.
    #[inline]
    pub(super) fn assign(&self) -> bool {
        let has_worker = self.idle.notify_waiter();
        self.assigned.update(|jobs| jobs + u32::from(has_worker));
        has_worker
    }

    /// Waits for the calling worker's next job. Returns false if the worker must end.
    #[inline]
    pub(super) async fn next_job(&self) -> bool {
        if !self.is_retained.get() {
            return false;
        }
        self.idle.notified().await;
        let Some(left) = self.assigned.get().checked_sub(1) else { return false };
        self.assigned.set(left);
        true
    }
}

impl Drop for RetainedWorkers<'_> {
    fn drop(&mut self) {
        self.0.is_retained.set(false);
        self.0.idle.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    #[test]
    fn release_ends_idle_workers_but_loses_no_job() {
        let mut context = Context::from_waker(Waker::noop());
        let workers = Workers::default();
        let retained = workers.retain();
        assert!(!workers.assign(), "there is no worker yet");
        let mut first = pin!(workers.next_job());
        let mut second = pin!(workers.next_job());
        assert_eq!(first.as_mut().poll(&mut context), Poll::Pending);
        assert_eq!(second.as_mut().poll(&mut context), Poll::Pending);

        assert!(workers.assign());
        drop(retained);
        assert_eq!(first.poll(&mut context), Poll::Ready(true));
        assert_eq!(second.poll(&mut context), Poll::Ready(false));
        assert_eq!(pin!(workers.next_job()).poll(&mut context), Poll::Ready(false));
    }
}
