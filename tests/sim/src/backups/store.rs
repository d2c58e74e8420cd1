//! The objects and the current fault of the backup target.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use ashlar_io::Instant;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Unreachable,
    Denied,
    Full,
    Slow,
    /// Some requests fail, and may still take effect at any time until the maximum latency.
    Flaky,
}

#[derive(Default)]
pub(super) struct Store {
    pub(super) objects: RefCell<BTreeMap<String, Vec<u8>>>,
    /// The contents with which the objects were written that have since been lost or altered.
    pub(super) originals: RefCell<BTreeMap<String, Vec<u8>>>,
    /// The current fault and its end.
    pub(super) fault: Cell<Option<(Fault, Instant)>>,
    pub(super) requests: Cell<u64>,
    pub(super) run_listing: Cell<RunListing>,
}

/// Lets a script delay one listing of a series' runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum RunListing {
    #[default]
    Free,
    /// Becomes `HoldNext` when an index is stored.
    AwaitsIndex,
    HoldNext,
    Held,
}

impl Store {
    pub(super) fn below(&self, directory: &str) -> Vec<String> {
        let prefix = format!("{directory}/");
        Vec::from_iter(self.objects.borrow().keys().filter(|name| name.starts_with(&prefix)).cloned())
    }
}
