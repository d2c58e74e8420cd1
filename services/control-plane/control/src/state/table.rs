//! A table with change tracking, so that a command writes only the rows it modified.

use std::ops::Deref;

use imbl::{OrdMap, OrdSet, ordmap};

/// An ordered map that tracks modified keys. Clones are cheap because they share structure.
#[derive(Debug, Clone)]
pub struct Table<K: Ord, V> {
    rows: OrdMap<K, V>,
    changed: OrdSet<K>,
}

impl<K: Ord + Clone, V: Clone> Table<K, V> {
    /// Inserts or replaces a row.
    pub fn insert(&mut self, key: K, row: V) -> Option<V> {
        self.changed.insert(key.clone());
        self.rows.insert(key, row)
    }

    /// Removes a row.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        let row = self.rows.remove(key)?;
        self.changed.insert(key.clone());
        Some(row)
    }

    /// Returns a row for modification and marks it as changed. Leaving it unmodified only costs a redundant write.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let row = self.rows.get_mut(key)?;
        self.changed.insert(key.clone());
        Some(row)
    }

    /// Returns a row for modification, inserting a default if it is missing.
    pub fn get_or_default(&mut self, key: K) -> &mut V
    where
        V: Default,
    {
        self.changed.insert(key.clone());
        self.rows.entry(key).or_default()
    }

    /// Removes the rows for which `keep` returns false.
    pub fn retain(&mut self, mut keep: impl FnMut(&K, &V) -> bool) {
        let removed = self.rows.iter().filter(|(key, row)| !keep(key, row));
        for key in removed.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.remove(&key);
        }
    }

    /// Returns the keys inserted, modified or removed since the last call.
    pub(super) fn take_changed(&mut self) -> OrdSet<K> {
        std::mem::take(&mut self.changed)
    }

    /// Returns a mutable row without marking it as changed.
    pub(super) fn get_mut_untracked(&mut self, key: &K) -> Option<&mut V> {
        self.rows.get_mut(key)
    }

    /// Inserts a row loaded from storage without marking it as changed.
    pub(super) fn restore(&mut self, key: K, row: V) {
        self.rows.insert(key, row);
    }
}

impl<K: Ord, V> Default for Table<K, V> {
    fn default() -> Self {
        Self { rows: OrdMap::new(), changed: OrdSet::new() }
    }
}

/// Compares the rows and ignores change tracking.
impl<K: Ord, V: PartialEq> PartialEq for Table<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.rows == other.rows
    }
}

impl<K: Ord, V: Eq> Eq for Table<K, V> {}

impl<K: Ord, V> Deref for Table<K, V> {
    type Target = OrdMap<K, V>;

    fn deref(&self) -> &Self::Target {
        &self.rows
    }
}

impl<'a, K: Ord, V> IntoIterator for &'a Table<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = ordmap::Iter<'a, K, V, imbl::shared_ptr::DefaultSharedPtr>;

    fn into_iter(self) -> Self::IntoIter {
        self.rows.iter()
    }
}
