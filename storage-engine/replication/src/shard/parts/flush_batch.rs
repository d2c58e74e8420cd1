//! Progress of a flush of several shards, shared by the tasks that perform it.

use std::cell::{Cell, RefCell};

use ashlar_io::sync::Notify;

use crate::shard::error::ShardError;
use crate::slots::GroupSlot;

/// Can be started again once it has finished, which reuses its memory.
#[derive(Default)]
pub(crate) struct FlushBatch {
    /// Shards that no task has started to flush.
    slots: RefCell<Vec<GroupSlot>>,
    tasks: Cell<usize>,
    first_error: RefCell<Option<ShardError>>,
    finished: Notify,
}

impl FlushBatch {
    /// Each of the `tasks` must take shards until there are none, and then call [`Self::end_task`].
    pub(crate) fn start(&self, slots: &[GroupSlot], tasks: usize) {
        debug_assert!(
            self.tasks.get() == 0 && self.slots.borrow().is_empty(),
            "only a finished batch is reused"
        );
        self.slots.borrow_mut().extend_from_slice(slots);
        self.tasks.set(tasks);
    }

    pub(crate) fn take_shard(&self) -> Option<GroupSlot> {
        self.slots.borrow_mut().pop()
    }

    pub(crate) fn record_error(&self, error: ShardError) {
        self.first_error.borrow_mut().get_or_insert(error);
    }

    pub(crate) fn end_task(&self) {
        self.tasks.update(|tasks| tasks - 1);
        if self.tasks.get() == 0 {
            self.finished.notify_all();
        }
    }

    /// Waits for all tasks, and returns the first error.
    pub(crate) async fn finish(&self) -> Result<(), ShardError> {
        while self.tasks.get() > 0 {
            self.finished.notified().await;
        }
        assert!(self.slots.borrow().is_empty(), "a flush visits every shard that was dirty at its start");
        match self.first_error.take() {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }
}
