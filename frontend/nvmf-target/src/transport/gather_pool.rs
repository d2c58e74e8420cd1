//! Per-core pool of gather lists, so that idle connections hold none.

use std::cell::RefCell;
use std::rc::Rc;

use ashlar_reactor::net::Gather;

/// Maximum idle gather lists per core: two for each of 64 connections sending in the same iteration.
const IDLE_MAX: usize = 128;

/// One core's pool of gather lists. They stay boxed because sends take a `Box`.
#[derive(Clone, Default)]
#[allow(clippy::vec_box, reason = "the pool exists to reuse the box allocations")]
pub(crate) struct GatherPool(Rc<RefCell<Vec<Box<Gather>>>>);

impl GatherPool {
    /// Returns an empty gather list, preferring the most recently used one for cache locality.
    pub(crate) fn take(&self) -> Box<Gather> {
        self.0.borrow_mut().pop().unwrap_or_default()
    }

    /// Returns an empty gather list to the pool.
    pub(crate) fn recycle(&self, gather: Box<Gather>) {
        let mut idle = self.0.borrow_mut();
        if idle.len() < IDLE_MAX && gather.is_empty() {
            idle.push(gather);
        }
    }
}
