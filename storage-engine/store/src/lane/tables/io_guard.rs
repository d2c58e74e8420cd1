//! Keeps an extent from being reused during an I/O.

use std::cell::RefCell;

use super::Tables;
use crate::format::PhysicalExtent;

/// Counts an I/O as in flight until dropped, which prevents reuse of the extent (PROTOCOL S7). Cancel-safe.
pub(in crate::lane) struct IoGuard<'a> {
    tables: &'a RefCell<Tables>,
    extent: PhysicalExtent,
}

impl<'a> IoGuard<'a> {
    #[inline]
    pub(in crate::lane) fn new(tables: &'a RefCell<Tables>, extent: PhysicalExtent) -> Self {
        tables.borrow_mut().begin_io(extent);
        Self { tables, extent }
    }
}

impl Drop for IoGuard<'_> {
    #[inline]
    fn drop(&mut self) {
        self.tables.borrow_mut().end_io(self.extent);
    }
}
