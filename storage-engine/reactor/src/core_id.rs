//! Identifiers of data cores.

use std::sync::atomic::{AtomicU32, Ordering};

pub use ashlar_io::CoreId;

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
