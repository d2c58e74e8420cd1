//! Identifiers of data cores.

use std::fmt;
use std::sync::atomic::{AtomicU32, Ordering};

/// Zero-based index of a data core.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CoreId(pub u16);

impl CoreId {
    /// Returns the index into per-core tables.
    pub const fn index(self) -> usize {
        self.0 as usize
    }
}

impl fmt::Display for CoreId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Identifies a core within the process, which may run several sets of cores.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CoreKey(pub(crate) u32);

impl CoreKey {
    pub(crate) const BITS: u32 = 24;

    pub(crate) fn unique() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let key = NEXT.fetch_add(1, Ordering::Relaxed);
        assert!(key < 1 << Self::BITS, "the process has started too many data cores");
        Self(key)
    }
}
