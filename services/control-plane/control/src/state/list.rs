//! A list with change tracking, like [`Table`](crate::state::Table). A large volume has thousands of segments, and only
//! modified ones are written.

use std::collections::BTreeSet;
use std::ops::Deref;
use std::slice;

use serde::{Deserialize, Serialize};

/// A vector that tracks modified indexes. Dereferences to a slice.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(transparent)]
pub struct List<T> {
    items: Vec<T>,
    #[serde(skip)]
    changed: BTreeSet<usize>,
}

impl<T> List<T> {
    /// Adds an item at the end.
    pub fn push(&mut self, item: T) {
        self.changed.insert(self.items.len());
        self.items.push(item);
    }

    /// Returns an item for modification and marks it as changed.
    pub fn get_mut(&mut self, index: usize) -> Option<&mut T> {
        let item = self.items.get_mut(index)?;
        self.changed.insert(index);
        Some(item)
    }

    /// Returns the indexes changed since the last call.
    pub(super) fn take_changed(&mut self) -> BTreeSet<usize> {
        std::mem::take(&mut self.changed)
    }

    /// Appends an item loaded from storage without marking it as changed.
    pub(super) fn restore(&mut self, item: T) {
        self.items.push(item);
    }
}

impl<T> Default for List<T> {
    fn default() -> Self {
        Self { items: Vec::new(), changed: BTreeSet::new() }
    }
}

/// Compares the items and ignores change tracking.
impl<T: PartialEq> PartialEq for List<T> {
    fn eq(&self, other: &Self) -> bool {
        self.items == other.items
    }
}

impl<T: Eq> Eq for List<T> {}

impl<T> Deref for List<T> {
    type Target = [T];

    fn deref(&self) -> &Self::Target {
        &self.items
    }
}

impl<'a, T> IntoIterator for &'a List<T> {
    type Item = &'a T;
    type IntoIter = slice::Iter<'a, T>;

    fn into_iter(self) -> Self::IntoIter {
        self.items.iter()
    }
}
