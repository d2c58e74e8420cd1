//! The NVMe controller to which a host command is bound (PROTOCOL R9).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

#[derive(Clone, Default)]
pub(crate) struct Controller {
    has_ended: Arc<AtomicBool>,
    /// Identifies the host queue.
    pub(crate) queue: u64,
}

impl Controller {
    pub(crate) fn on_queue(self, queue: u64) -> Self {
        Self { queue, ..self }
    }

    pub(crate) fn end(self) -> Self {
        self.has_ended.store(true, Ordering::Relaxed);
        self
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::Relaxed)
    }
}
