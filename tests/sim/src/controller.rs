//! The NVMe controller to which a host command is bound (PROTOCOL R9).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

#[derive(Clone, Default)]
pub(crate) struct Controller(Arc<AtomicBool>);

impl Controller {
    pub(crate) fn end(self) -> Self {
        self.0.store(true, Ordering::Relaxed);
        self
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}
