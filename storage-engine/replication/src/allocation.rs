//! The space allocated to a volume, which hosts see as NUSE.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::layout::EXTENT_BYTES;

/// The number of allocated extents of a volume, not counting replicas. Clones share the count, and any core may read
/// it. It is written only when an extent is allocated or freed.
#[derive(Debug, Clone, Default)]
pub struct AllocationCounter(Arc<AtomicU64>);

impl AllocationCounter {
    pub fn bytes(&self) -> u64 {
        self.0.load(Ordering::Relaxed) * EXTENT_BYTES
    }

    pub(crate) fn add_extent(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn remove_extent(&self) {
        let previous = self.0.fetch_sub(1, Ordering::Relaxed);
        debug_assert!(previous > 0, "a freed extent was counted when it was allocated");
    }

    /// Adds this count to `total`, and continues counting there.
    pub(crate) fn merge_into(&mut self, total: Self) {
        debug_assert!(!Arc::ptr_eq(&self.0, &total.0), "a count is added to the total only once");
        total.0.fetch_add(self.0.load(Ordering::Relaxed), Ordering::Relaxed);
        *self = total;
    }
}
