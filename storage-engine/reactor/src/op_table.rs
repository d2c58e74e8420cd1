//! The table of a core's in-flight io_uring operations, which routes each completion to its future.

use std::any::Any;
use std::collections::VecDeque;
use std::io;
use std::task::Waker;

use io_uring::cqueue;

/// Result and flags of a completion queue entry.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Completion {
    pub(crate) result: i32,
    pub(crate) flags: u32,
}

impl Completion {
    pub(crate) fn value(self) -> io::Result<u32> {
        u32::try_from(self.result).map_err(|_| io::Error::from_raw_os_error(-self.result))
    }
}

/// Releases the descriptor or buffer delivered by a completion whose future was dropped.
pub(crate) type Cleanup = fn(Completion);

pub(crate) enum Slot {
    Vacant { next: u32 },
    Waiting { waker: Option<Waker> },
    Done(Completion),
    Stream { waker: Option<Waker>, arrived: VecDeque<Completion>, ended: bool },
    Orphan { _resource: Box<dyn Any>, cleanup: Cleanup },
}

struct Entry {
    generation: u32,
    slot: Slot,
}

/// Identifies an operation in the table. The generation guards against a late completion for a reused slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Key {
    index: u32,
    generation: u32,
}

impl Key {
    /// Encodes the key. The top bit stays clear: it is reserved for the event loop's own operations.
    pub(crate) fn user_data(self) -> u64 {
        (u64::from(self.generation) << 32) | u64::from(self.index)
    }

    pub(crate) fn from_user_data(data: u64) -> Self {
        Self { index: data as u32, generation: (data >> 32) as u32 }
    }
}

const FREE_LIST_END: u32 = u32::MAX;
const GENERATION_MASK: u32 = 0x7fff_ffff;

/// The in-flight operations of a core.
pub(crate) struct OpTable {
    entries: Vec<Entry>,
    free: u32,
    live: usize,
}

impl OpTable {
    pub(crate) fn new() -> Self {
        Self { entries: Vec::with_capacity(4096), free: FREE_LIST_END, live: 0 }
    }

    pub(crate) fn live(&self) -> usize {
        self.live
    }

    #[inline(always)]
    pub(crate) fn insert(&mut self, slot: Slot) -> Key {
        self.live += 1;
        if self.free == FREE_LIST_END {
            let index = self.entries.len() as u32;
            self.entries.push(Entry { generation: 0, slot });
            return Key { index, generation: 0 };
        }
        let index = self.free;
        let entry = &mut self.entries[index as usize];
        let Slot::Vacant { next } = std::mem::replace(&mut entry.slot, slot) else {
            unreachable!("the free list has only vacant slots");
        };
        self.free = next;
        Key { index, generation: entry.generation }
    }

    #[inline(always)]
    pub(crate) fn remove(&mut self, key: Key) -> Slot {
        let entry = &mut self.entries[key.index as usize];
        entry.generation = (entry.generation + 1) & GENERATION_MASK;
        let slot = std::mem::replace(&mut entry.slot, Slot::Vacant { next: self.free });
        self.free = key.index;
        self.live -= 1;
        slot
    }

    pub(crate) fn get(&mut self, key: Key) -> Option<&mut Slot> {
        let entry = self.entries.get_mut(key.index as usize)?;
        (entry.generation == key.generation).then_some(&mut entry.slot)
    }

    #[inline(always)]
    pub(crate) fn complete(&mut self, key: Key, completion: Completion) -> Outcome {
        let more = cqueue::more(completion.flags);
        let Some(slot) = self.get(key) else { return Outcome::Nothing };
        match slot {
            Slot::Waiting { waker } => {
                let waker = waker.take();
                *slot = Slot::Done(completion);
                waker.map_or(Outcome::Nothing, Outcome::Wake)
            }
            Slot::Stream { waker, arrived, ended } => {
                arrived.push_back(completion);
                *ended |= !more;
                waker.take().map_or(Outcome::Nothing, Outcome::Wake)
            }
            Slot::Orphan { cleanup, .. } => {
                let cleanup = *cleanup;
                let resource = if more { None } else { Some(self.remove(key)) };
                Outcome::CleanUp(cleanup, resource)
            }
            Slot::Done(_) | Slot::Vacant { .. } => Outcome::Nothing,
        }
    }
}

/// What remains to be done for a completion once the table is no longer borrowed.
#[must_use]
pub(crate) enum Outcome {
    Nothing,
    Wake(Waker),
    CleanUp(Cleanup, Option<Slot>),
}

impl Outcome {
    #[inline]
    pub(crate) fn finish(self, completion: Completion) {
        match self {
            Outcome::Nothing => {}
            Outcome::Wake(waker) => waker.wake(),
            Outcome::CleanUp(cleanup, resource) => {
                cleanup(completion);
                drop(resource);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_completion_for_reused_slot_is_ignored() {
        let mut table = OpTable::new();
        let first = table.insert(Slot::Waiting { waker: None });
        table.remove(first);
        let second = table.insert(Slot::Waiting { waker: None });
        assert_eq!(first.index, second.index);
        let late = Completion { result: 7, flags: 0 };
        assert!(matches!(table.complete(first, late), Outcome::Nothing));
        assert!(matches!(table.get(second), Some(Slot::Waiting { .. })));
    }

    #[test]
    fn key_round_trips_through_user_data() {
        let key = Key { index: 12, generation: GENERATION_MASK };
        assert_eq!(Key::from_user_data(key.user_data()), key);
        assert_eq!(key.user_data() >> 63, 0, "the top bit is reserved");
    }

    #[test]
    fn orphan_keeps_resource_until_final_completion() {
        let mut table = OpTable::new();
        let key = table.insert(Slot::Orphan { _resource: Box::new(5u8), cleanup: |_| {} });
        let more = Completion { result: 1, flags: 2 };
        assert!(matches!(table.complete(key, more), Outcome::CleanUp(_, None)));
        assert_eq!(table.live(), 1);
        let last = Completion { result: -125, flags: 0 };
        assert!(matches!(table.complete(key, last), Outcome::CleanUp(_, Some(_))));
        assert_eq!(table.live(), 0);
    }
}
