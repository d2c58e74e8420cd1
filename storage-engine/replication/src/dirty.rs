//! The shards that have unflushed updates, so that a Flush need not visit the others (PROTOCOL R20).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crossbeam_utils::CachePadded;

use crate::slots::GroupSlot;

/// Whether one core has unflushed updates of a volume. Only that core writes the flag, and only when its value changes.
/// Any core may read it. Clones share the flag.
#[derive(Debug, Clone, Default)]
pub struct DirtyFlag(Arc<CachePadded<AtomicBool>>);

impl DirtyFlag {
    /// Returns `false` only if every update that completed before the call is durable.
    pub fn is_set(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

/// A set of shard slots. No operation depends on the number of clean shards.
#[derive(Debug, Default)]
pub(crate) struct DirtySet {
    slots: Vec<GroupSlot>,
    /// The index in `slots` of each dirty slot.
    indices: Vec<Option<u32>>,
    flag: DirtyFlag,
}

impl DirtySet {
    /// Returns the dirty slots, in no particular order.
    pub(crate) fn slots(&self) -> &[GroupSlot] {
        &self.slots
    }

    /// Keeps `flag` set whenever the set is not empty.
    pub(crate) fn publish_to(&mut self, flag: DirtyFlag) {
        flag.0.store(!self.slots.is_empty(), Ordering::Release);
        self.flag = flag;
    }

    pub(crate) fn insert(&mut self, slot: GroupSlot) {
        if self.slots.is_empty() {
            self.flag.0.store(true, Ordering::Release);
        }
        if self.indices.len() <= slot.index() {
            self.indices.resize(slot.index() + 1, None);
        }
        if self.indices[slot.index()].is_none() {
            self.indices[slot.index()] = Some(self.slots.len() as u32);
            self.slots.push(slot);
        }
    }

    pub(crate) fn remove(&mut self, slot: GroupSlot) {
        let Some(index) = self.indices.get_mut(slot.index()).and_then(Option::take) else { return };
        let removed = self.slots.swap_remove(index as usize);
        assert_eq!(removed, slot, "only the flushed shard becomes clean");
        if let Some(&moved) = self.slots.get(index as usize) {
            self.indices[moved.index()] = Some(index);
        }
        if self.slots.is_empty() {
            self.flag.0.store(false, Ordering::Release);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flag_is_set_until_the_last_shard_is_clean() {
        let mut set = DirtySet::default();
        let flag = DirtyFlag::default();
        for slot in [7, 0, 7, 3] {
            set.insert(GroupSlot(slot));
        }
        set.publish_to(flag.clone());
        for slot in [7, 9, 3, 7] {
            set.remove(GroupSlot(slot));
        }
        assert_eq!(set.slots(), &[GroupSlot(0)][..]);
        assert!(flag.is_set());
        set.remove(GroupSlot(0));
        assert!(!flag.is_set());
        set.insert(GroupSlot(3));
        assert!(flag.is_set());
    }
}
