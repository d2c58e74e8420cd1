//! The background tasks of a lane, for which it waits when it closes.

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
