//! Flush coalescing: one device cache flush serves all waiting callers (PROTOCOL S6).

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use ashlar_io::sync::Notify;
use ashlar_io::{Disk, World};

use super::journal::Journal;
use super::types::LaneError;

/// Runs at most one device flush at a time.
#[derive(Default)]
pub(super) struct FlushCoalescer {
    running: Cell<bool>,
    started: Cell<u64>,
    done: Cell<u64>,
    finished: Notify,
    failed: RefCell<Option<LaneError>>,
}

impl FlushCoalescer {
    /// Makes all completed writes durable. Performs no I/O without a volatile cache. A failed flush stops the lane,
    /// because a later success would not cover the writes that may have been lost.
    pub(super) async fn flush<W: World>(
        self: &Rc<Self>,
        world: &W,
        disk: &W::Disk,
        journal: &Rc<Journal<W>>,
    ) -> Result<(), LaneError> {
        if !disk.geometry().volatile_cache {
            return journal.check();
        }
        // A flush already in progress may not cover this caller's writes.
        let required = self.started.get() + 1;
        while self.done.get() < required {
            journal.check()?;
            if let Some(error) = &*self.failed.borrow() {
                return Err(error.clone());
            }
            if !self.running.replace(true) {
                self.begin(world, disk, journal);
            }
            self.finished.notified().await;
        }
        Ok(())
    }

    /// Starts a flush in its own task, so that canceling a caller does not cancel it.
    fn begin<W: World>(self: &Rc<Self>, world: &W, disk: &W::Disk, journal: &Rc<Journal<W>>) {
        self.started.set(self.started.get() + 1);
        let (flushes, disk, journal) = (Rc::clone(self), disk.clone(), Rc::clone(journal));
        world.spawn(async move {
            let before = journal.before_flush();
            match disk.flush().await {
                Ok(()) => {
                    journal.after_flush(before);
                    flushes.done.set(flushes.started.get());
                }
                Err(error) => {
                    journal.stop(&format!("failed to flush device cache: {error}"));
                    *flushes.failed.borrow_mut() = Some(error.into());
                }
            }
            flushes.running.set(false);
            flushes.finished.notify_all();
        });
    }
}
