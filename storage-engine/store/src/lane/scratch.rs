//! Temporary lists that keep their memory between uses, so that checkpoints do not allocate in steady state.

use std::cell::Cell;
use std::ops::{Deref, DerefMut};

/// The memory of one list. A second, concurrent user gets memory of its own.
pub(super) struct Scratch<T>(Cell<Vec<T>>);

impl<T> Default for Scratch<T> {
    fn default() -> Self {
        Self(Cell::default())
    }
}

impl<T> Scratch<T> {
    /// Returns a list of `items`.
    pub(super) fn collect(&self, items: impl IntoIterator<Item = T>) -> ScratchList<'_, T> {
        let mut list = self.0.take();
        list.clear();
        list.extend(items);
        ScratchList { list, owner: self }
    }
}

/// A list whose memory returns to its [`Scratch`] on drop.
pub(super) struct ScratchList<'a, T> {
    list: Vec<T>,
    owner: &'a Scratch<T>,
}

impl<T> Deref for ScratchList<'_, T> {
    type Target = Vec<T>;

    fn deref(&self) -> &Vec<T> {
        &self.list
    }
}

impl<T> DerefMut for ScratchList<'_, T> {
    fn deref_mut(&mut self) -> &mut Vec<T> {
        &mut self.list
    }
}

impl<T> Drop for ScratchList<'_, T> {
    fn drop(&mut self) {
        self.owner.0.set(std::mem::take(&mut self.list));
    }
}
